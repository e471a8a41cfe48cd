"""Events of a job: the lines of events.jsonl, and the notices that only views show.

The engine and the coordinator create events, `fedcore.runs.event_log` writes them, and tables,
summary, metrics, report and views are folds over them. The names, the keys and their order are API;
docs/reference/events.md is generated from this module (``make events``).
"""

from __future__ import annotations

from collections.abc import Mapping  # noqa: TC003 - pydantic reads the annotations
from datetime import UTC, datetime
from functools import lru_cache
from typing import Annotated, Any, ClassVar, Literal, TypeAlias

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    FiniteFloat,
    PlainSerializer,
    TypeAdapter,
    ValidationError,
)

from fedcore.protocol.agreed_values import AgreedValues  # noqa: TC001 - pydantic reads it
from fedcore.protocol.caveats import Caveat, CaveatKind
from fedcore.protocol.idle_time import IdleTime  # noqa: TC001 - as above
from fedcore.protocol.interval_types import ClassResult, Uncertainty  # noqa: TC001 - as above
from fedcore.protocol.lineage import Lineage  # noqa: TC001 - as above
from fedcore.protocol.progress_response import RoundOutlook, WorkerProgress
from fedcore.protocol.reasons import (  # noqa: TC001 - as above
    FullWork,
    Outcome,
    Phase,
    Result,
    Uncompressed,
)
from fedcore.protocol.start_model import ModelOrigin  # noqa: TC001 - as above


