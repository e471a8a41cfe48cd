"""The status of a FederatedJob: what the operator writes and everyone else reads.

Fractions are strings, because Kubernetes APIs avoid floats. Readers ignore fields that they do not
know, because a newer operator may write more.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from fedcore._util.text import join_names
from fedcore.protocol.caveats import ON_SPEED
from fedcore.spec.indexes import parse_indexes
from fedcore.spec.times import Time  # noqa: TC001 - pydantic reads the annotations

MESSAGE_CHARS = 1024
"""Maximum length of a message. Longer ones from outside are truncated."""
COORDINATOR_EXIT_CHARS = 512
WORKER_EXIT_CHARS = 160
"""Shorter, because there may be a thousand workers."""
MISSING_CHARS = 512
UNDELIVERED_SITES = 32
"""Maximum number of sites that are listed as lacking the final model."""
MAX_PROBLEMS = 16
MAX_CAVEATS = 16
MAX_ENDED_ATTEMPTS = 25
MAX_WORKER_EXITS = 10
MAX_NODES = 16
MAX_WORKER_VERSIONS = 4
VERSION_CHARS = 64
HEARTBEAT_SECONDS = 30
"""Maximum age of ``lastHeartbeatTime`` while an operator runs. A job that trains has its status
written more often anyway."""

Count = Annotated[int, Field(ge=0)]
Percent = Annotated[int, Field(ge=0, le=100)]
Word = Annotated[str, Field(max_length=128)]
Number = Annotated[str, Field(max_length=32)]
Ranges = Annotated[str, Field(max_length=4096)]
Message = Annotated[str, Field(max_length=MESSAGE_CHARS)]
Attempt = Annotated[int, Field(ge=1)]
ObjectName = Annotated[str, Field(max_length=253)]
Version = Annotated[str, Field(max_length=VERSION_CHARS)]


class StatusModel(BaseModel):
    """Base of the status models."""

    model_config = ConfigDict(
        frozen=True,
        extra="ignore",
        alias_generator=to_camel,
        populate_by_name=True,
        use_attribute_docstrings=True,
    )

    def to_api(self) -> dict[str, Any]:
        """Return it in the API's format, without fields that are not set."""
        fields = self.model_dump(mode="json", by_alias=True, exclude_none=True)
        # Kubernetes' own kinds omit empty lists, and kubectl's JSONPath cannot index one.
        # Server-side apply turns a map that has become empty into null, which the CRD refuses.
        return {name: value for name, value in fields.items() if value not in ([], {})}


class Condition(StatusModel):
    """A condition, as metav1.Condition."""

    type: Annotated[str, Field(max_length=316)]
    """Accepted, Stalled, Suspended, Queued, Gated, CoordinatorReady, QuorumMet, Complete or
    Failed."""
    status: Literal["True", "False", "Unknown"]
    """Whether the condition is true."""
    reason: Annotated[str, Field(min_length=1, max_length=1024)]
    """Machine-readable reason for the status, as one word."""
    message: Annotated[str, Field(max_length=32768)] = ""
    """Human-readable explanation."""
    last_transition_time: Time
    """Time of the last change of ``status``."""
    observed_generation: Count = 0
    """Generation of the job that the condition is based on."""


class Images(StatusModel):
    """Container images of the job. They do not change while it runs, even if the operator is
    upgraded.
    """

    coordinator: Annotated[str, Field(max_length=512)]
    """Image of the coordinator."""
    worker: Annotated[str, Field(max_length=512)]
    """Image of the workers."""
    runtime: Annotated[str, Field(max_length=512)] | None = None
    """Image from which FedCore is added to that of the workers. Unset if they run FedCore's own."""


class ProfileDefaults(StatusModel):
    """Defaults that the job's profile had when the job started. Later changes of the profile do not
    affect them.
    """

    state_volume_size: Word = ""
    """Size of each worker's state volume. If empty, the workers have none by default."""
    state_storage_class: Annotated[str, Field(max_length=253)] = ""
    """StorageClass of these volumes. If empty, the cluster's default."""
    state_volume_optional: bool | None = None
    """Whether neither the job nor its profile has asked for these volumes. If so, workers that only
    evaluate have none, unless the job has ``privacy``."""
    ttl_seconds_after_finished: Count | None = None
    """Time after its end at which the job is deleted, unless its spec has one."""


