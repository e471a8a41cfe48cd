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
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.dispatcher import Dispatcher
from fedcore.engine.evaluation import note_evaluation, summarize_evaluation
from fedcore.engine.feature import RETAINED
from fedcore.engine.membership import Members
from fedcore.engine.missing_workers import find_missing
from fedcore.engine.quorum import QuorumState
from fedcore.engine.saved_state import EngineState
from fedcore.engine.state import FINAL_STAGES, EndRequest, GlobalModel, Stage
from fedcore.protocol.events import SiteEvaluated, SpecChanged
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.spec.immutability import DEFINING_PARTS
from fedcore.spec.quorum import required
from fedcore.spec.sections.task import CHANGEABLE_TASK_FIELDS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.round import Round
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.protocol.progress_response import Missing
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
        for feature in self.dispatcher.features:
            if isinstance(feature, kind):
                return feature
        return None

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
    def quorum(self) -> QuorumState:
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
        """The size of the job, under the names that events use."""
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
        if self._is_trained:
            self._begin_final(OrderKind.EVALUATE, now)
        # With a global model from before the restart, the next round can start at once. The
        # exception is a strategy's request made by older code, which `_begin_next` replaces first.
        elif self.version is not None and not self.state.is_request_outdated:
            has_resumed = self.dispatcher.protocol.resume(now)
            if not has_resumed:
                self._open_round(now)
        return self.dispatcher.run(self._advance, now)

    def handle(self, event: msg.Input, now: float) -> list[msg.Effect]:
        """Handle an input and return its effects."""
        if isinstance(event, msg.ChangeSpec):
            self._change_spec(event.spec, now)
        elif isinstance(event, msg.EndJob):
            self._told_to_end = True
            if not self._has_succeeded:
                self.state.stop(EndRequest(event.reason, event.message))
        else:
            self.dispatcher.handle(event, now)
        if self.stage is Stage.BETWEEN and self._is_trained:
            self._begin_final(OrderKind.EVALUATE, now)
            # Ignore a failure that arose while the last round was being written.
            if self._has_succeeded:
                self.state.pending_end = None
        return self.dispatcher.run(self._advance, now)

    def next_deadline(self) -> float | None:
        """Return when the next `Tick` is needed; None if only inputs can change anything."""
        return self.dispatcher.next_deadline([self.active_deadline, self._loss_deadline])

    # -- the sequence of stages --------------------------------------------------------------------

    @property
    def _is_trained(self) -> bool:
        """Whether the current global model is the final one."""
        if self.state.early_success is not None:
            return True
        return self.version is not None and self.version >= self.spec.rounds

    @property
    def _has_succeeded(self) -> bool:
        """Whether the job has its result, so that a request to end it only makes it hurry."""
        return self.stage in FINAL_STAGES

    def _advance(self, now: float) -> None:
        """Make at most one transition."""
        if self.stage is Stage.BETWEEN and self._is_trained:
            self._begin_final(OrderKind.EVALUATE, now)
            return

        # The final stages come after successful training, so the job's limits can shorten them but
        # cannot fail the job.
        if self.stage in FINAL_STAGES:
            hurry = self._told_to_end or self._is_out_of_time(now)
            is_over = self.dispatcher.final.advance(now, hurry=hurry)
            if is_over:
                self._end_final(now)
            return

        self.state.update_quorum(now)
        ending = self._check_limits(now)
        if ending is not None:
            self.state.stop(self._with_missing_workers(ending))
        elif self.stage is Stage.BETWEEN:
            self._begin_next(now)
        else:
            self.dispatcher.advance(now)

    def _begin_next(self, now: float) -> None:
        """Begin whatever produces the next global model, or wait until enough workers are live."""
        state = self.state
        # There is no global model yet. If the weights come from a file, a worker only has to
        # describe their tensors, and the job can also start without that description.
        if self.version is None:
            from_file = bool(self.spec.task.initial_weights)
            is_optional = from_file or not state.needs_initial_weights
            self.dispatcher.initialization.begin(now, layout_only=from_file, optional=is_optional)
        elif state.is_request_outdated:
            # The strategy's code has changed since it made the current request, so the strategy has
            # to make the request again.
            state.is_request_outdated = False
            state.enter(Stage.CLOSING)
            state.emit(msg.RenewRequest(self._checkpoint(self.version)))
        elif self.members.live_count >= self.required:
            self._open_round(now)
        elif state.timer_started_at is None:
            # Too few workers are live to open the round, but its time limit starts now.
            state.timer_started_at = now
        elif state.is_overdue(now):
            state.miss_deadline(self.version + 1, accepted=0, now=now)

    def _open_round(self, now: float) -> None:
        interval = self.spec.evaluation.every_rounds
        is_evaluation_due = interval > 0 and (self.version or 0) % interval == 0
        self.dispatcher.training.open(now, evaluate=self.state.is_model and is_evaluation_due)

    def _begin_final(self, kind: OrderKind, now: float) -> None:
        """Begin the stage in which the workers evaluate the final model, or finish with it."""
        # Ask every worker that has ever registered, since absent ones may still return.
        indexes = [index for index in self.members.attempts if index < self.spec.workers.replicas]
        if kind is OrderKind.EVALUATE and not self._can_evaluate:
            indexes = []
        self.dispatcher.final.begin(kind, indexes, now)

    @property
    def _can_evaluate(self) -> bool:
        """Whether workers can be asked to evaluate the current version."""
        # Workers refuse a second masked sum of a model's metrics, because two sums that differ by
        # one worker would reveal its values.
        if self.state.traits.sums_metrics and self.state.metrics_version == self.version:
            return False
        return self.state.is_model

    @property
    def _is_evaluated(self) -> bool:
        """Whether the final evaluation of the current global model has been recorded."""
        latest = self.state.evaluation
        return latest is not None and bool(latest.final) and latest.version == self.version

    def _end_final(self, now: float) -> None:
        """Go on from EVALUATING to FINISHING, or from there to the end of the job."""
        if self.stage is Stage.FINISHING:
            self._end_job()
            return
        # Keep an evaluation from before a restart: fewer workers may have answered this time.
        if not self._is_evaluated:
            self._record_final_evaluation()
        self._begin_final(OrderKind.FINISH, now)

    def _end_job(self) -> None:
        """End a job that has done all of its work. It succeeds unless a feature objects."""
        state = self.state
        owing = self.dispatcher.final.owing
        state.undelivered = tuple(
            site.name for site in self.spec.workers.sites if owing.intersection(site.slots)
        )
        for feature in self.dispatcher.features:
            failure = feature.check_end()
            if failure is not None:
                state.stop(failure)
                return
        state.stop(state.early_success or EndRequest(EndReason.COMPLETED, ""))

    def _record_final_evaluation(self) -> None:
        """Record the metrics of the final model: those of each worker, then the pooled ones."""
        state = self.state
        final = self.dispatcher.final
        version = self.current_round  # round N has produced version N
        for index, evaluation in sorted(final.evaluations.items()):
            # A process that simulates clients is not a site.
            is_simulated = bool(evaluation.clients)
            if not is_simulated:
                self._record_site_evaluation(index, evaluation)

        # The evaluators (workers that do not train) supply the test metrics, and the other workers
        # supply the validation metrics.
        tests = {}
        validations = {}
        for index, evaluation in final.evaluations.items():
            if state.is_evaluator(index):
                tests[index] = evaluation
            else:
                validations[index] = evaluation
        # Add the metrics that the round protocol has aggregated over several workers.
        validations |= final.combined

        has_new_server_metrics = bool(state.server_metrics) and state.metrics_version != version
        if validations or tests or has_new_server_metrics:
            features = self.dispatcher.features
            state.record(summarize_evaluation(state, features, version, validations, tests))
        elif state.metrics_version == version:
            return  # the round at which training stopped early has evaluated this model
        # A job that only evaluates names the missing workers in its message.
        if not self.spec.only_evaluates:
            final.record_failed_evaluations()

    def _record_site_evaluation(self, index: int, evaluation: ClientMetrics) -> None:
        """Record the metrics that one worker has reported for the final model."""
        state = self.state
        is_evaluator = state.is_evaluator(index)
        is_noisy = state.has_noisy_metrics and not is_evaluator
        state.record(
            SiteEvaluated(
                version=self.current_round,
                model="federated",
                site=state.display_name(index),
                samples=evaluation.samples,
                metrics=evaluation.metrics,
                evaluator=is_evaluator or None,
                noisy=is_noisy or None,
                intervals=evaluation.find_intervals(evaluation.metrics, noisy=is_noisy) or None,
            )
        )

    # -- limits of the job -------------------------------------------------------------------------

    @property
    def active_deadline(self) -> float | None:
        """When the job fails because it has run for too long; None without a limit."""
        limit = self.spec.active_deadline_seconds
        return None if limit is None else self._active_since + limit

    @property
    def _loss_deadline(self) -> float | None:
        """When the job fails for lack of a quorum; None if it is in no danger of that."""
        if self.stage in FINAL_STAGES or self.quorum.met:
            return None
        lost_at = self.quorum.lost_at(self.state.loss_grace_seconds)
        if lost_at is None:
            return None
        # After a restart, workers always get time to register again first.
        return max(lost_at, self.state.rejoin.until)

    def _is_out_of_time(self, now: float) -> bool:
        return self.active_deadline is not None and now >= self.active_deadline

    def _with_missing_workers(self, ending: EndRequest) -> EndRequest:
        """Add the missing workers to the message of a timeout.

        Only a job with sites needs this, because the organizer cannot read their logs.
        """
        if not self.spec.workers.sites or ending.reason not in _WAITED_TOO_LONG:
            return ending
        sentences = [ending.message] + [group.sentence for group in self.missing]
        return EndRequest(ending.reason, ". ".join(sentences))

    def _check_limits(self, now: float) -> EndRequest | None:
        """Return an end request if the job has run out of time or of workers, else None."""
        if self.state.pending_end is not None:
            return None
        if self._is_out_of_time(now):
            limit = self.spec.active_deadline_seconds
            message = f"the job has run for {limit} s (activeDeadlineSeconds)"
            return EndRequest(EndReason.DEADLINE_EXCEEDED, message)
        ending = self.dispatcher.check_limits(now)
        if ending is not None:
            return ending
        if self._loss_deadline is not None and now >= self._loss_deadline:
            return EndRequest(EndReason.QUORUM_LOST, self._describe_quorum_loss(now))
        return None

    def _describe_quorum_loss(self, now: float) -> str:
        open_round = self.state.open_round
        accepted = 0 if open_round is None else open_round.accepted
        message = (
            f"quorum lost for {self.quorum.lost_seconds(now):.0f} s: "
            f"{count(self.members.live_count, 'worker')} live, {self.required} required, "
            f"{count(accepted, 'update')} in"
        )
        for feature in self.dispatcher.features:
            shortage = feature.describe_shortage()
            if shortage:
                message += f"; {shortage}"
        return message

    # -- changes while the job runs, and restarts of the coordinator -------------------------------

    def _change_spec(self, edited: Spec, now: float) -> None:
        """Apply an edit of the spec, except to the fields that must not change while a job runs."""
        old_spec = self.spec
        old_size = self.size
        spec = _pin_fixed_fields(old_spec, edited)
        for feature in self.dispatcher.features:
            spec = feature.pin(spec)
        self.state.spec = spec

        # A limit on waiting that was off, as it is behind scheduling gates, counts from now.
        if spec.startup_deadline_seconds and not old_spec.startup_deadline_seconds:
            self.dispatcher.startup.restart_clock(now)
        if spec.quorum.least_loss_grace_seconds and not old_spec.quorum.least_loss_grace_seconds:
            self.state.quorum = self.quorum.with_clock_restarted(now)

        if self.size != old_size:
            self.state.record(SpecChanged(**self.size))
        self.dispatcher.sessions.apply_spec(old_spec, now)
        # If rounds were added after the last one, go back to training.
        if self.stage in FINAL_STAGES and not self._is_trained:
            self.state.exchange = None
            self.state.enter(Stage.BETWEEN)

    def _checkpoint(self, version: int) -> dict[str, Any]:
        """Return the state of the engine and its features to store with a version, as JSON."""
        feature_entries: dict[str, Any] = {}
        retained: set[int] = set()
        for feature in self.dispatcher.features:
            entries = feature.save()
            # Several features may name versions to retain, so these lists are merged into one.
            retained.update(entries.pop(RETAINED, ()))
            feature_entries |= entries

        saved = EngineState(
            version=version,
            run_format=self.state.run_format,
            attempts=self.members.attempts,
            names=self.members.names,
            displaced=self.members.displaced,
            kinds={index: sorted(kinds) for index, kinds in self.dispatcher.sessions.kinds.items()},
            metrics=self.state.metrics,
            metrics_version=self.state.metrics_version,
            counted=self.state.counted,
            patience=self.state.patience.save(),
            retained=sorted(retained),
        )
        return saved.to_json() | feature_entries

    def save_reported(self) -> dict[str, Any]:
        """Return the features' entries to store with a masked sum; see `Feature.save_reported`."""
        entries: dict[str, Any] = {}
        for feature in self.dispatcher.features:
            entries |= feature.save_reported()
        return entries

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
        state = self.state
        saved = saved.model_copy(deep=True)  # the engine goes on to change its dicts
        state.model = GlobalModel(saved.version, saved.base, saved.size_bytes, saved.sha256)
        state.run_format = saved.run_format
        state.metrics = saved.metrics
        state.metrics_version = saved.metrics_version
        state.counted = saved.counted

        # No session survives a restart, so all workers count as just lost.
        state.members = Members(
            replicas=self.spec.workers.replicas,
            evaluators=self.spec.workers.evaluators,
            attempts=saved.attempts,
            names=saved.names,
            displaced=saved.displaced,
        )
        self.dispatcher.sessions.kinds = {
            index: frozenset(kinds) for index, kinds in saved.kinds.items()
        }
        state.patience.restore(saved.patience, saved.attempts, now)
        state.expect_rejoin(now)
        if lost_seconds > 0:
            # The quorum stays lost for want of workers, and the time without it keeps adding up.
            state.quorum = QuorumState(short=True, since=now, carried=lost_seconds)

        for feature in self.dispatcher.features:
            feature.restore(saved.model_extra or {})
        for event in evaluations:
            # If training goes on, skip a final evaluation, because rounds have been added since.
            # Also skip the evaluations of a model that the strategy's renewed request may change.
            if (event.final or state.is_request_outdated) and not self._is_trained:
                continue
            note_evaluation(state, self.dispatcher.features, event)


def _pin_fixed_fields(old: Spec, edited: Spec) -> Spec:
    """Return an edited spec with the old values of the fields that no running job may change."""
    pinned = {name: getattr(old, name) for name in (*DEFINING_PARTS, "coordinator", "security")}
    task_changes = {name: getattr(edited.task, name) for name in CHANGEABLE_TASK_FIELDS}
    pinned["task"] = old.task.model_copy(update=task_changes)
    # Rounds can be added, but not taken away.
    pinned["rounds"] = max(edited.rounds, old.rounds)
    spec = edited.model_copy(update=pinned)

    # Evaluators have the highest indexes, so resizing would change the workers' roles.
    workers = spec.workers
    if old.workers.evaluators or workers.evaluators:
        sizes = {"replicas": old.workers.replicas, "evaluators": old.workers.evaluators}
        workers = workers.model_copy(update=sizes)
    # The baselines are among the terms that the workers have accepted.
    evaluation = spec.evaluation.model_copy(update={"baselines": old.evaluation.baselines})
    return spec.model_copy(update={"workers": workers, "evaluation": evaluation})
