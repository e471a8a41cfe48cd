"""The engine: decides what happens in a job, as a function of (state, input, now).

It takes inputs and returns effects, and has no I/O, clock or randomness: the time is an argument.
`Engine.next_deadline` says when it needs the next `Tick`. An input is handled before any deadline
that passed while it waited, so a slow coordinator does not make a punctual worker late.

`Engine` sequences the stages (`fedcore.engine.state`) and enforces the limits of the job. A
`Dispatcher` carries out each stage with the workers. Everything optional is a `RoundProtocol` or a
`Feature`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from fedcore._util.text import count
from fedcore.engine import messages as msg
from fedcore.engine.checkpoint import EngineState
from fedcore.engine.dispatcher import Dispatcher
from fedcore.engine.evaluation import note_evaluation, summarize_evaluation
from fedcore.engine.membership import Members
from fedcore.engine.missing import find_missing
from fedcore.engine.quorum import QuorumMet
from fedcore.engine.state import FINAL_STAGES, EndRequest, GlobalModel, Stage
from fedcore.protocol.events import SiteEvaluated, SpecChanged
from fedcore.protocol.messages import TaskKind
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.spec.immutability import DEFINING_PARTS
from fedcore.spec.quorum import required

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.round import Round
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.protocol.progress import Missing
    from fedcore.spec import Spec

_FeatureT = TypeVar("_FeatureT", bound="Feature")
_WAITED_TOO_LONG = {
    EndReason.QUORUM_LOST,
    EndReason.STARTUP_DEADLINE_EXCEEDED,
    EndReason.DEADLINE_EXCEEDED,
}


class Engine:
    """Runs one job.

    Use `fedcore.coordinator.assembly.build_engine`, which selects the protocol and the features
    from the spec.

    Parameters
    ----------
    state : SharedState
        A new state, shared with the protocol and the features.
    protocol : RoundProtocol
    features : sequence of Feature
    now : float
        Monotonic seconds.
    active_seconds : float
        Time that the job ran before a restart.
    """

    def __init__(
        self,
        state: SharedState,
        protocol: RoundProtocol,
        features: Sequence[Feature],
        now: float,
        *,
        active_seconds: float = 0.0,
    ) -> None:
        self.state = state
        self.dispatcher = Dispatcher(state, protocol, features, self._checkpoint, now)
        self._active_since = now - active_seconds
        self._told_to_end = False
        """Whether the supervisor has asked the job to end. If so, the final stages do not wait for
        workers."""

    # -- read-only views of the state --------------------------------------------------------------

    def feature(self, kind: type[_FeatureT]) -> _FeatureT | None:
        """Return the feature or protocol of this class; None if it is not in use."""
        return next(
            (feature for feature in self.dispatcher.features if isinstance(feature, kind)), None
        )

    @property
    def phase(self) -> Phase:
        """Phase of the job."""
        if self.end is not None:
            return self.end.phase
        if self.stage is Stage.STARTING:
            return Phase.STARTING
        return Phase.RUNNING if self.quorum.met else Phase.DEGRADED

    @property
    def spec(self) -> Spec:
        """The current spec."""
        return self.state.spec

    @property
    def run_id(self) -> str:
        """Identifier of the run; it stays the same after a restart."""
        return self.state.run_id

    @property
    def stage(self) -> Stage:
        """The current stage."""
        return self.state.stage

    @property
    def end(self) -> msg.JobEnd | None:
        """The result of the job; None while it runs."""
        return self.state.end

    @property
    def members(self) -> Members:
        """The registered workers."""
        return self.state.members

    @property
    def quorum(self) -> QuorumMet:
        """Whether there is a quorum."""
        return self.state.quorum

    @property
    def required(self) -> int:
        """Number of updates that a round needs."""
        return self.state.required

    @property
    def version(self) -> int | None:
        """Number of the newest global model; None before the initial weights exist."""
        return self.state.version

    @property
    def metrics(self) -> dict[str, float]:
        """The latest evaluation metrics."""
        return self.state.metrics

    @property
    def missing(self) -> list[Missing]:
        """The workers that are absent or owe an answer."""
        return find_missing(self.state, self.dispatcher)

    @property
    def round(self) -> Round | None:
        """The open round, or the last one."""
        return self.state.round

    @property
    def round_open(self) -> bool:
        """Whether a round is open."""
        return self.state.round_open

    @property
    def current_round(self) -> int:
        """Number of the open round, or of the last one; 0 before the first."""
        return self.state.current_round

    @property
    def size(self) -> dict[str, Any]:
        """The numbers of rounds, workers and required updates, and the sites, under the names that
        events use.
        """
        return {
            "rounds": self.spec.rounds,
            "workers": self.spec.workers.replicas,
            "required": required(self.spec.quorum, self.spec.workers.trainers),
            "sites": self.spec.workers.site_names or None,
        }

    def serves(self, version: int) -> bool:
        """Return whether workers may download this global model, if it still exists."""
        return self.version is not None and version <= self.version

    # -- inputs in, effects out --------------------------------------------------------------------

    def start(self, now: float) -> list[msg.Effect]:
        """Return the first effects.

        After a restart, continue without waiting for the workers if possible.
        """
        if self.end is not None:  # see `restore_end`
            return [self.end, msg.Shutdown()]
        dispatcher = self.dispatcher
        if self._is_trained:
            self._begin_final(TaskKind.EVALUATE, now)
        elif self.state.is_request_outdated:
            pass  # `_begin_next` replaces it
        elif self.version is not None and not dispatcher.protocol.resume(now):
            self._open_round(now)
        return dispatcher.run(self._advance, now)

    def handle(self, event: msg.Input, now: float) -> list[msg.Effect]:
        """Handle an input and return its effects."""
        if isinstance(event, msg.ChangeSpec):
            self._change_spec(event.spec, now)
        elif isinstance(event, msg.EndJob):
            self._told_to_end = True
            if not self._has_succeeded:
                self.state.stop(event.reason, event.message)
        else:
            self.dispatcher.handle(event, now)
        if self.stage is Stage.BETWEEN and self._is_trained:
            self._begin_final(TaskKind.EVALUATE, now)
            # Ignore a failure that arose while the last round was being written.
            if self._has_succeeded:
                self.state.pending_end = None
        return self.dispatcher.run(self._advance, now)

    def next_deadline(self) -> float | None:
        """Return when the next `Tick` is needed; None if only inputs can change anything."""
        return self.dispatcher.next_deadline(self.active_deadline, self._loss_deadline)

    # -- the sequence of stages --------------------------------------------------------------------

    @property
    def _is_trained(self) -> bool:
        """Whether the current global model is the final one."""
        return self.state.early_success is not None or (
            self.version is not None and self.version >= self.spec.rounds
        )

    @property
    def _has_succeeded(self) -> bool:
        """Whether the job has its result, so that a request to end it only cuts the remaining
        stages short.
        """
        return self.stage in FINAL_STAGES

    def _advance(self, now: float) -> None:
        """Make at most one transition."""
        if self.stage is Stage.BETWEEN and self._is_trained:
            self._begin_final(TaskKind.EVALUATE, now)
        elif self.stage in FINAL_STAGES:
            # Training has succeeded, so the job's limits can shorten these stages but not fail it.
            if self.dispatcher.final.advance(
                now, hurry=self._told_to_end or self._is_out_of_time(now)
            ):
                self._end_final(now)
        else:
            self.state.update_quorum(now)
            if (ending := self._check_limits(now)) is not None:
                self.state.stop(*self._name_missing(ending))
            elif self.stage is Stage.BETWEEN:
                self._begin_next(now)
            else:
                self.dispatcher.advance(now)

    def _begin_next(self, now: float) -> None:
        state = self.state
        if self.version is None:
            from_file = bool(self.spec.task.initial_weights)
            self.dispatcher.initialization.begin(
                now, layout_only=from_file, optional=from_file or not state.needs_initial_weights
            )
        elif state.is_request_outdated:
            state.is_request_outdated = False
            state.enter(Stage.CLOSING)
            state.emit(msg.RenewRequest(self._checkpoint(self.version)))
        elif self.members.live_count >= self.required:
            self._open_round(now)
        elif state.armed_at is None:  # the round cannot open yet, but its deadline starts to run
            state.armed_at = now
        elif state.is_overdue(now):
            state.miss_deadline(self.version + 1, 0, now)

    def _open_round(self, now: float) -> None:
        version, every = self.version or 0, self.spec.evaluation.every_rounds
        self.dispatcher.training.open(
            now, evaluate=self.state.is_model and every > 0 and version % every == 0
        )

    def _begin_final(self, kind: TaskKind, now: float) -> None:
        """Begin a final stage with every worker that has ever registered, since absent ones may
        still return after a restart.
        """
        indexes = [index for index in self.members.attempts if index < self.spec.workers.replicas]
        is_closed = (
            self.state.metrics_version == self.version and self.dispatcher.protocol.evaluates_once
        )
        self.dispatcher.final.begin(
            kind,
            () if kind is TaskKind.EVALUATE and (is_closed or not self.state.is_model) else indexes,
            now,
        )

    @property
    def _is_evaluated(self) -> bool:
        """Whether the final evaluation of the current global model has been recorded."""
        latest = self.state.evaluation
        return latest is not None and bool(latest.final) and latest.version == self.version

    def _end_final(self, now: float) -> None:
        state = self.state
        if self.stage is Stage.FINISHING:
            away = self.dispatcher.final.away
            state.undelivered = tuple(
                site.name for site in self.spec.workers.sites if not away.isdisjoint(site.slots)
            )
            failure = next(
                filter(None, (feature.check_end() for feature in self.dispatcher.features)), None
            )
            state.stop(*(failure or state.early_success or EndRequest(EndReason.COMPLETED, "")))
            return
        # Keep an evaluation from before a restart: fewer workers may have answered this time.
        if not self._is_evaluated:
            self._record_final_evaluation()
        self._begin_final(TaskKind.FINISH, now)

    def _record_final_evaluation(self) -> None:
        state, final, version = self.state, self.dispatcher.final, self.current_round
        for index, one in sorted(final.evaluations.items()):
            if not one.clients:
                site = self.spec.workers.display_name(index, self.members.names.get(index))
                event = SiteEvaluated(
                    version=version,
                    model="federated",
                    site=site,
                    samples=one.samples,
                    metrics=one.metrics,
                )
                label = (
                    {"evaluator": True}
                    if state.is_evaluator(index)
                    else {"noisy": state.has_noisy_metrics or None}
                )
                intervals = one.find_intervals(one.metrics, noisy=bool(label.get("noisy")))
                state.record(event.model_copy(update={**label, "intervals": intervals or None}))
        tests = {
            index: one for index, one in final.evaluations.items() if state.is_evaluator(index)
        }
        own = {
            index: one
            for index, one in (final.evaluations | final.combined).items()
            if index not in tests
        }
        if own or tests or (state.server_metrics and state.metrics_version != version):
            state.record(summarize_evaluation(state, self.dispatcher.features, version, own, tests))

    # -- limits of the job -------------------------------------------------------------------------

    @property
    def startup_deadline(self) -> float | None:
        """When the job fails if it has not started; None without a limit."""
        return self.dispatcher.startup.deadline

    @property
    def active_deadline(self) -> float | None:
        """When the job fails because it has run for too long; None without a limit."""
        limit = self.spec.active_deadline_seconds
        return None if limit is None else self._active_since + limit

    @property
    def round_deadline(self) -> float | None:
        """Deadline of the open round, or of another stage that waits for workers; None if there is
        none.
        """
        return self.state.deadline

    @property
    def _loss_deadline(self) -> float | None:
        """When the job fails for lack of a quorum; None if it has one, waits forever, or has
        finished training.

        After a restart, workers always get time to register again first.
        """
        at = (
            None
            if self.stage in FINAL_STAGES
            else self.quorum.lost_at(self.spec.quorum.loss_grace_period_seconds)
        )
        return None if at is None else max(at, self.state.rejoin_until)

    def _is_out_of_time(self, now: float) -> bool:
        return self.active_deadline is not None and now >= self.active_deadline

    def _name_missing(self, ending: EndRequest) -> EndRequest:
        """Add the missing workers to the message of a timeout, if the job has sites: the organizer
        cannot read their logs.
        """
        missing = (
            self.missing if self.spec.workers.sites and ending.reason in _WAITED_TOO_LONG else []
        )
        return ending._replace(
            message=". ".join([ending.message, *(one.sentence for one in missing)])
        )

    def _check_limits(self, now: float) -> EndRequest | None:
        if self.state.pending_end is not None:
            return None
        if self._is_out_of_time(now):
            return EndRequest(
                EndReason.DEADLINE_EXCEEDED,
                (
                    f"the job has run for {self.spec.active_deadline_seconds} s "
                    "(activeDeadlineSeconds)"
                ),
            )
        ending = self.dispatcher.check_limits(now)
        if ending is not None or self._loss_deadline is None or now < self._loss_deadline:
            return ending
        shortage = "; ".join(
            filter(None, (feature.describe_shortage() for feature in self.dispatcher.features))
        )
        return EndRequest(
            EndReason.QUORUM_LOST,
            (
                f"quorum lost for {self.quorum.lost_seconds(now):.0f} s: "
                f"{count(self.members.live_count, 'worker')} live, {self.required} required, "
                f"{count(self.round.accepted if self.round and self.round_open else 0, 'update')} "
                f"in{shortage and f'; {shortage}'}"
            ),
        )

    # -- changes while the job runs, and restarts of the coordinator -------------------------------

    def _change_spec(self, spec: Spec, now: float) -> None:
        """Apply an edit of the spec.

        Fields that must not change while the job runs keep their old values.
        """
        old, before = self.spec, self.size
        kept = {name: getattr(old, name) for name in (*DEFINING_PARTS, "coordinator", "security")}
        kept["task"] = old.task.model_copy(update={"stall_seconds": spec.task.stall_seconds})
        spec = spec.model_copy(update={**kept, "rounds": max(spec.rounds, old.rounds)})
        # Evaluators have the highest indexes, so resizing would change the workers' roles.
        if old.workers.evaluators or spec.workers.evaluators:
            sizes = {"replicas": old.workers.replicas, "evaluators": old.workers.evaluators}
            spec = spec.model_copy(update={"workers": spec.workers.model_copy(update=sizes)})
        # The baselines are among the terms that the workers have accepted.
        evaluation = spec.evaluation.model_copy(update={"baselines": old.evaluation.baselines})
        spec = spec.model_copy(update={"evaluation": evaluation})
        for feature in self.dispatcher.features:
            spec = feature.pin(spec)
        self.state.spec = spec
        if self.size != before:
            self.state.record(SpecChanged(**self.size))
        self.dispatcher.sessions.apply_spec(old, now)
        if self.stage in FINAL_STAGES and not self._is_trained:  # rounds were added
            self.dispatcher.protocol.reset()
            self.state.enter(Stage.BETWEEN)

    def _checkpoint(self, version: int) -> dict[str, Any]:
        state, members = self.state, self.members
        saved = EngineState(
            version=version,
            attempts=members.attempts,
            names=members.names,
            displaced=members.displaced,
            paces=self.dispatcher.training.paces,
            metrics=state.metrics,
            metrics_version=state.metrics_version,
            counted=state.counted,
            retained=sorted(
                {version for feature in self.dispatcher.features for version in feature.retained()}
            ),
        ).to_json()
        return saved | {
            name: value
            for feature in self.dispatcher.features
            for name, value in feature.save().items()
        }

    def restore_end(self, end: msg.JobEnd) -> None:
        """Take over the end that an earlier coordinator has recorded, before `start`.

        The engine then only refuses workers.
        """
        self.state.enter(Stage.ENDED)
        self.state.end = end

    def restore(
        self,
        saved: EngineState,
        now: float,
        lost_seconds: float = 0.0,
        evaluations: Sequence[VersionEvaluated] = (),
    ) -> None:
        """Resume from a checkpoint, before `start`.

        ``lost_seconds`` is how long the previous coordinator had been without a quorum.
        ``evaluations`` are the evaluations of the checkpoint's model. They come from the event log,
        because they took place after the checkpoint was written.
        """
        state, saved = self.state, saved.model_copy(deep=True)
        state.model = GlobalModel(saved.version, saved.base, saved.size_bytes, saved.sha256)
        state.members = Members(
            self.spec.workers.replicas,
            saved.attempts,
            saved.names,
            saved.displaced,
            self.spec.workers.evaluators,
        )
        state.metrics, state.metrics_version, state.counted = (
            saved.metrics,
            saved.metrics_version,
            saved.counted,
        )
        self.dispatcher.training.paces = saved.paces
        self.dispatcher.sessions.lost_at = dict.fromkeys(saved.attempts, now)
        state.expect_rejoin(now)
        if lost_seconds > 0:
            state.quorum = QuorumMet(short=True, since=now, carried=lost_seconds)
        for feature in self.dispatcher.features:
            feature.restore(saved.model_extra or {})
        for event in evaluations:
            # Ignore the final evaluation of a run that is being extended, and evaluations of a
            # model that a new request may change.
            if (event.final or state.is_request_outdated) and not self._is_trained:
                continue
            note_evaluation(state, self.dispatcher.features, event)