class LastExit(StatusModel):
    """How an attempt ended."""

    reason: Word
    """Why it ended, for example OOMKilled, Evicted or Deleted."""
    exit_code: int | None = None
    """Exit code of the container. Unset if the pod disappeared without one."""
    message: Annotated[str, Field(max_length=COORDINATOR_EXIT_CHARS)] = ""
    """Message of the process or of Kubernetes."""
    time: Time
    """Time at which it ended."""
    memory_limit: Number | None = None
    """Memory limit of the container, if it ran out of memory and had one."""
    node: ObjectName | None = None
    """Node of the pod, if it is known."""


class NodeFailures(StatusModel):
    """A node on which pods of the job have failed."""

    node: ObjectName
    """Name of the node."""
    count: Count
    """Number of attempts that have failed there."""


class EndedAttempt(StatusModel):
    """An attempt of a process that has ended, and what the operator did about it."""

    index: Count | None = None
    """Index of the worker. Unset for the coordinator."""
    attempt: Attempt
    """Number of the attempt."""
    exit: LastExit
    """How it ended."""
    outcome: Literal["Restarted", "Disrupted", "GaveUp"]
    """Whether the process is restarted after a failure, is restarted after a disruption, or is not
    restarted."""
    count: Count
    """Number of the process's restarts so far, or after a disruption of its disruptions."""
    limit: Count
    """Number of restarts that the process may have."""
    delay_seconds: Count = 0
    """Time until the next attempt."""


class JobProblem(StatusModel):
    """Something that holds up the job or some of its processes, or has made them end."""

    reason: Word
    """The cause as one word, for example Unschedulable or OOMKilled."""
    role: Literal["coordinator", "worker"] | None = None
    """Role of the affected processes. Unset if the problem is one of the whole job."""
    indexes: Ranges = ""
    """Indexes of the affected workers."""
    message: Message = ""
    """Details, from one of the processes or from Kubernetes."""
    exit_code: int | None = None
    """Exit code of the processes, if they have ended with one."""
    time: Time | None = None
    """Time at which the last of them has ended, or will be restarted."""
    fix: tuple[Message, ...] = Field((), max_length=2)
    """Changes to the spec that remove the cause, each as PATH=VALUE."""

    @property
    def processes(self) -> list[str]:
        """Names of the affected processes."""
        if self.role == "coordinator":
            return ["the coordinator"]
        if not self.indexes:
            return []
        return [f"worker-{index}" for index in sorted(parse_indexes(self.indexes))]

    @property
    def detail(self) -> str:
        """The message, after the names of the affected processes."""
        return ": ".join(filter(None, [join_names(self.processes), self.message]))


class Deadline(StatusModel):
    """A time at which the job fails."""

    reason: Word
    """Reason with which it fails."""
    time: Time
    """Time at which it fails."""


class Resumption(StatusModel):
    """Whether and how the job can be continued once it is suspended or has ended."""

    reason: Literal["Possible", "NeedsMoreRounds", "NeedsChange", "NotAdvised", "Impossible"]
    """The answer as one word. A continuation that is Impossible is refused."""
    message: Message = ""
    """Human-readable explanation."""


class DegradationStatus(StatusModel):
    """A metric whose last value is far worse than its first."""

    metric: Word
    """Name of the metric."""
    first: Number
    """Its first value."""
    last: Number = ""
    """Its last value; empty for NaN or infinity."""


class CaveatStatus(StatusModel):
    """A flaw of the result, which does not make the job fail."""

    kind: Word
    """Its kind as one word, for example saved_local or absences."""
    message: Annotated[str, Field(max_length=MISSING_CHARS)]
    """What has happened, and what to do."""

    @property
    def is_on_speed(self) -> bool:
        """Whether it is no flaw, but only costs time."""
        return self.kind in ON_SPEED


