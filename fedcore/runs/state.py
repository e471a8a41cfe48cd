"""The state of a run, folded from its event log in one pass.

Recovery, the summary and the report read it, so they agree on what a restart, a
rollback or a continuation has changed. Rows per round and per worker are not part of it:
`fedcore.runs.csv_tables` streams those, so that memory grows only by about 1 kB for each round.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore.protocol.events import (
    CheckpointWritten,
    ClockJumped,
    CodeChanged,
    CoordinatorResumed,
    EpsilonClaimed,
    EvaluationFailed,
    Event,
    EventsDamaged,
    FileDamaged,
    FinishFailed,
    ModelDelivered,
    PrecisionLost,
    PrivacyAccounted,
    QuorumLost,
    QuorumRegained,
    ResultsDelivered,
    ResultsPromised,
    RolledBack,
    RoundClosed,
    RoundOpened,
    RunContinued,
    RunFinished,
    RunStarted,
    SiteEvaluated,
    SiteReady,
    SiteReported,
    SpecChanged,
    SumMade,
    UpdateReceived,
    VersionEvaluated,
    WorkerAdvised,
    WorkerRegistered,
    WorkerWarned,
)
from fedcore.protocol.reasons import (
    EARLY_STOPS,
    FullWork,
    Outcome,
    Result,
    Uncompressed,
)
from fedcore.protocol.run_files import worker_name
from fedcore.runs.client_results import ClientResults
from fedcore.runs.evaluations import Evaluations
from fedcore.runs.participation import Participation
from fedcore.runs.undefined_metrics import UndefinedMetrics
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.protocol.caveats import Caveat
    from fedcore.protocol.idle_time import IdleTime

_RESULT_NAMES = {
    Result.ACCEPTED: "accepted",
    Result.STALE: "late",
    Result.DUPLICATE: "duplicate",
    Result.REJECTED: "rejected",
}
_MIN_LOST_SECONDS = 0.001
"""Lower bound for the time without a quorum, because 0 would mean that the quorum is met."""


class Traffic:
    """Bytes sent and received in a run, added up from the totals of each coordinator process."""

    def __init__(self) -> None:
        self.sent = 0
        self.received = 0
        self._resume = 0
        self._process_sent = 0
        self._process_received = 0

    def add(self, event: RoundOpened | RunContinued | RunFinished) -> tuple[int | None, int | None]:
        """Add an event's totals, and return the bytes sent and received since the previous event.

        A value is None if the event lacks that total.
        """
        if event.resume != self._resume:  # a new process counts from 0
            self._resume = event.resume
            self._process_sent = 0
            self._process_received = 0
        sent = received = None
        if event.bytes_sent is not None:
            sent = event.bytes_sent - self._process_sent
            self._process_sent = event.bytes_sent
            self.sent += sent
        if event.bytes_received is not None:
            received = event.bytes_received - self._process_received
            self._process_received = event.bytes_received
            self.received += received
        return sent, received


@dataclass(slots=True)
class RunState:
    """What the events of a run say so far."""

    started: RunStarted | None = None
    finished: RunFinished | None = None
    last: Event | None = None
    size: RunStarted | SpecChanged | None = None
    """The last event with the numbers of rounds, workers and required updates."""
    code: str | None = None
    """The code that the run has last used, as `RunStarted` describes it; None if it is unknown."""
    first_round_of_code: int = 1
    """The first round that has had that code."""
    checkpointed: int | None = None
    """The newest version that should be on disk."""
    stopped_early: bool = False
    """Whether the run had stopped early at that version, and was continued."""
    rollbacks: list[RolledBack] = field(default_factory=list)
    with_quorum: dict[int, bool] = field(default_factory=dict)
    """Whether each completed round had its quorum."""
    train_metric_names: set[str] = field(default_factory=set)
    train_losses: dict[int, tuple[float, int | None]] = field(default_factory=dict)
    """By round: the mean training loss, and the number of samples behind it."""
    evaluations: Evaluations = field(default_factory=Evaluations)
    evaluated: VersionEvaluated | None = None
    """The latest of those that model selection considers."""
    accounting: PrivacyAccounted | None = None
    epsilon: float | None = None
    job_epsilon: float | None = None
    noise_multiplier: float | None = None
    claimed_epsilons: dict[str, float] = field(default_factory=dict)
    """The largest epsilon that each worker's script has claimed, by `display_name`. No rollback
    undoes it."""
    attempts: dict[str, int] = field(default_factory=dict)
    """Highest attempt of each worker."""
    workers_by_version: dict[str, set[str]] = field(default_factory=dict)
    """The workers that have registered with each version of their software."""
    worker_restarts: int = 0
    """Restarts of workers. The first start after a continuation does not count."""
    coordinator_restarts: int = 0
    """Likewise for the coordinator."""
    continued_coordinators: int = 0
    trainers: dict[str, None] = field(default_factory=dict)
    """The workers that train, in the order of their registration."""
    contributors: set[str] = field(default_factory=set)
    """Workers whose updates are in the model."""
    has_damaged_events: bool = False
    failed_evaluations: dict[str, EvaluationFailed] = field(default_factory=dict)
    """The workers that are missing from a final evaluation, by name."""
    unfinished: dict[str, str] = field(default_factory=dict)
    """Workers that could not finish, with the reason."""
    speed_remarks: dict[Caveat, None] = field(default_factory=dict)
    caveats: dict[Caveat, None] = field(default_factory=dict)
    """What workers have noticed, oldest first."""
    delivered: set[str] = field(default_factory=set)
    """Sites that have received the final model after the end."""
    promised: dict[str, list[str]] = field(default_factory=dict)
    """Sites that poll the coordinator and have not confirmed the results, with their workers."""
    notes: dict[str, str] = field(default_factory=dict)
    """The latest note of each site."""
    sums: dict[str, list[str]] = field(default_factory=dict)
    """The workers or sites whose data is in each sum across sites."""
    inherited_sums: set[str] = field(default_factory=set)
    site_versions: dict[str, dict[str, str]] = field(default_factory=dict)
    """The latest versions of FedCore and of the data at each site."""
    workers_with_state: int = 0
    """Number of workers that have saved a client state."""
    damaged: dict[int | None, str] = field(default_factory=dict)
    """What is wrong with a checkpoint, by version."""
    imprecise: set[str] = field(default_factory=set)
    """Tensors in which secure aggregation has lost precision."""
    idle: IdleTime | None = None
    uncompressed: set[Uncompressed] = field(default_factory=set)
    outweighed: set[str] = field(default_factory=set)
    client_results: ClientResults = field(default_factory=ClientResults)
    undefined_metrics: UndefinedMetrics = field(default_factory=UndefinedMetrics)
    participation: Participation = field(default_factory=Participation)
    balancing_saves_s: float = 0.0
    full_work: dict[str, FullWork] = field(default_factory=dict)
    traffic: Traffic = field(default_factory=Traffic)
    _stopped_workers: set[str] = field(default_factory=set)
    """Workers that have not registered again since the last continuation."""
    _registered_under: dict[str, int] = field(default_factory=dict)
    """The ``resume`` of the coordinator with which each worker has last registered."""
    _continued_worker_starts: int = 0
    _is_coordinator_stopped: bool = False
    _skipped_seconds: float = 0.0
    _active_seconds: float = 0.0
    _quorum_lost_at: float | None = None
    _opened: RoundOpened | None = None
    _accepted_workers: set[str] = field(default_factory=set)
    """Workers with an accepted update in the latest round."""
    _updates_by_round: dict[int, Counter[str]] = field(default_factory=dict)
    """What each round has collected since it was last opened, by result."""
    _turned_away: Counter[str] = field(default_factory=Counter)
    """Number of uploads that were late, duplicates or rejected."""

    @classmethod
    def of(cls, events: Iterable[Event]) -> RunState:
        """Return the state after these events, which begin with the run's first."""
        state = cls()
        for event in events:
            state.feed(event)
        return state

    @property
    def evaluators(self) -> int:
        """Number of workers that only evaluate."""
        return 0 if self.started is None else self.started.evaluators or 0

    @property
    def declared_trainers(self) -> int:
        """Number of workers that train, according to the job."""
        return 0 if self.size is None else self.size.workers - self.evaluators

    @property
    def site_names(self) -> dict[str, str]:
        """The names to show for workers that belong to sites."""
        if self.size is None:
            return {}
        return self.size.sites or {}

    def display_name(self, worker: str) -> str:
        """Return the name of a worker's site, or else that of the worker."""
        return self.site_names.get(worker, worker)

    @property
    def continued_workers(self) -> int:
        """Number of worker starts that continued the run, even if they never registered."""
        replicas = 0 if self.size is None else self.size.workers
        declared = {worker_name(index) for index in range(replicas)}
        return self._continued_worker_starts + len(self._stopped_workers & declared)

    @property
    def updates(self) -> dict[str, int]:
        """Number of updates by their result. A round that was repeated counts once."""
        counts = sum(self._updates_by_round.values(), self._turned_away)
        return dict.fromkeys(_RESULT_NAMES.values(), 0) | counts

    @property
    def without_results(self) -> set[str]:
        """The sites that have taken part, and are still owed the results."""
        return {
            site
            for site, workers in self.promised.items()
            if any(worker in self.attempts for worker in workers)
        }

    @property
    def active_seconds(self) -> float:
        """How long the job has run since it was started or continued.

        The time between two coordinators does not count.
        """
        return max(self._active_seconds, 0.0)

    @property
    def lost_seconds(self) -> float:
        """For how many of the `active_seconds` it has lacked a quorum by now; 0 if it has one."""
        if self._quorum_lost_at is None:
            return 0.0
        return max(self._active_seconds - self._quorum_lost_at, _MIN_LOST_SECONDS)

    def seconds_until(self, event: Event) -> float:
        """Return the time from the start to a recent event, without clock jumps and pauses."""
        if self.started is None:
            return 0.0
        return (event.time - self.started.time).total_seconds() - self._skipped_seconds

    def is_continuing(self, event: Event) -> bool:
        """Return whether the next event reports a process's first start after a continuation.

        Such a start is not a restart.
        """
        if isinstance(event, WorkerRegistered):
            return event.worker in self._stopped_workers
        return isinstance(event, CoordinatorResumed) and self._is_coordinator_stopped

    def feed(self, event: Event) -> None:
        """Update the state with the next event."""
        # These two calls compare the event with `last`, so they come before `last` is replaced.
        self._keep_time(event)
        self._count_restarts(event)
        self.last = event
        self.participation.feed(event)
        self.client_results.feed(event)
        self._feed_own_metrics(event)
        match event:
            case RoundOpened():
                self._open_round(event)
            case UpdateReceived():
                self._receive_update(event)
            case RoundClosed():
                self._close_round(event)
            case CheckpointWritten():
                self.checkpointed = event.version
                self.stopped_early = False  # an early stop applied to the previous checkpoint
            case VersionEvaluated():
                self.evaluations.add(event)
                self.evaluated = event
                self.failed_evaluations = {}  # those of this evaluation follow it
            case _:
                # Each of these ignores the events of the others.
                self._feed_lifecycle(event)
                self._feed_participants(event)
                self._feed_sites(event)
                self._feed_flaws(event)

    def _feed_own_metrics(self, event: Event) -> None:
        """Handle the events with one worker's own evaluation of a global model."""
        match event:
            case UpdateReceived(result=Result.ACCEPTED):
                worker = self.display_name(event.worker)
                self.undefined_metrics.add(worker, event.base_version, event.metrics)
            case SiteEvaluated(model="federated", site=str(site)):
                prefix = TEST_PREFIX if event.evaluator else ""
                metrics = {prefix + name: value for name, value in event.metrics.items()}
                self.undefined_metrics.add(site, event.version, metrics)

    def _feed_lifecycle(self, event: Event) -> None:
        """Handle the events that start, change or end the run. Others are ignored."""
        match event:
            case RunStarted():
                self.started = self.started or event
                # `size` is the last event that gives the numbers of rounds and workers.
                self.size = event
                self.code = event.code
            case CodeChanged():
                self.code = event.code
                self.first_round_of_code = event.round
            case PrivacyAccounted():
                self.accounting = event
            case SpecChanged():
                self.size = event
            case RolledBack():
                self._roll_back(event)
            case RunContinued():
                self._continue_run(event)
            case RunFinished():
                self.finished = event
                self.traffic.add(event)

    def _feed_participants(self, event: Event) -> None:
        match event:
            case WorkerRegistered():
                self._register_worker(event)
            case EpsilonClaimed():
                self.claimed_epsilons[self.display_name(event.worker)] = event.epsilon
            case EvaluationFailed():
                self.failed_evaluations[event.worker] = event
            case FinishFailed():
                self.unfinished[event.worker] = event.reason
            case WorkerAdvised():
                self.speed_remarks[event.remark] = None
            case WorkerWarned():
                self.caveats[event.caveat] = None  # the dict serves as an ordered set
            case ModelDelivered():
                self._deliver_model(event)
            case SumMade():
                self.sums[event.name] = event.workers
                if event.inherited:
                    self.inherited_sums.add(event.name)

    def _feed_sites(self, event: Event) -> None:
        match event:
            case ResultsPromised():
                self.promised[event.site] = event.workers
            case ResultsDelivered():
                self.promised.pop(event.site, None)
            case SiteReported():
                self.notes[event.site] = event.note
            case SiteReady():
                self.site_versions[event.site] = {"fedcore": event.fedcore, "data": event.data}

    def _feed_flaws(self, event: Event) -> None:
        match event:
            case EventsDamaged():
                self.has_damaged_events = True
            case FileDamaged():
                self.damaged[event.version] = event.problem
            case PrecisionLost():
                self.imprecise.update(event.tensors)

    def _count_restarts(self, event: Event) -> None:
        """Count the starts of coordinator and worker processes that an event reveals.

        When a run is continued, the first start of each process is expected, and is counted
        separately. Every other repeated start is a restart.
        """
        if self.finished is not None:  # later coordinators only deliver the model
            return

        # `resume` goes up by one with each start of the coordinator.
        previous_resume = 0 if self.last is None else self.last.resume
        coordinator_starts = event.resume - previous_resume
        if coordinator_starts > 0:
            if self._is_coordinator_stopped:  # the first of these starts continued the run
                self._is_coordinator_stopped = False
                self.continued_coordinators += 1
                coordinator_starts -= 1
            self.coordinator_restarts += coordinator_starts

        if isinstance(event, RunContinued):
            # All processes that have run so far will start again.
            self._stopped_workers = set(self.attempts)
            self._is_coordinator_stopped = self.last is not None
        elif isinstance(event, WorkerRegistered):
            if event.worker in self._stopped_workers:
                # This is the worker's first start since the continuation. Its attempt number is
                # ignored, because on a cluster, a continuation skips some numbers.
                self._continued_worker_starts += 1
                self._stopped_workers.remove(event.worker)
            else:
                self.worker_restarts += self._restarts_before(event)
            self._registered_under[event.worker] = event.resume

    def _restarts_before(self, event: WorkerRegistered) -> int:
        """Return how often a worker has been restarted since its last registration."""
        new_attempts = max(event.attempt - self.attempts.get(event.worker, 1), 0)
        if self._registered_under.get(event.worker, 0) == event.resume:
            # Without a supervisor, the attempt stays the same.
            return max(new_attempts, int(event.kind == "restart"))
        # Between two coordinators, the job may have been stopped, which skips attempt numbers. The
        # kind says nothing here: the new one has forgotten the restarts since its checkpoint.
        return min(new_attempts, 1) if event.worker in self.attempts else 0

    def _keep_time(self, event: Event) -> None:
        """Advance the run's two time counters to an event.

        The active seconds are those in which a coordinator was running, and count toward the time
        limits. The skipped seconds are clock jumps and pauses before a continuation, which are not
        part of the run's duration.
        """
        jump = event.seconds if isinstance(event, ClockJumped) else 0.0
        self._skipped_seconds += jump
        # The time between two coordinator processes is not active.
        if self.last is not None and event.resume == self.last.resume:
            self._active_seconds += (event.time - self.last.time).total_seconds() - jump
        if isinstance(event, RunContinued):
            if self.started is not None:
                self._skipped_seconds += event.paused_s
            # The time limits start again.
            self._active_seconds = 0.0
            self._quorum_lost_at = None
        elif isinstance(event, QuorumLost):
            self._quorum_lost_at = self._active_seconds
        elif isinstance(event, QuorumRegained):
            self._quorum_lost_at = None

    def _register_worker(self, event: WorkerRegistered) -> None:
        self.attempts[event.worker] = max(self.attempts.get(event.worker, 1), event.attempt)
        if event.client:
            self.workers_by_version.setdefault(event.client, set()).add(event.worker)
        # An evaluator has no training samples.
        if event.samples or not self.evaluators:
            self.trainers[event.worker] = None

    def _continue_run(self, event: RunContinued) -> None:
        """Update the state for a run that had ended, and has been started again."""
        # Remember that the previous end was an early stop. It has discarded the round that was
        # open, so the coordinator must not resume that round from a stored sum.
        if event.reason in EARLY_STOPS:
            self.stopped_early = True
        self.unfinished = {}
        self.speed_remarks = {}
        # Keep only the caveats about past rounds. The others may have been fixed in the code; if
        # not, the workers report them again.
        self.caveats = {caveat: None for caveat in self.caveats if caveat.rule.is_about_a_round}
        self.traffic.add(event)

    def _deliver_model(self, event: ModelDelivered) -> None:
        self.delivered.add(event.site)
        for worker in event.workers:
            self.unfinished.pop(worker, None)

    def _open_round(self, event: RoundOpened) -> None:
        before = self._opened
        if (
            before is not None
            and before.round < event.round
            and before.round not in self.with_quorum
        ):
            # The coordinator was killed before it logged the end.
            self.with_quorum[before.round] = len(self._accepted_workers) >= before.required
            self.contributors |= self._accepted_workers
        self._opened = event
        # After a restart or a continuation, the open round collects its updates again.
        self._accepted_workers = set()
        self._updates_by_round[event.round] = Counter()
        self.traffic.add(event)

    def _receive_update(self, event: UpdateReceived) -> None:
        is_for_open_round = self._opened is not None and event.round == self._opened.round
        if event.result is not Result.ACCEPTED:
            self._turned_away[_RESULT_NAMES[event.result]] += 1
        elif is_for_open_round:
            self._accepted_workers.add(event.worker)
            self._updates_by_round[event.round]["accepted"] = len(self._accepted_workers)

    def _close_round(self, event: RoundClosed) -> None:
        """Record the end of a round. Only a round that was not aborted counts as completed."""
        self.idle = event.idle
        self.uncompressed.update(event.uncompressed or ())
        self.outweighed.update(event.outweighed or ())
        self.epsilon = event.epsilon
        self.job_epsilon = event.job_epsilon
        self.noise_multiplier = event.noise_multiplier
        self.workers_with_state = event.workers_with_state or 0
        # The count of an aborted masked round includes members that have only finished training.
        is_aborted = event.outcome is Outcome.ABORTED
        self._updates_by_round[event.round] = Counter(
            accepted=len(self._accepted_workers) if is_aborted else event.accepted,
            # Simulated clients have no events of their own.
            rejected=event.clients_rejected or 0,
            empty=event.clients_empty or 0,
            budget_spent=event.clients_spent or 0,
        )
        if is_aborted:
            return

        self.balancing_saves_s += event.balancing_saves_s or 0.0
        self.full_work.update(event.full_work or ())
        self.train_metric_names.update(event.train_metrics or ())
        if event.train_loss is not None:
            self.train_losses[event.round] = event.train_loss, event.samples
        self.with_quorum[event.round] = event.accepted >= event.required
        if len(self.with_quorum) < event.round:
            # The log lacks earlier rounds, because files were lost or restored. Assume that those
            # rounds had their quorum.
            assumed = dict.fromkeys(range(1, event.round), True)
            self.with_quorum = assumed | self.with_quorum
        self.contributors |= self._accepted_workers
        if self.evaluated is not None and self.evaluated.final:
            # A round after a final evaluation means that the run was continued. That evaluation is
            # no longer a candidate for the best model.
            self.evaluations.withdraw(self.evaluated.version)
            self.evaluated = self.evaluations.newest_selectable()

    def _roll_back(self, event: RolledBack) -> None:
        """Forget the rounds and evaluations after the version that the run has returned to."""
        self.rollbacks.append(event)
        self.checkpointed = event.version
        self.stopped_early = False
        self._opened = None
        # A version of None means that no checkpoint was left. Then -1 also drops version 0, the
        # initial model.
        newest = -1 if event.version is None else event.version
        self.with_quorum = {
            number: is_met for number, is_met in self.with_quorum.items() if number <= newest
        }
        self._updates_by_round = {
            number: counts for number, counts in self._updates_by_round.items() if number <= newest
        }
        self.evaluations.roll_back(newest)
        self.evaluated = self.evaluations.newest_selectable()
