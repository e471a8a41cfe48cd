"""The state that all parts of the engine share, and the stages of a job.

========== ====================================== ==================================================
stage      meaning                                next stage
========== ====================================== ==================================================
STARTING   waits until enough workers are live    BETWEEN
BETWEEN    no order is open                       INIT, OPEN when enough workers are live, or
                                                  EVALUATING; CLOSING to replace an outdated request
INIT       one worker creates the initial weights CLOSING
OPEN       a round collects updates               CLOSING or SUMMING when it has enough of them
SUMMING    further messages are exchanged         CLOSING, or OPEN to collect the updates again
CLOSING    the new global model is being written  BETWEEN
EVALUATING workers evaluate the final model       FINISHING when all have answered or time is up
FINISHING  tasks save or use the final model      ENDED when all have answered or time is up
ENDED      workers are told to stop               none
========== ====================================== ==================================================
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.membership import Members, silence_seconds
from fedcore.engine.patience import Patience
from fedcore.engine.queues import Queues
from fedcore.engine.quorum import QuorumState
from fedcore.engine.rejoin import Rejoin
from fedcore.engine.repeated_failures import Failures
from fedcore.engine.round_trips import RoundTripTimer
from fedcore.engine.same_rows import SameRows
from fedcore.engine.slots import sites_by_slot
from fedcore.protocol.events import QuorumLost, QuorumRegained, RoundDeadlineMissed, UpdateReceived
from fedcore.protocol.messages import Base, weights_path
from fedcore.protocol.reasons import Result
from fedcore.protocol.run_files import RUN_FORMAT
from fedcore.spec.quorum import required, sample_size

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.engine.exchange import WorkerExchange
    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.scheme_traits import SchemeTraits
    from fedcore.protocol.events import Event, VersionEvaluated
    from fedcore.protocol.messages import ReportContent
    from fedcore.protocol.reasons import EndReason
    from fedcore.spec import Spec


class Stage(Enum):
    """Stage of a job; see the table at the top of this module."""

    STARTING = auto()
    BETWEEN = auto()
    INIT = auto()
    OPEN = auto()
    SUMMING = auto()
    CLOSING = auto()
    EVALUATING = auto()
    FINISHING = auto()
    ENDED = auto()


FINAL_STAGES = frozenset({Stage.EVALUATING, Stage.FINISHING})
"""The stages after the last round."""


class EndRequest(NamedTuple):
    """A request to end the job, successfully or not, with the reason and a message for the user."""

    reason: EndReason
    message: str


@dataclass(frozen=True, slots=True)
class GlobalModel:
    """The newest global model on disk. ``base`` is the checksum of its file."""

    version: int
    base: str
    size_bytes: int
    sha256: str = ""
    has_delta: bool = False
    """Whether workers may download the difference from the previous global model instead."""

    def to_wire(self) -> Base:
        """Return the description of this model that is sent in an order."""
        return Base(
            id=self.base,
            version=self.version,
            href=weights_path(self.version),
            bytes=self.size_bytes,
            step="int8" if self.has_delta else None,
        )


class SharedState:
    """The mutable state of the engine and its features, and the effects that they have produced.

    All times are monotonic seconds.
    """

    requested_clients: Sequence[int] | None = None
    """The simulated clients that a strategy has named for the next round, if it has."""
    entered_at: float | None = None
    """When the time limit of the current stage started, before any extension."""

    def __init__(self, spec: Spec, run_id: str, now: float, traits: SchemeTraits) -> None:  # noqa: PLR0915 - a list of fields
        """Create the state of a job that is starting, without workers or a global model."""
        self.spec = spec
        self.traits = traits
        self.run_id = run_id
        self.run_format: int | None = RUN_FORMAT
        """See `Welcome.run_format`."""
        self.stage = Stage.STARTING
        self.model: GlobalModel | None = None
        self.round: Round | None = None
        self.exchange: WorkerExchange | None = None
        """The exchange of the open round or of the final evaluation, once it has begun."""
        self.closed: Round | None = None
        """The last round that this process closed."""
        self.counted: dict[int, int] = {}
        """For each worker index, the last round that included the worker's update. See
        `Order.counted`."""
        self.metrics: dict[str, float] = {}  # of the latest evaluation
        self.metrics_version: int | None = None  # the version that `metrics` describes
        self.same_rows = SameRows()
        self.has_noisy_metrics = False
        """Whether the workers that train add noise to their validation metrics. Events label such
        metrics."""
        self.needs_initial_weights = True
        """Whether the job has to wait for a worker that can create the initial weights."""
        self.is_request_outdated = False
        """Whether the current version has a strategy's request from before a change of code. No
        round may start from it."""
        self.is_model = True
        """Whether the current version is a model that workers can evaluate. A strategy may publish
        other data, such as statistics."""
        self.server_metrics: Mapping[str, float] = {}
        """Metrics of the current global model that were computed at the coordinator, by a
        strategy."""
        self.needed: Sequence[int] | None = None
        """If set, the indexes of the workers that the next round needs, all of them. This overrides
        sampling and the quorum."""
        self.evaluation: VersionEvaluated | None = None
        """The latest evaluation, unless it is older than the checkpoint from which this process has
        resumed."""
        self.recent: list[dict[str, Any]] = []  # fields of the latest round_closed events
        self.members = Members(spec.workers.replicas, evaluators=spec.workers.evaluators)
        self.given_up: dict[int, msg.GiveUpWorker] = {}  # failed permanently, by index
        self.evictions: list[tuple[Worker, str]] = []
        """Workers to remove after the current registration, with the reasons. They have to register
        again."""
        self.awaited_sums: dict[int, str] = {}
        """By index, the name of the sum across sites for which a loading worker waits."""
        self.failures = Failures()
        self.trips = RoundTripTimer()
        self.quorum = QuorumState()
        self.patience = Patience(now)
        self.queues = Queues()
        self.rejoin = Rejoin(until=now, latest=now)
        self.timer_started_at: float | None = None
        """When the time limit of the current stage started; None if it has none."""
        self.time_limit: int | None = None
        """If set, the stage's time limit in seconds, which overrides
        ``quorum.roundTimeoutSeconds``."""
        self.early_success: EndRequest | None = None
        """Set if training has stopped early and successfully, for example because the target was
        reached."""
        self.undelivered: tuple[str, ...] = ()
        """Names of the sites that were offline when the final model was delivered."""
        self.pending_end: EndRequest | None = None  # requested by `stop`
        self.end: msg.JobEnd | None = None
        self.changed = False
        """Set this when workers may have new orders or obsolete ones. The dispatcher then answers
        their long polls."""
        self.effects: list[msg.Effect] = []

    @property
    def version(self) -> int | None:
        """Number of the newest global model; None before the initial weights exist."""
        return None if self.model is None else self.model.version

    @property
    def round_open(self) -> bool:
        """Whether a round is open."""
        return self.stage in {Stage.OPEN, Stage.SUMMING}

    @property
    def open_round(self) -> Round | None:
        """The open round, if there is one."""
        return self.round if self.round_open else None

    @property
    def current_round(self) -> int:
        """Number of the open round, or of the last one; 0 before the first."""
        if self.round is not None:
            return self.round.number
        return self.version or 0

    @property
    def required(self) -> int:
        """Number of updates that a round needs."""
        if self.needed is not None:
            return len(self.needed)
        return required(self.spec.quorum, self.spec.workers.trainers)

    @property
    def sample_size(self) -> int:
        """Number of workers that a round samples."""
        if self.needed is not None:
            return len(self.needed)
        return sample_size(self.spec.quorum, self.spec.workers.trainers)

    @property
    def samples_workers(self) -> bool:
        """Whether only some of the workers take part in a round."""
        return self.sample_size < self.spec.workers.trainers

    @property
    def given_up_trainers(self) -> list[msg.GiveUpWorker]:
        """The training workers that have failed permanently, oldest first."""
        trainers = self.spec.workers.trainers
        return [worker for worker in self.given_up.values() if worker.index < trainers]

    @property
    def validation_slots(self) -> set[int]:
        """The evaluators for which the job waits even while they are absent."""
        slots = set()
        # A site may be offline for days, and its data is why it was invited.
        if self.spec.workers.evaluators:
            for index, site in sites_by_slot(self.spec).items():
                if self.is_evaluator(index) and not site.suspended:
                    slots.add(index)
        # If the evaluation is the job's only result, its own workers matter as much.
        if self.spec.only_evaluates:
            slots.update(self.spec.workers.own_slots)
        return slots - self.given_up.keys()

    def is_evaluator(self, index: int | None) -> bool:
        """Return whether the worker with this index only evaluates."""
        workers = self.spec.workers
        return index is not None and workers.trainers <= index < workers.replicas

    def display_name(self, index: int) -> str:
        """Return the name of a worker, or of its site, for a message to the user."""
        return self.spec.workers.display_name(index, self.members.names.get(index))

    # -- stages and their deadlines ----------------------------------------------------------------

    def enter(self, stage: Stage, timer_started_at: float | None = None) -> None:
        """Change the stage.

        Its time limit starts at ``timer_started_at``; by default it has none.
        """
        self.stage = stage
        self.timer_started_at = self.entered_at = timer_started_at
        self.changed = True

    def stop(self, ending: EndRequest) -> None:
        """Request the end of the job.

        If a global model is being written, the job ends after that, so that the round is not lost.
        """
        if self.stage is not Stage.ENDED:
            self.pending_end = ending
            self.changed = True

    @property
    def timeout_seconds(self) -> int:
        """Time limit of a stage that waits for workers."""
        return self.time_limit or self.spec.quorum.timeout_seconds

    @property
    def deadline(self) -> float | None:
        """Deadline of the current stage; None if it has no time limit."""
        return (
            None if self.timer_started_at is None else self.timer_started_at + self.timeout_seconds
        )

    def is_overdue(self, now: float) -> bool:
        """Return whether the deadline has passed."""
        return self.deadline is not None and now >= self.deadline

    def remaining_seconds(self, now: float) -> float:
        """Return the time until the deadline."""
        return max((self.deadline or now) - now, 0.0)

    def miss_deadline(self, round_number: int, accepted: int, now: float) -> None:
        """Record that the deadline has passed without a quorum, and set the next one."""
        self.timer_started_at = now
        self.record(
            RoundDeadlineMissed(round=round_number, accepted=accepted, required=self.required)
        )
        self.set_quorum(self.quorum.with_deadline_missed(now), now)

    # -- the quorum --------------------------------------------------------------------------------

    def patience_deadlines(self, now: float) -> dict[int, float]:
        """Return until when the job waits for each worker that it has lost, by index."""
        return self.patience.deadlines(self.spec, now, self.given_up)

    @property
    def loss_grace_seconds(self) -> float:
        """For how long the job may lack its quorum; 0 for no limit."""
        quorum = self.spec.quorum
        if quorum.loss_grace_period_seconds is not None:
            return quorum.loss_grace_period_seconds
        return max(quorum.least_loss_grace_seconds, self.patience.seconds(self.spec))

    def expect_rejoin(self, now: float) -> None:
        """Give workers time to register again after a restart."""
        self.rejoin = Rejoin(
            until=now + silence_seconds(self.spec.workers.replicas),
            latest=now + self.spec.quorum.timeout_seconds,
            expected=set(self.members.attempts),
        )

    def update_quorum(self, now: float) -> None:
        """Update the quorum from the number of live workers."""
        if self.stage is Stage.STARTING or self.stage in FINAL_STAGES:
            return
        is_short = self.members.live_count < self.required
        # After a restart, workers first get time to register again.
        if is_short and self.quorum.met and now < self.rejoin.until:
            return
        self.set_quorum(self.quorum.with_shortage(short=is_short, now=now), now)

    def set_quorum(self, quorum: QuorumState, now: float) -> None:
        """Change the state of the quorum, and record if it was lost or regained."""
        before = self.quorum
        self.quorum = quorum
        if before.met and not quorum.met:
            live = self.members.live_count
            self.record(QuorumLost(round=self.current_round, live=live, required=self.required))
        elif quorum.met and not before.met:
            lost_seconds = rounded(before.lost_seconds(now))
            self.record(QuorumRegained(round=self.current_round, lost_s=lost_seconds))

    # -- effects -----------------------------------------------------------------------------------

    def emit(self, effect: msg.Effect) -> None:
        """Add an effect to the result of the current input."""
        self.effects.append(effect)

    def answer(self, ticket: int, reply: msg.Reply) -> None:
        """Reply to the call with this ticket."""
        self.emit(msg.Answer(ticket, reply))

    def record(self, event: Event) -> None:
        """Record an event, unless ``run_finished`` has been recorded."""
        if self.end is None:
            self.emit(event)

    def record_submission(
        self, worker: Worker, submission: msg.SubmitUpdate, result: Result, arrived: float
    ) -> UpdateReceived | None:
        """Call `record_update` for a report that is accepted, stale or a duplicate."""
        return self.record_update(
            worker,
            submission.round,
            result,
            arrived,
            size_bytes=submission.size_bytes,
            content=submission.content,
        )

    def record_update(
        self,
        worker: Worker,
        round_number: int,
        result: Result,
        arrived: float,
        *,
        size_bytes: int = 0,
        content: ReportContent | None = None,
        failed_check: msg.FailedCheck | None = None,
    ) -> UpdateReceived | None:
        """Record an ``update_received`` event and return it.

        For the initial weights, record nothing and return None.
        """
        if round_number == 0:
            return None

        # An accepted or stale update ends the worker's round trip. A rejected one does not, because
        # the worker may send a correction.
        trip_seconds = None
        if result in {Result.ACCEPTED, Result.STALE}:
            trip_seconds = self.trips.complete(worker, round_number, arrived)
        weight = None
        if result is Result.ACCEPTED:
            assert self.round is not None
            assert content is not None
            if self.round.participants[worker.index].has_resent(content.seconds):
                trip_seconds = None
            if self.spec.workload.is_balanced:
                weight = self.spec.weighting.weight(content)
        staleness = 0
        if result is Result.STALE:
            staleness = max(self.current_round - round_number, 0)
        reason = ""
        detail = None
        if failed_check is not None:
            reason = str(failed_check.reason)
            detail = failed_check.detail or None

        event = UpdateReceived(
            round=round_number,
            worker=worker.name,
            attempt=worker.attempt,
            result=result,
            reason=reason,
            detail=detail,
            round_trip_s=rounded_or_none(trip_seconds),
            weight=weight,
            bytes=size_bytes,
            staleness_rounds=staleness,
            base_version=round_number - 1,
            **self._order_fields(worker, round_number, result),
            **_reported_fields(content),
        )
        self.record(event)
        return event

    def _order_fields(self, worker: Worker, round_number: int, result: Result) -> dict[str, Any]:
        """Return the fields of an update's event that are known only for the latest round."""
        if self.round is None or self.round.number != round_number:
            return {"epochs": None}
        participant = self.round.participants.get(worker.index)
        if participant is None:
            return {"epochs": None}
        fraction = participant.fraction if result is Result.ACCEPTED else participant.plan.fraction
        return {
            **self.spec.workload.amount(fraction),
            "wait_s": rounded_or_none(participant.wait_seconds),
        }


def _reported_fields(content: ReportContent | None) -> dict[str, Any]:
    """Return the fields of an ``update_received`` event that come from the worker's report."""
    if content is None:  # the upload was refused before its report had arrived
        fields = ("train_s", "samples", "train_loss", "train_metrics", "epsilon", "eval_samples")
        return {**dict.fromkeys(fields), "metrics": {}}
    return {
        "train_s": rounded_or_none(content.seconds or None),
        "samples": content.samples,
        "train_loss": content.train_loss,
        "train_metrics": dict(content.train_metrics) or None,
        "epsilon": content.epsilon,
        "norm": content.norm and float(f"{content.norm:.4g}"),
        "eval_samples": content.eval_samples,
        "metrics": dict(content.metrics),
    }


def rounded(seconds: float) -> float:
    """Round to milliseconds, as in events and tables."""
    return round(seconds, 3)


def rounded_or_none(seconds: float | None) -> float | None:
    """Round a duration that may be unknown."""
    return None if seconds is None else rounded(seconds)