class SummaryStatus(StatusModel):
    """The coordinator's own account of the run."""

    rounds: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Number of completed rounds."""
    caveats: tuple[CaveatStatus, ...] = Field((), max_length=MAX_CAVEATS)
    """Flaws of the result, such as workers whose data is missing from the model. If they do not all
    fit, the last one counts the others. Otherwise, remarks that only concern speed may follow, with
    the kinds frozen_base and rare_checkpoints."""
    degradation: DegradationStatus | None = None
    """Set if the model has ended far worse than it began."""
    resumption: Resumption | None = None
    """Whether the run can go on after its end, provided that its storage is intact."""
    start_sha256: Annotated[str, Field(max_length=64, pattern="^[0-9a-f]{64}$")] | None = None
    """SHA-256 of the model that it has copied from a URL or an earlier job, and started from."""
    coordinator_version: Version | None = None
    """Version of FedCore in the coordinator. Unset from a change of its image until the new one
    reports."""
    worker_versions: tuple[Version, ...] = Field((), max_length=MAX_WORKER_VERSIONS)
    """Versions that workers have stated during the run, including those of sites: the last four
    that have appeared. One that is not FedCore's starts with the name of its software."""


class CoordinatorStatus(StatusModel):
    """State of the coordinator."""

    pod_name: ObjectName = ""
    """Pod of the current attempt."""
    attempt: Attempt = 1
    """Number of the current attempt, from 1."""
    started: bool = False
    """Whether the pod of the current attempt has been created."""
    ready: bool = False
    """Whether the coordinator accepts workers."""
    restarts: Count = 0
    """Number of restarts after failures, limited by ``coordinator.maxRestarts``."""
    disruptions: Count = 0
    """Number of restarts after disruptions, such as an eviction or a lost node. They are not
    limited."""
    streak: Count = 0
    """Number of consecutive attempts that ended within ten minutes. It determines the restart
    delay."""
    not_before: Time | None = None
    """Earliest start of the current attempt."""
    address: Annotated[str, Field(max_length=512)] = ""
    """Address for the workers."""
    public_key: Word = ""
    """Public key with which the coordinator authenticates to sites. Only in a job with sites."""
    last_exit: LastExit | None = None
    """How the previous attempt ended."""


class WorkersStatus(StatusModel):
    """Totals over all workers."""

    desired: Count = 0
    """Number of workers that the job declares."""
    active: Count = 0
    """Number of pods that have not ended."""
    ready: Count = 0
    """Number of workers that are registered with the coordinator."""
    finished: Count = 0
    """Number of workers that the coordinator has told to stop, because the job is over."""
    failed: Count = 0
    """Number of workers that are no longer restarted."""
    restarts: Count = 0
    """Number of restarts after failures."""
    disruptions: Count = 0
    """Number of restarts after disruptions, such as an eviction or a lost node."""
    display: Annotated[str, Field(max_length=32)] = ""
    """Ready and desired workers, for the column of ``kubectl get``; a dash after the end."""
    selector: Annotated[str, Field(max_length=512)] = ""
    """Label selector of the workers' pods, for the scale subresource."""
    started: Ranges = ""
    """Indexes of the workers whose current pod has been created."""


class WorkerIndex(StatusModel):
    """A worker that has ended at least once."""

    index: Annotated[int, Field(ge=0, le=999)]
    """Index of the worker."""
    attempt: Attempt = 1
    """Number of the current attempt, from 1."""
    restarts: Count = 0
    """Number of restarts after failures, limited by ``workers.maxRestartsPerWorker``."""
    disruptions: Count = 0
    """Number of restarts after disruptions, such as an eviction or a lost node. They are not
    limited."""
    streak: Count = 0
    """Number of consecutive attempts that ended within ten minutes. It determines the restart
    delay."""
    not_before: Time | None = None
    """Earliest start of the current attempt."""
    gave_up: bool = False
    """Whether the worker is no longer restarted. Raising ``workers.maxRestartsPerWorker`` restarts
    it, unless its error is ``fatal``."""
    fatal: bool = False
    """Whether it was given up because its error would only repeat."""
    last_exit: LastExit | None = None
    """How the previous attempt ended. It is kept for only ten workers."""