def current_time() -> datetime:
    """Return the UTC time, cut to the milliseconds that an event has in events.jsonl.

    A value that is derived from an event then stays the same after a round trip to disk.
    """
    now = datetime.now(UTC)
    return now.replace(microsecond=now.microsecond // 1000 * 1000)


@lru_cache(maxsize=4)  # events come in bursts, and each is formatted for the log and for a table
def format_time(moment: datetime) -> str:
    """Return a time in RFC 3339, UTC, to the millisecond."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


Time = Annotated[datetime, PlainSerializer(format_time, return_type=str)]
_NO_TIME = datetime.fromtimestamp(0, UTC)


class Event(BaseModel):
    """What all events have in common. An event receives its time, number and resume count when it
    is written or shown.
    """

    # A process uses few of the events, and should start quickly.
    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=True)

    omitted_if_none: ClassVar[frozenset[str]] = frozenset()
    """Keys that are omitted when their value is None, rather than written as null."""

    time: Time = _NO_TIME
    """When it happened."""
    seq: int = -1
    """Number of the line, from 0."""
    resume: int = 0
    """How often the coordinator had been restarted."""
    event: str
    """Name of the event."""

    def to_json(self) -> dict[str, Any]:
        """Return the event as a JSON object with ordered keys."""
        is_logged = self.seq >= 0
        if is_logged:
            others = self.model_dump(exclude={"time", *self._omitted_keys()})
        else:
            # An event that is not from events.jsonl is incomplete, and defaults would mislead.
            others = self.model_dump(include={"event", *self.model_fields_set} - {"time"})
        # The time is formatted here, because pydantic turns a Ctrl-C inside a serializer function
        # into an ordinary error.
        return {"time": format_time(self.time), **others}

    def to_line(self) -> bytes:
        """Return the event as a line of events.jsonl."""
        others = self.__pydantic_serializer__.to_json(self, exclude={"time", *self._omitted_keys()})
        # As in `to_json`, the time is formatted here. It takes the place of the opening brace.
        return b'{"time":"%s",%s\n' % (format_time(self.time).encode(), others[1:])

    def fields(self) -> dict[str, Any]:
        """Return the event's payload: all keys except time, seq, resume and event."""
        return self.model_dump(exclude={"time", "seq", "resume", "event"} | self._omitted_keys())

    def _omitted_keys(self) -> set[str]:
        return {key for key in self.omitted_if_none if getattr(self, key) is None}


# -- lines of events.jsonl -------------------------------------------------------------------------


class RunStarted(Event):
    """The first coordinator of the run has started."""

    omitted_if_none = frozenset(
        {"evaluators", "sites", "code", "requested_metrics", "started_from"}
    )

    event: Literal["run_started"] = "run_started"
    run_id: str = ""
    """Random identifier of the run; it stays the same after a restart."""
    job: str = ""
    """Name of the job."""
    version: int = 0
    """Version of the global model that the run starts from."""
    rounds: int
    """Rounds of the job."""
    workers: int
    """Declared workers."""
    required: int
    """Updates required to close a round."""
    seed: int = 0
    """``spec.seed``."""
    aggregation: str = "fedavg"
    """``spec.aggregation.algorithm`` with any server optimizer, as in ``fedavg + fedadam``, or
    ``strategy``."""
    evaluators: int | None = None
    """How many of the declared workers only evaluate, if any do."""
    sites: dict[str, str] | None = None
    """The name to show for each worker that belongs to a site."""
    code: str | None = None
    """On a cluster: the project's short digest and the workers' image or profile, such as
    ``project=3fa9c2d81b07 profile=default``. With ``fedcore run``: a digest of the modules of the
    task and the strategy, such as ``modules=81b073fa9c2d``."""
    requested_metrics: list[str] | None = None
    """For a script: the names in ``spec.study.metrics``, other than the default ones."""
    started_from: ModelOrigin | None = None
    """If ``task.initialWeights`` names a URL or an earlier job: that text as ``source``, the
    ``job`` that it meant with its ``uid``, and the ``sha256`` of the model."""


class CoordinatorResumed(Event):
    """A coordinator has restarted and reopens the round after the latest checkpoint."""

    event: Literal["coordinator_resumed"] = "coordinator_resumed"
    round: int
    """Round that is reopened."""
    version: int | None
    """Version of the latest checkpoint; null if there was none."""


class RunContinued(Event):
    """A run that had ended was started again. This line replaces its ``run_finished``."""

    omitted_if_none = frozenset({"bytes_sent", "bytes_received"})

    event: Literal["run_continued"] = "run_continued"
    reason: str = ""
    """Why it had ended; empty if no coordinator recorded that."""
    message: str = ""
    paused_s: float = 0.0
    """Time since the previous event."""
    continuations: int = 0
    """How often the operator has asked to continue the run."""
    bytes_sent: int | None = None
    """As in the ``run_finished`` that it replaces, if that is from the same process."""
    bytes_received: int | None = None


class CodeChanged(Event):
    """The run continues with other code: another project or image, or edited modules."""

    event: Literal["code_changed"] = "code_changed"
    round: int
    """First round that the new code computes."""
    code: str | None = None
    """The new code, as in ``run_started``; null if it is unknown."""
    previous: str | None = None
    """The code until then."""


class RolledBack(Event):
    """Finished work is lost, so the run goes back to an earlier global model. With secure
    aggregation, each site has to approve that.
    """

    event: Literal["rolled_back"] = "rolled_back"
    version: int | None
    """Version that the run goes back to; null if it starts over."""
    problem: str
    """What is damaged or missing."""


class FileDamaged(Event):
    """An earlier global model that was retained, such as the best one, does not match its checksum.
    Training goes on without it.
    """

    event: Literal["file_damaged"] = "file_damaged"
    version: int
    problem: str


class EventsDamaged(Event):
    """The earlier lines of this log do not match the checksum in the checkpoint from which the run
    is resumed. The model is not affected.
    """

    event: Literal["events_damaged"] = "events_damaged"


class ClockJumped(Event):
    """The system clock was set, or the machine was suspended, since the previous event. That does
    not count as running time.
    """

    event: Literal["clock_jumped"] = "clock_jumped"
    seconds: float
    """Negative if the clock went back."""


class SpecChanged(Event):
    """The job was changed while running. The values are the new ones."""

    omitted_if_none = frozenset({"sites"})

    event: Literal["spec_changed"] = "spec_changed"
    rounds: int
    workers: int
    required: int
    sites: dict[str, str] | None = None


class Listening(Event):
    """The coordinator accepts workers."""

    event: Literal["listening"] = "listening"
    url: str
    """Address for workers."""
    metrics: str
    """Address of metrics, health and progress."""
    version: int | None


class WorkerRegistered(Event):
    """A worker has joined."""

    event: Literal["worker_registered"] = "worker_registered"
    worker: str
    attempt: int
    """The worker's attempt number, from 1."""
    kind: Literal["new", "restart", "reconnect"]
    """``restart``: a new process; ``reconnect``: the same process with a new session, or back
    after silence."""
    samples: int = 0
    """Size of its dataset."""
    client: str = ""
    """Its software and version, as it has stated them, such as ``fedcore/0.1.0+h3f9c2a71d4``."""


class WorkerLost(Event):
    """A worker missed three heartbeats."""

    event: Literal["worker_lost"] = "worker_lost"
    worker: str
    attempt: int = 1
    silent_s: float
    """Seconds since the last contact."""


class WorkerLeft(Event):
    """A worker left voluntarily, or its index was removed by scaling down (``Retired``)."""

    event: Literal["worker_left"] = "worker_left"
    worker: str
    reason: str = ""


class SiteReported(Event):
    """A site has said why it does not take part, that it no longer has such a reason, or something
    else.
    """

    event: Literal["site_reported"] = "site_reported"
    site: str
    reason: str
    """For example, that it is waiting for approval, or that its disk is full. Empty when that is
    over."""
    note: str = ""
    """Which metrics it will not share, and what its steward tells the organizer."""


class SiteReady(Event):
    """A site has said that it takes part, and with which versions."""

    event: Literal["site_ready"] = "site_ready"
    site: str
    fedcore: str
    """The version of FedCore at the site."""
    data: str
    """The version of its data. Empty if the data is not frozen."""


class SumMade(Event):
    """A sum across sites was made before the training, or is taken over from the start file."""

    event: Literal["sum_made"] = "sum_made"
    name: str
    size: int
    """The number of its values."""
    workers: list[str]
    """The workers or sites whose data is in it."""
    inherited: bool = False
    """Whether it comes from the start file."""


class ResultsPromised(Event):
    """A site polls this coordinator, so it gets the results if one of its workers takes part."""

    event: Literal["results_promised"] = "results_promised"
    site: str
    workers: list[str]


class RoundOpened(Event):
    """A round has started collecting updates."""

    omitted_if_none = frozenset({"sampled", "bytes_sent", "bytes_received"})

    event: Literal["round_opened"] = "round_opened"
    round: int
    version: int = 0
    """Version of the global model that workers train from."""
    participants: int | None = None
    """Workers that were live at the opening."""
    sampled: bool | None = None
    """True if the round selects only some of the workers."""
    required: int
    deadline_s: int = 0
    """Round timeout in seconds."""
    bytes_sent: int | None = None
    """Bytes of model weights that this coordinator process has sent so far."""
    bytes_received: int | None = None
    """Bytes of updates that this coordinator process has received so far."""


class RoundProgressed(Event):
    """A round is still collecting updates. Written every ten seconds at first, and once a minute
    in a long round.
    """

    min_interval_seconds: ClassVar[float] = 10.0
    """A shorter round has no such event."""

    event: Literal["round_progressed"] = "round_progressed"
    round: int
    open_s: float = 0.0
    """For how long the round has been open."""
    done: float
    """Fraction of the work that is done, 0 to 1."""
    left_s: float | None = None
    """Estimated time until the round closes, without a wait for lost workers."""
    awaited: int = 0
    """Number of workers that the round waits for."""
    workers: list[WorkerProgress] = []
    """Up to 20 of them, lost ones first and then those that are furthest behind. Each has the keys
    ``worker``, ``done``, ``left_s``, ``awaited`` and ``lost``."""

    @classmethod
    def of(cls, round_number: int, outlook: RoundOutlook) -> RoundProgressed:
        """Return the event for a round's outlook."""
        return cls(round=round_number, **dict(outlook))

    @property
    def outlook(self) -> RoundOutlook:
        """The outlook that the event records."""
        return RoundOutlook.model_validate(self, from_attributes=True)


class TaskSent(Event):
    """A training order was sent to a worker."""

    omitted_if_none = frozenset({"steps"})

    event: Literal["task_sent"] = "task_sent"
    round: int
    worker: str
    attempt: int = 1
    epochs: float | None
    """Assigned work, in epochs over the worker's data."""
    steps: int | None = None
    """With ``workload.steps``, the assigned steps instead."""
    evaluate: bool = False
    """Whether the worker also evaluates the global model that it starts from."""


class TaskSuperseded(Event):
    """A worker abandoned work that would have been too late for its round."""

    event: Literal["task_superseded"] = "task_superseded"
    round: int
    worker: str
    attempt: int = 1
    round_trip_s: float
    """From sending the order to the worker's next request for one."""


class UpdateReceived(Event):
    """A worker submitted an update. One row of updates.csv."""

    omitted_if_none = frozenset(
        {"detail", "epsilon", "norm", "steps", "train_metrics", "wait_s", "weight"}
    )

    event: Literal["update"] = "update"
    round: int
    worker: str
    attempt: int = 1
    result: Result
    """``stale``: it came too late; ``duplicate``: the worker's update was already counted."""
    reason: str = ""
    """Check that a rejected update failed."""
    round_trip_s: float | None = None
    """From sending the order to the last byte of the update. Unknown for an update that was
    trained before a restart, and sent again."""
    train_s: float | None = None
    """Training time that the worker reported."""
    wait_s: float | None = None
    """With secure aggregation: the part of the round trip spent waiting for others to train."""
    epochs: float | None = None
    """Epochs that the worker has trained; if the update was not accepted, those assigned to it."""
    steps: int | None = None
    """With ``workload.steps``, the steps instead."""
    samples: int | None = None
    """Number of training samples, which by default is the update's weight in the mean."""
    weight: int | None = None
    """With the policy ``balanced``: the weight of an accepted update in the mean."""
    bytes: int = 0
    """Size of the uploaded file."""
    norm: float | None = None
    """L2 norm of its delta from the global model, after any clipping by the worker. In a
    simulation, the median among the process's clients. Not with masks or client-level privacy."""
    staleness_rounds: int = 0
    """How many rounds late it came."""
    base_version: int = 0
    """Version of the global model that it was trained from."""
    train_loss: float | None = None
    """Training loss that the worker reported."""
    train_metrics: Mapping[str, float] | None = None
    """Other metrics of its training, if it reported any."""
    epsilon: float | None = None
    """Privacy budget that the worker has spent so far, in a job that has one."""
    eval_samples: int | None = None
    """Number of validation samples behind ``metrics``."""
    metrics: Mapping[str, float] = Field(default_factory=dict)
    """Metrics of that global model on this worker's validation data."""
    detail: str | None = None
    """Tensor and value that failed the check."""

    @property
    def own_trip_s(self) -> float | None:
        """The round trip without the wait for other workers; None if it is unknown."""
        if self.round_trip_s is None:
            return None
        return max(self.round_trip_s - (self.wait_s or 0.0), 0.0)


class UpdateDeclined(Event):
    """A worker declined to train and gave a reason."""

    event: Literal["update_declined"] = "update_declined"
    round: int
    worker: str
    attempt: int = 1
    reason: str


class QuorumReached(Event):
    """The open round has as many updates as required."""

    event: Literal["quorum_reached"] = "quorum_reached"
    round: int
    wait_s: float
    """Seconds since the first accepted update."""


class RoundDeadlineMissed(Event):
    """A round deadline passed with fewer updates than required; the deadline was extended."""

    event: Literal["round_deadline_missed"] = "round_deadline_missed"
    round: int
    accepted: int
    required: int


class QuorumLost(Event):
    """Too few workers are live, or a deadline was missed: the job is Degraded."""

    event: Literal["quorum_lost"] = "quorum_lost"
    round: int = 0
    live: int
    required: int


class QuorumRegained(Event):
    """The job is no longer Degraded."""

    event: Literal["quorum_regained"] = "quorum_regained"
    round: int = 0
    lost_s: float


class SumBlocked(Event):
    """A round waits for particular workers, because others join no secure sum without them."""

    event: Literal["sum_blocked"] = "sum_blocked"
    round: int
    reason: str


class PrecisionLost(Event):
    """Secure aggregation has rounded the change of large tensors to fewer than four digits, or to
    zero.

    Their scale fits the largest update in a group. Either that update did not arrive, or the
    updates nearly cancel.
    """

    event: Literal["precision_lost"] = "precision_lost"
    round: int
    tensors: list[str]
    """Names of up to 20 such tensors."""


class RoundClosed(Event):
    """A round has ended. Written once the new global model is durable."""

    omitted_if_none = frozenset(
        {
            "opened_at",
            "idle",
            "uncompressed",
            "outweighed",
            "balancing_saves_s",
            "full_work",
            "clients",
            "redacted",
            "clients_empty",
            "clients_rejected",
            "clients_spent",
            "epsilon",
            "job_epsilon",
            "noise_multiplier",
            "train_metrics",
            "workers_with_state",
        }
    )

    event: Literal["round_closed"] = "round_closed"
    round: int
    outcome: Outcome
    duration_s: float
    participants: int | None = None
    """Workers that were assigned work."""
    required: int
    accepted: int
    stragglers: int
    """Live participants without an accepted update."""
    lost: int = 0
    """Workers lost while it was open."""
    deadlines_missed: int = 0
    quorum_wait_s: float | None = None
    """Seconds from the first accepted update to the quorum."""
    samples: int | None = None
    """Samples behind the accepted updates."""
    train_loss: float | None = None
    """Their mean training loss, weighted by samples."""
    train_metrics: Mapping[str, float] | None = None
    """Means of their other training metrics, if there are any."""
    epsilon: float | None = None
    """Maximum privacy budget spent by any worker so far, in a job that has a budget. With
    client-level privacy, it includes the runs that have trained the start file."""
    job_epsilon: float | None = None
    """If it includes such runs: the epsilon of this job alone."""
    noise_multiplier: float | None = None
    """In such a job, the smallest so far. Sites do not report theirs."""
    clients: int | None = None
    """Number of simulated clients behind the accepted updates, in a simulation."""
    clients_empty: int | None = None
    """Simulated clients that were sampled but have no training samples, if there were any."""
    clients_rejected: int | None = None
    """Simulated clients whose updates were rejected, if there were any."""
    clients_spent: int | None = None
    """Simulated clients that declined the round because their privacy budget is spent, if there
    were any."""
    workers_with_state: int | None = None
    """Number of workers that have saved a client state so far, if any have."""
    opened_at: Time | None = None
    """When it was last opened."""
    idle: IdleTime | None = None
    """If the workers have been idle for much of the time since the coordinator started: that
    ``percent``, the largest ``cause``, its ``cause_percent`` of the time, the ``worker`` where it
    lies, and whether a new job ``could_compress`` its transfers."""
    uncompressed: list[Uncompressed] | None = None
    """Why some weights have traveled in full despite ``transport.compression``."""
    outweighed: list[str] | None = None
    """Workers with so few samples that compression may have rounded their masked updates away."""
    balancing_saves_s: float | None = None
    """In a job that could use the policy ``balanced``: how much shorter that would have made the
    round, if at all."""
    full_work: dict[str, FullWork] | None = None
    """With that policy: the workers that have just turned out unable to stop early, and why."""
    redacted: bool | None = None
    """True with client-level privacy. Each worker's samples are then recorded as 1."""


ClientResult = Annotated[tuple[int, int, dict[str, FiniteFloat]], PlainSerializer(list)]


class ClientsEvaluated(Event):
    """The simulated clients of one process have evaluated the final model."""

    event: Literal["clients_evaluated"] = "clients_evaluated"
    version: int
    worker: str
    results: list[ClientResult]
    """The index, the validation samples and the metrics of each client."""


class VersionEvaluated(Event):
    """A global model has been evaluated. Version 0 is the initial model."""

    omitted_if_none = frozenset(
        {
            "clients",
            "test_samples",
            "metric_samples",
            "failed",
            "failed_everywhere",
            "pooled",
            "noisy",
            "server",
            "details",
            "resolution",
            "classes",
            "inexact",
            "mismatched",
            "main_metric",
            "mode",
            "best_version",
            "reached_target",
            "not_compared",
            "best_since_version",
            "indexes",
            "metric_indexes",
            "final",
            "single_site",
            "same_rows",
            "intervals",
        }
    )

    event: Literal["evaluated"] = "evaluated"
    version: int
    samples: int = 0
    """Number of validation samples behind the metrics."""
    workers: int = 0
    """Workers that evaluated the model."""
    same_rows: bool | None = None
    """True if all of them have evaluated the same rows, which count once."""
    indexes: str | None = None
    """Their indexes and those of the evaluators that answered, such as ``0-2,5``."""
    metric_indexes: Mapping[str, str] | None = None
    """The same for each metric that only some of them have reported."""
    clients: int | None = None
    """Simulated clients behind the metrics, in a simulation."""
    test_samples: int | None = None
    """Number of samples behind the metrics with the prefix ``test_``, which come from workers that
    only evaluate."""
    metrics: Mapping[str, float]
    """The metrics by name. Those that are not in ``pooled`` or ``server`` are means of the workers'
    values, weighted by samples."""
    intervals: Mapping[str, Uncertainty] | None = None
    """By metric: its 95% confidence interval, with ``low``, ``high`` and ``method``, or a string
    that says why it has none."""
    metric_samples: Mapping[str, int] | None = None
    """Number of samples behind each metric that only some of the workers have reported."""
    single_site: list[str] | None = None
    """Names of the metrics that only one of several sites has reported. They are left out of the
    results that the sites get."""
    failed: list[str] | None = None
    """Names of the metrics that have no value, because they were NaN or infinite at some worker."""
    failed_everywhere: list[str] | None = None
    """Those of them that are known to have been so at every worker."""
    pooled: list[str] | None = None
    """Names of the metrics that were computed once from the statistics of all samples."""
    mismatched: list[str] | None = None
    """Names of the metrics that could not be, because the workers' classes differ."""
    noisy: list[str] | None = None
    """Names of the metrics that have the noise of differential privacy."""
    server: list[str] | None = None
    """Names of the metrics that the job's strategy has computed."""
    details: Mapping[str, Mapping[str, Any]] | None = None
    """Curves and confusion matrices by name of the metric. Each has a ``kind``, and the lists ``x``
    and ``y``, or ``matrix``."""
    resolution: Mapping[str, float] | None = None
    """For each pooled AUC and average precision: an upper bound on its error, because the scores in
    one bin count as ties."""
    classes: Mapping[str, list[ClassResult]] | None = None
    """For each metric with named classes, such as the Dice score: the ``name``, ``patients``,
    ``value`` and ``interval`` of each class, its ``infinite`` values, further ``columns``, and
    whether it is ``partial``."""
    inexact: list[str] | None = None
    """Names of those of them that choose no best model, because their value leaves out infinite
    ones, or has a resolution above 0.05."""
    main_metric: str | None = None
    """The metric that selects the best model."""
    mode: Literal["max", "min"] | None = None
    """Whether its higher or lower values are better."""
    best_version: int | None = None
    """The version with its best value so far; the earliest one if several are equal."""
    reached_target: bool | None = None
    """True if this version has reached ``evaluation.target``."""
    not_compared: bool | None = None
    """True if the main metric lacks workers that the best value has, so that selection and early
    stopping ignore it."""
    best_since_version: int | None = None
    """The version at which selection started again, with fewer workers or after the metric had
    stopped improving. An earlier model may then be better than the best one."""
    final: bool | None = None
    """True for the evaluation after the last round. It replaces an earlier one of the same version,
    which may cover fewer workers."""

    @property
    def samples_with_copies(self) -> int:
        """The sum of the workers' validation samples, whether or not they are the same rows."""
        return self.samples * self.workers if self.same_rows else self.samples


class SiteEvaluated(Event):
    """A model has been evaluated on the data of one site or simulated client. Written after the
    last round.
    """

    omitted_if_none = frozenset({"trained_on", "noisy", "evaluator", "intervals", "differences"})

    event: Literal["site_evaluated"] = "site_evaluated"
    version: int
    """Number of rounds for which the model was trained."""
    model: Literal["federated", "alone", "pooled"]
    """The global model, or with ``evaluation.baselines`` one that was trained by one site alone, or
    on the pooled data."""
    trained_on: str | None = None
    """For ``alone``: the site that trained it."""
    site: str | None
    """The site whose validation data was used; null for that of all simulated clients together."""
    samples: int
    """Number of validation samples."""
    metrics: Mapping[str, float]
    """Metrics that are undefined or suppressed for this site are absent."""
    intervals: Mapping[str, Uncertainty] | None = None
    """As in ``evaluated``."""
    differences: Mapping[str, Uncertainty] | None = None
    """For a site's own model on its own data: the intervals of the global model's value minus this
    one."""
    noisy: bool | None = None
    """True if the metrics have the noise of differential privacy."""
    evaluator: bool | None = None
    """True if the site only evaluates."""


class BaselineMissing(Event):
    """A baseline that ``evaluation.baselines`` asks for is not available to the organizer."""

    event: Literal["baseline_missing"] = "baseline_missing"
    model: Literal["alone", "pooled"]
    site: str | None = None
    """For ``alone``: the site."""
    reason: str


class CheckpointWritten(Event):
    """A checkpoint of the global model is durable."""

    event: Literal["checkpoint_written"] = "checkpoint_written"
    version: int
    duration_s: float
    """Time spent writing it."""
    aggregation_s: float
    """Time spent computing the mean."""
    fsync_s: float = 0.0
    """Time spent waiting for the disk."""
    bytes: int
    """Size of the model file."""
    base: str = ""
    """XXH3 checksum of the model file, 128 bits in hex."""


class PrivacyAccounted(Event):
    """A coordinator has started in a job with client-level privacy, or with any privacy and a start
    file.
    """

    omitted_if_none = frozenset({"sampling_rate", "noise_multiplier"})

    event: Literal["privacy_accounted"] = "privacy_accounted"
    earlier: Lineage
    """The runs before this one that epsilon includes: the number of these ``runs``, the rounds that
    they have ``spent``, and whether that is the ``complete`` training of the start file."""
    sampling_rate: float | None = None
    """With client-level privacy: the probability that a client is in a round."""
    noise_multiplier: float | None = None
    """With it: the noise of each round."""
    repeated_rounds: int = 0
    """With it: rounds that were charged, and then lost in a crash or a rollback."""


class EpsilonClaimed(Event):
    """A script that trains with Opacus reported a higher epsilon. FedCore cannot verify it."""

    event: Literal["epsilon_claimed"] = "epsilon_claimed"
    worker: str
    epsilon: float
    """For all steps of this worker so far, at a delta of 1e-5."""


class EvaluationFailed(Event):
    """The final model's metrics lack the data of a worker that could have evaluated it. The job
    still succeeds.
    """

    event: Literal["evaluation_failed"] = "evaluation_failed"
    version: int
    worker: str
    reason: str


class FinishFailed(Event):
    """A worker could not finish with the final model: its task's ``finish`` failed, or took too
    long. The job still succeeds.
    """

    event: Literal["finish_failed"] = "finish_failed"
    worker: str
    attempt: int = 1
    reason: str


class WorkerWarned(Event):
    """A worker has noticed something that qualifies the result. The job still succeeds."""

    event: Literal["worker_warned"] = "worker_warned"
    worker: str
    kind: CaveatKind
    values: list[str] | None = None
    """Details, such as the names of tensors, or the round after which a client state was lost."""

    @property
    def caveat(self) -> Caveat:
        """The event as a record."""
        return Caveat(kind=self.kind, worker=self.worker, values=tuple(self.values or ()))


class WorkerAdvised(Event):
    """A worker has noticed something that costs time, and does not affect the result."""

    event: Literal["worker_advised"] = "worker_advised"
    worker: str
    kind: CaveatKind
    """``frozen_base`` or ``rare_checkpoints``."""

    @property
    def remark(self) -> Caveat:
        """The event as a record."""
        return Caveat(kind=self.kind, worker=self.worker)


class ValuesAgreed(Event):
    """The model is being trained with these classes and other agreed values. The last one holds.

    Before ``run_started``, they are those of the earlier job from whose model the run starts.
    """

    event: Literal["values_agreed"] = "values_agreed"
    agreed: AgreedValues
    """`hashes` and `values` by name, and whether the model's file has them (`is_in_model`)."""


class ErrorRepeated(Event):
    """The coordinator has raised the same type of unexpected exception three times.

    The job goes on, but workers may be unable to take part. The coordinator's log has the
    tracebacks.
    """

    event: Literal["error_repeated"] = "error_repeated"
    error: str
    """Type and message of the exception."""


class RunFinished(Event):
    """The job has ended. If the run is continued, ``run_continued`` replaces this line."""

    omitted_if_none = frozenset(
        {"exit_code", "bytes_sent", "bytes_received", "linger_s", "undelivered"}
    )

    event: Literal["run_finished"] = "run_finished"
    phase: Phase
    reason: str
    """See the end reasons in docs/reference/run-directory.md."""
    message: str = ""
    exit_code: int | None = None
    """Exit code of ``fedcore run``."""
    bytes_sent: int | None = None
    bytes_received: int | None = None
    linger_s: int | None = None
    """Maximum time that the coordinator waits for a final scrape."""
    undelivered: tuple[str, ...] | None = None
    """Sites that have taken part, but were away when the final model was handed out."""


class ModelDelivered(Event):
    """A site that was away at the end has confirmed the final model. This line comes after
    ``run_finished``.

    The site does not say whether its task's ``finish`` has succeeded.
    """

    event: Literal["model_delivered"] = "model_delivered"
    site: str
    workers: list[str]


class ResultsDelivered(Event):
    """A site has confirmed the results, or no longer wants them. This line comes after
    ``run_finished``.
    """

    event: Literal["results_delivered"] = "results_delivered"
    site: str


LogEvent: TypeAlias = (
    RunStarted
    | CoordinatorResumed
    | RunContinued
    | CodeChanged
    | RolledBack
    | FileDamaged
    | EventsDamaged
    | ClockJumped
    | SpecChanged
    | Listening
    | WorkerRegistered
    | WorkerLost
    | WorkerLeft
    | SiteReported
    | SiteReady
    | SumMade
    | ResultsPromised
    | RoundOpened
    | RoundProgressed
    | TaskSent
    | TaskSuperseded
    | UpdateReceived
    | UpdateDeclined
    | QuorumReached
    | RoundDeadlineMissed
    | QuorumLost
    | QuorumRegained
    | SumBlocked
    | PrecisionLost
    | RoundClosed
    | ClientsEvaluated
    | VersionEvaluated
    | SiteEvaluated
    | BaselineMissing
    | CheckpointWritten
    | PrivacyAccounted
    | EpsilonClaimed
    | EvaluationFailed
    | FinishFailed
    | WorkerWarned
    | WorkerAdvised
    | ValuesAgreed
    | ErrorRepeated
    | RunFinished
    | ModelDelivered
    | ResultsDelivered
)
"""Everything that events.jsonl may hold."""

_LOG_EVENT: TypeAdapter[LogEvent] = TypeAdapter(
    Annotated[LogEvent, Field(discriminator="event")], config=ConfigDict(defer_build=True)
)
_NOT_AN_EVENT = {
    "json_invalid",
    "union_tag_invalid",
    "union_tag_not_found",
    "dict_type",
    "model_attributes_type",
}
"""Types of pydantic's errors for input that is not JSON, not an object, or no known event."""


def parse_event(line: bytes | str | Mapping[str, Any]) -> Event | None:
    """Read one line of events.jsonl.

    Returns
    -------
    Event or None
        None for a torn line, and for an event that a newer version has written.

    Raises
    ------
    ValueError
        A known event lacks a key or has a value of another type.
    """
    try:
        if isinstance(line, bytes | str):
            return _LOG_EVENT.validate_json(line)
        return _LOG_EVENT.validate_python(line)
    except ValidationError as error:
        # The type of the first error shows whether the line is no known event at all, or a known
        # event with a wrong field.
        if error.errors()[0]["type"] in _NOT_AN_EVENT:
            return None
        raise


# -- notices: shown by views, never written to events.jsonl ----------------------------------------


class Notice(Event):
    """Something that a supervisor or the operator knows, and the coordinator does not."""


class ProcessExited(Notice):
    """How a process ended."""

    attempt: int
    exit_code: int | None = None
    """Null for a pod that is gone without one."""
    reason: str | None = None
    message: str | None = None
    restart: int | None = None
    """Restarts so far, this one included."""
    of: int | None = None
    """Allowed restarts."""
    disruption: int | None = None
    """Disruptions so far; they do not count as restarts."""
    in_s: float | None = None
    """Seconds until it is restarted."""


class CoordinatorExited(ProcessExited):
    """The coordinator's process exited and will be restarted."""

    event: Literal["coordinator_exited"] = "coordinator_exited"


class CoordinatorGaveUp(ProcessExited):
    """The coordinator's process exited and will not be restarted."""

    event: Literal["coordinator_gave_up"] = "coordinator_gave_up"


class WorkerNotice(Notice):
    """A notice about a worker. List it as the last base class, so that ``worker`` is the first
    field.
    """

    worker: str


class WorkerExited(ProcessExited, WorkerNotice):
    """A worker's process exited and will be restarted."""

    event: Literal["worker_exited"] = "worker_exited"


class WorkerGaveUp(ProcessExited, WorkerNotice):
    """A worker's process exited and will not be restarted."""

    event: Literal["worker_gave_up"] = "worker_gave_up"


class FaultInjected(Notice):
    """A process was killed, as requested with ``--kill``."""

    event: Literal["fault"] = "fault"
    kill: str
    """Name of the process."""
    round: int


class FaultNotInjected(Notice):
    """The run ended before a process could be killed as requested with ``--kill``."""

    event: Literal["fault_unfired"] = "fault_unfired"
    kill: str
    round: int


class RunInterrupted(Notice):
    """The run was interrupted and can be resumed."""

    event: Literal["run_interrupted"] = "run_interrupted"
    run_dir: str


class RunDirectoryIncomplete(Notice):
    """A file of the run could not be written at the end."""

    event: Literal["run_directory_incomplete"] = "run_directory_incomplete"
    error: str


class WorkerStarting(Notice):
    """A worker's pod is starting."""

    event: Literal["worker_starting"] = "worker_starting"
    worker: str
    attempt: int


class WorkerWaiting(Notice):
    """A worker's pod cannot start yet."""

    event: Literal["worker_waiting"] = "worker_waiting"
    worker: str
    attempt: int
    reason: str
    message: str


class WorkersWaiting(Notice):
    """Pods of several workers cannot start for the same reason."""

    event: Literal["workers_waiting"] = "workers_waiting"
    count: int
    workers: str
    """Names of the first ones."""
    reason: str
    message: str


class WorkerTimed(Notice):
    """Reports the round trip of one of the slowest workers."""

    event: Literal["worker_timed"] = "worker_timed"
    worker: str
    round: int
    round_trip_s: float | None


class ProgressMade(Notice):
    """Reports how many updates the open round has accepted."""

    event: Literal["progress"] = "progress"
    round: int
    accepted: int


class JobStatus(Notice):
    """The job's phase or reason has changed."""

    event: Literal["job_status"] = "job_status"
    phase: str
    reason: str
    message: str
    round_open: bool


class JobMessage(Notice):
    """The message of the job's condition has changed, and nothing else."""

    event: Literal["job_message"] = "job_message"
    phase: str
    reason: str
    message: str
    round_open: bool


class JobEvent(Notice):
    """The operator has found a problem with the job."""

    event: Literal["job_event"] = "job_event"
    type: str
    reason: str
    message: str