class MovedWorker(StatusModel):
    """A worker that has got a new state claim, because no node could mount its earlier one."""

    index: Annotated[int, Field(ge=0, le=999)]
    """Index of the worker."""
    attempt: Attempt
    """First attempt with the new claim, whose name ends with this number."""


class QuorumStatus(StatusModel):
    """Whether there are enough workers."""

    required: Count = 0
    """Number of updates that a round needs."""
    present: Count = 0
    """Number of workers that are ready or finished, or that the coordinator counts towards its
    quorum."""
    lost_since: Time | None = None
    """Time since which there have been too few workers."""


class MetricValue(StatusModel):
    """A metric of the model."""

    name: Annotated[str, Field(max_length=64)]
    """Name that the task gave it."""
    value: Number
    """Value as a string."""


class BestRound(StatusModel):
    """The global model with the best value of the main metric."""

    round: Count
    """Number of rounds after which it was reached; 0 for the initial model."""
    metric: Annotated[str, Field(max_length=64)]
    """Name of the main metric."""
    value: Number
    """Its best value."""


class RecentRound(StatusModel):
    """A completed round."""

    round: Count
    """Number of the round."""
    seconds: Number
    """Duration of the round."""
    accepted: Count
    """Number of updates in the mean."""
    required: Count
    """Number of updates that were needed."""
    late: Count
    """Number of workers without an accepted update."""


class SlowWorker(StatusModel):
    """One of the slowest workers."""

    worker: Annotated[str, Field(max_length=128)]
    """Name of the worker."""
    round: Count
    """Round of the measurement."""
    seconds: Number
    """Time between the worker's task and its update."""


class IdleStatus(StatusModel):
    """How much of the rounds' time the workers do not train, and the largest cause."""

    percent: Percent
    """Share of the time since the coordinator's last start."""
    cause: Word
    """``link``, ``evaluation``, ``worker_disk``, ``slow_worker``, ``lost_worker``,
    ``coordinator_disk`` or ``aggregation``."""
    cause_percent: Percent
    """The cause's share of that time."""
    worker: Word = ""
    """The worker at which the cause has cost the most time, if it lies with workers."""
    could_compress: bool = False
    """Whether a new job could turn on ``transport.compression``."""


class MissingWorkers(StatusModel):
    """Workers that are absent, or have yet to answer, for the same reason."""

    workers: Annotated[str, Field(max_length=MISSING_CHARS)]
    """Their names, or those of their sites."""
    reason: Annotated[str, Field(max_length=MISSING_CHARS)]
    """Why they are missing."""


class AwaitedWorker(StatusModel):
    """A worker that the open round waits for."""

    worker: Word
    """Name of the worker."""
    percent: Percent
    """How much of its work it has done, as last reported."""
    seconds_left: Count | None = None
    """Estimated time until it has trained. Unset if that is unknown."""
    lost: bool = False
    """Whether it has stopped responding."""


class OpenRound(StatusModel):
    """The round that is collecting updates."""

    seconds: Count
    """For how long it has been open."""
    percent: Percent
    """How much of its work is done."""
    seconds_left: Count | None = None
    """Estimated time until it closes, without a wait for lost workers. Unset if that is unknown."""
    awaited: Count
    """Number of workers that it waits for."""
    workers: tuple[AwaitedWorker, ...] = Field((), max_length=20)
    """The first 20 of them: lost ones, and then those that are furthest behind."""


class SiteMessage(StatusModel):
    """What a site has last said about the job."""

    site: Word
    """Name of the site."""
    reason: Annotated[str, Field(max_length=MISSING_CHARS)] = ""
    """Why it is not taking part at the moment, for example because it has yet to approve."""
    note: Annotated[str, Field(max_length=MISSING_CHARS)] = ""
    """The start of its note. Its FederatedSite contains the full text."""


class ProgressStatus(StatusModel):
    """Progress that the coordinator last reported."""

    round: Count = 0
    """Number of the current or last round."""
    total_rounds: Count = 0
    """Number of rounds to train."""
    display: Annotated[str, Field(max_length=32)] = ""
    """Current round and number of rounds, for the column of ``kubectl get``."""
    accepted: Count = 0
    """Number of updates in the current round."""
    registered: Count = 0
    """Number of live workers."""
    sites: Ranges = ""
    """Indexes of the live workers that belong to sites."""
    loss_grace_seconds: Count = 0
    """For how long the coordinator would wait for a lost quorum, rounded up to five minutes."""
    late: Count = 0
    """Number of late updates since the coordinator's last start."""
    workers_with_state: Count = 0
    """Number of workers that have saved a client state."""
    accuracy: Number = ""
    """Accuracy of the last evaluated global model."""
    metrics: tuple[MetricValue, ...] = Field((), max_length=32)
    """Metrics of the last evaluated global model, the main metric first."""
    metric_display: Annotated[str, Field(max_length=128)] = ""
    """Name and value of the main metric, for the column of ``kubectl get``."""
    best: BestRound | None = None
    """The global model with the best value of the main metric so far."""
    train_metrics: tuple[MetricValue, ...] = Field((), max_length=32)
    """Training loss and other training metrics of the last completed round."""
    metrics_version: Count | None = None
    """Version of the last evaluated global model. Version *n* is the model after *n* rounds."""
    recent_rounds: tuple[RecentRound, ...] = Field((), max_length=5)
    """The last five completed rounds."""
    slowest_workers: tuple[SlowWorker, ...] = Field((), max_length=3)
    """The three slowest workers."""
    idle: IdleStatus | None = None
    """What the workers wait for, if they have been idle for much of the time."""
    missing: tuple[MissingWorkers, ...] = Field((), max_length=16)
    """Who the job is waiting for."""
    open_round: OpenRound | None = None
    """How far the open round is. Unset between rounds."""
    seconds_left: Count | None = None
    """Estimated time until the last round closes. Unset if that is unknown."""
    site_reports: tuple[SiteMessage, ...] = Field((), max_length=32)
    """What the sites have said."""
    observed_time: Time | None = None
    """Time of the report."""


class Ending(StatusModel):
    """The operator's request to the coordinator to end the job."""

    reason: Word
    """Reason for ending the job."""
    message: Message = ""
    """Human-readable explanation."""
    since: Time
    """Time of the request."""


class ResultStatus(StatusModel):
    """Result that the coordinator reported when the job ended."""

    reason: Word
    """Reason for ending the job."""
    rounds: Count = 0
    """Number of completed rounds."""
    metrics: tuple[MetricValue, ...] = Field((), max_length=32)
    """Metrics of the final model, the main metric first."""
    best: BestRound | None = None
    """The model that is kept as best.safetensors."""
    artifact: Annotated[str, Field(max_length=512)] = ""
    """File with the model, in the run directory."""
    sha256: Annotated[str, Field(max_length=64)] = ""
    """SHA-256 of that file."""
    best_sha256: Annotated[str, Field(max_length=64)] | None = None
    """SHA-256 of best.safetensors, if the job has a best model."""
    workers_with_state: Count = 0
    """Number of workers that have saved a client state, which they need if the job is continued."""


class SourceVolume(StatusModel):
    """The volume of an earlier job, with the model that this job starts from."""

    claim: ObjectName
    """Name of the PersistentVolumeClaim."""
    path: Annotated[str, Field(max_length=512)]
    """Path of the model in the volume."""
    reader: Annotated[str, Field(max_length=2**20)]
    """The ``status.reader`` of that job."""


class StartedFrom(StatusModel):
    """The model that ``task.initialWeights`` meant when the job started."""

    job: ObjectName = ""
    """Name of the earlier job. Empty if the spec names a URL."""
    uid: Word = ""
    """UID of that job."""
    sha256: Annotated[str, Field(max_length=64)] = ""
    """SHA-256 of the model. For a URL, it may be empty until the coordinator has read it."""
    url: Annotated[str, Field(max_length=512)] | None = None
    """Location of the model, if it is in a bucket."""
    volume: SourceVolume | None = None
    """Location of the model, if it is on a volume. Unset once the job has stored its own copy."""


class Continuation(StatusModel):
    """The latest time that the job was continued after it ended."""

    count: Count
    """Number of times that the job has been continued."""
    rounds: Count
    """``spec.rounds`` at that time."""
    completed_rounds: Count = 0
    """Rounds that were known to be completed at that time."""
    first_attempt: Attempt
    """First attempt of the coordinator since then."""


class DeliveryStatus(StatusModel):
    """Delivery of the final model to the sites that were away when the job succeeded."""

    sites: tuple[Word, ...] = Field((), max_length=UNDELIVERED_SITES)
    """Sites that still lack the final model. If there are more than 32, the others follow later."""
    serving: tuple[Word, ...] = Field((), max_length=UNDELIVERED_SITES)
    """Those that have returned, and for which a coordinator runs now."""
    start_time: Time | None = None
    """Time at which the current attempt was started. Unset between attempts."""
    not_before: Time | None = None
    """Earliest start of the next attempt."""
    first_attempt: Attempt
    """First attempt of the coordinator that only delivers."""
    failures: Count = 0
    """Number of consecutive attempts that delivered nothing. It determines the delay of the next
    one."""
    last_failure: Message = ""
    """Why the last of them delivered nothing."""
    obstacle: Message = ""
    """Why the model cannot be delivered, even if a site returns."""


class Queue(StatusModel):
    """The job's labels for Kueue."""

    name: Word
    """Name of the LocalQueue."""
    priority_class: Word = ""
    """Name of the WorkloadPriorityClass."""


class AdmittedPodSet(StatusModel):
    """Pods that Kueue has admitted with the same flavors."""

    indexes: Ranges = ""
    """Indexes of the workers. Empty for the coordinator."""
    additions: Annotated[str, Field(max_length=2**20)]
    """What the flavors and admission checks add to these pods, as JSON."""


class WorkloadStatus(StatusModel):
    """The Workload with which the job asks Kueue for quota."""

    name: ObjectName
    """Name of the Workload."""
    digest: Word
    """Digest of the queue and the pod sets. If it changes, the job needs a new Workload."""
    pod_sets: tuple[AdmittedPodSet, ...] = Field((), max_length=8)
    """The assignments of its last admission."""


class Status(StatusModel):
    """State of the job, written by the operator."""

    observed_generation: Count = 0
    """Generation of the job that the status is based on."""
    accepted_spec: Annotated[str, Field(max_length=2**20)] | None = None
    """The spec that the operator last accepted, as JSON without defaults. While a later edit is
    refused, the job goes on with this one, and only suspensions of the job or of sites take
    effect."""
    phase: Literal[
        "",
        "Pending",
        "Suspended",
        "Queued",
        "Starting",
        "Running",
        "Degraded",
        "Succeeded",
        "Failed",
    ] = ""
    """Summary of the state."""
    reason: Word = ""
    """Why the job has ended, or what holds it up most, as one word. Empty while all is well."""
    message: Message = ""
    """Details of the reason."""
    problems: tuple[JobProblem, ...] = Field((), max_length=MAX_PROBLEMS)
    """What holds up the job, followed by how its processes have ended since it was last started or
    resumed. A job that has failed keeps those that it had then."""
    deadline: Deadline | None = None
    """The next time limit of the job."""
    resumption: Resumption | None = None
    """Whether and how the job can be continued once it is suspended or has ended."""
    last_heartbeat_time: Time | None = None
    """The operator's last heartbeat, renewed at least every 30 s. Unset if the job is suspended,
    has ended, or has an invalid spec."""
    start_time: Time | None = None
    """Time at which the job was started, or last resumed, continued, queued or admitted."""
    quorum_first_met_time: Time | None = None
    """Time at which enough workers for a quorum were first ready. Cleared when the job is
    suspended."""
    completion_time: Time | None = None
    """Time at which the job succeeded or failed."""
    images: Images | None = None
    """Container images of the job. They do not change while it runs, even if the operator is
    upgraded."""
    checkpoint_claim: ObjectName | None = None
    """PersistentVolumeClaim with the run directory, or empty if the job has none. It is set when
    the job starts."""
    checkpoint_volume: ObjectName | None = None
    """PersistentVolume of that claim. It is set once a coordinator has run on it, and from then on
    the job runs on no other claim."""
    checkpoint_url: Annotated[str, Field(max_length=400)] | None = None
    """Location of the run in object storage, from the job or its profile. It is set when the job
    starts, unless the job has none."""
    profile_defaults: ProfileDefaults | None = None
    """Defaults that the job's profile had when the job started. Unset if it had none."""
    reader: Annotated[str, Field(max_length=2**20)] | None = None
    """Labels, placement and resources of the pod with which a client reads the claim, as JSON."""
    log_reader: Annotated[str, Field(max_length=2**20)] | None = None
    """The same for the logs on a worker's state volume. Unset if the workers have no volumes."""
    started_from: StartedFrom | None = None
    """The model that the job starts from, if ``task.initialWeights`` names a URL or an earlier job.
    It is chosen once, when the job starts."""
    gang_scheduler: ObjectName | None = None
    """Scheduler that places a quorum of the workers at once. It is chosen when the job starts,
    resumes or continues."""
    queue: Queue | None = None
    """The job's labels for Kueue, as the operator last accepted them."""
    workload: WorkloadStatus | None = None
    """The Workload with which the job asks Kueue for quota."""
    observed_resume_count: Count | None = None
    """The ``spec.resumeCount`` that has been acted on. A higher one continues the job."""
    continuation: Continuation | None = None
    """The latest time that the job was continued after it ended. Restarts and disruptions are
    counted from then."""
    attempt_base: Attempt = 1
    """Attempt of the workers that ``workerIndexes`` does not list."""
    coordinator: CoordinatorStatus = CoordinatorStatus()
    """State of the coordinator."""
    workers: WorkersStatus = WorkersStatus()
    """Totals over all workers."""
    worker_indexes: tuple[WorkerIndex, ...] = Field((), max_length=1000)
    """Workers that have ended at least once, by index. Values that are 0 or false are left out."""
    moved_workers: tuple[MovedWorker, ...] = Field((), max_length=1000)
    """Workers that have got a new state claim, because no node could mount their earlier one."""
    node_failures: tuple[NodeFailures, ...] = Field((), max_length=MAX_NODES)
    """The last 16 nodes on which pods have failed, the latest last. New pods avoid them."""
    ended_attempts: tuple[EndedAttempt, ...] = Field((), max_length=MAX_ENDED_ATTEMPTS)
    """The last 25 attempts that have failed or were disrupted, the newest last."""
    quorum: QuorumStatus = QuorumStatus()
    """Whether there are enough workers."""
    progress: ProgressStatus | None = None
    """Progress that the coordinator last reported."""
    summary: SummaryStatus | None = None
    """The coordinator's latest account of the run. Unset if none has reached the operator."""
    ending: Ending | None = None
    """The operator's request to the coordinator to end the job."""
    restarts: Count = 0
    """Number of restarts of the coordinator and the workers after failures."""
    replaced_pods: Count = 0
    """Number of pods that were replaced, after a failure or a disruption."""
    result: ResultStatus | None = None
    """Result that the coordinator reported when the job ended."""
    delivery: DeliveryStatus | None = None
    """Delivery of the final model to the sites that were away when the job succeeded. Unset if none
    was."""
    conditions: tuple[Condition, ...] = Field(
        (), max_length=16, json_schema_extra={"x-kubernetes-list-map-keys": ["type"]}
    )
    """Accepted, Stalled (while the spec is refused), Suspended, Queued, Gated, CoordinatorReady,
    QuorumMet, Complete and Failed."""

    @classmethod
    def from_api(cls, raw: dict[str, Any] | None) -> Self:
        """Parse a status, without those of its fields that cannot be parsed.

        A newer operator may have written a value that this release does not know. The other fields
        still say how far the job has come.
        """
        fields = raw or {}
        try:
            return cls.model_validate(fields)
        except ValidationError as error:
            unreadable = {detail["loc"][0] for detail in error.errors()}
        return cls.model_validate({name: fields[name] for name in fields.keys() - unreadable})

    def to_api(self) -> dict[str, Any]:
        """Return it in the API's format, with short entries for up to a thousand workers."""
        fields = super().to_api()
        for entry in fields.get("workerIndexes", ()):
            for name in ("restarts", "disruptions", "streak", "gaveUp", "fatal"):
                if not entry[name]:
                    del entry[name]
        return fields
