"""The masked exchange: it takes a `SecureSum` through its steps on behalf of the engine.

`SecureSum` knows what each member has to send. This module adds what belongs to the job: deadlines,
events, storing the sum, and handing the unmasked metrics to the round.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.absentees import patience_for_round
from fedcore.engine.exchange import Conclusion, WorkerExchange
from fedcore.engine.report_kinds import ExchangeStep, UploadedUpdate
from fedcore.engine.round import Round  # noqa: TC001 - pydantic reads the annotations
from fedcore.engine.state import EndRequest, Stage
from fedcore.metrics.pooling import LOSS, ClientMetrics
from fedcore.privacy.secure_aggregation.metrics import (
    FAILURE,
    METRIC,
    TRAIN_LOSS,
    TRAIN_METRIC,
    metric_name,
)
from fedcore.privacy.secure_aggregation.secure_sum import FailedMetric, SecureSum, SumProgress
from fedcore.protocol.cohort import SUM_FORMAT
from fedcore.protocol.events import RolledBack, UpdateReceived
from fedcore.protocol.messages import Order, OrderKind, SumStep
from fedcore.protocol.reasons import EndReason, Outcome, Result

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import SumAnswer

_AWAITED = {
    SumStep.SHARE: "its encrypted shares",
    SumStep.UPLOAD: "its masked update",
    SumStep.AGREE: "its signature of the list of members",
    SumStep.OPEN: "its shares for unmasking the sum",
}


class HeldSum(BaseModel):
    """A round whose masked sum is on disk.

    Members unmask only one sum per round, so a restarted coordinator has to continue with it.
    """

    format: int = SUM_FORMAT
    round: Round
    sum: SecureSum
    outcome: Outcome
    updates: list[UpdateReceived]
    """Events of the updates in the sum, for the log of the coordinator that unmasks it."""
    weights: dict[int, int]
    """The weight of each update in the sum, by index."""
    rollbacks: int = 0
    code: str | None = None
    """The code that has computed the updates. It is added when the sum is stored."""
    reported: dict[str, Any] = {}
    """The result of `Engine.save_reported`, which is added then too."""


class _MaskedUpload(NamedTuple):
    worker: Worker
    submission: msg.SubmitUpdate
    arrived: float


class MaskedExchange(WorkerExchange):
    """Collects one masked sum: the updates of a round, or the metrics of the final model.

    Parameters
    ----------
    state : SharedState
    masked : SecureSum
    offers : mapping of int to SumAnswer
        The key offers by index, including those of workers that are not members.
    outcome : Outcome
        How the round ends if all members deliver.
    rollbacks : int
        How often the run has gone back, see `Order.rollbacks`.
    """

    def __init__(
        self,
        state: SharedState,
        masked: SecureSum,
        offers: Mapping[int, SumAnswer],
        outcome: Outcome,
        rollbacks: int,
    ) -> None:
        self._state = state
        self.sum = masked
        self._offers = offers
        self._outcome = outcome
        self._rollbacks = rollbacks
        self._uploads: dict[int, _MaskedUpload] = {}
        """Masked updates by index. They are recorded once they are known to count."""

    # -- orders and answers ------------------------------------------------------------------------

    @property
    def members(self) -> Collection[int]:
        """Members of the sum."""
        if self._state.round_open:
            return self.sum.members
        # A sum of metrics ends with its first step, so a member leaves it by answering.
        return self.sum.members - {*self.sum.encrypted_shares, *self.sum.unable}

    @property
    def has_updates(self) -> bool:
        """Whether a masked update has arrived."""
        return bool(self.sum.uploaded)

    def order_for(self, index: int) -> Order | None:
        """Return a member's order for the current step."""
        state = self._state
        order = self.sum.order(index)
        if order is None or state.model is None:
            return None
        return Order(
            kind=OrderKind.SUM, round=state.current_round, base=state.model.to_wire(), sum=order
        )

    def describe_waiting(self) -> dict[int, str]:
        """Name the current step for each member that has yet to answer it."""
        if self.sum.is_being_stored or self._state.stage not in {Stage.SUMMING, Stage.EVALUATING}:
            return {}
        awaited = self.sum.missing.intersection(self.members)
        reason = f"secure aggregation is waiting for {_AWAITED[self.sum.step]}"
        return dict.fromkeys(awaited, reason)

    def accept(self, worker: Worker, submission: msg.SubmitUpdate, arrived: float) -> None:
        """Take a member's answer to the current step, which may be its masked update."""
        kind = submission.kind
        if isinstance(kind, ExchangeStep):
            has_next_step_begun = self.sum.take(worker.index, kind.answer)
            if has_next_step_begun:
                self._state.changed = True
            return
        assert isinstance(kind, UploadedUpdate)
        assert kind.masking is not None
        self.sum.add_upload(worker.index, kind.masking.exponents)
        self._uploads[worker.index] = _MaskedUpload(worker, submission, arrived)
        weight = self._state.spec.weighting.weight(submission.content)
        self._state.emit(msg.Merge(kind.upload, worker.name, weight, worker.index))

    def reject_upload(self, index: int) -> bool:
        """Stop waiting for the masked update of a member, and return whether it was awaited."""
        return self.sum.reject_upload(index)

    # -- the sum of a round ------------------------------------------------------------------------

    def advance(self, current: Round, now: float) -> Conclusion | None:
        """Store the sum when its updates are complete, and return it when it can be unmasked."""
        if self.sum.is_being_stored:
            return None
        match self._find_progress(current, now):
            case SumProgress.NEEDS_NEW_KEYS:
                self._reopen_for_new_keys(current, now)
            case SumProgress.IS_COMPLETE:
                self._save(current)
                # If the uploads have used up the time, the members need more to unmask the sum.
                if self._state.is_overdue(now):
                    # This restarts the round's deadline.
                    self._state.timer_started_at = now
            case SumProgress.CANNOT_BE_UNMASKED:
                self._fail(current)
            case SumProgress.CAN_BE_UNMASKED:
                return Conclusion(self._outcome, self.sum)
        return None

    def _find_progress(self, current: Round, now: float) -> SumProgress:
        """Apply the grace period and the deadline, and return what to do next."""
        state = self._state
        masked = self.sum

        # The grace period starts once a quorum has uploaded, but only if the job sets graceSeconds.
        # Otherwise, live members have until the deadline to upload.
        grace_seconds = state.spec.quorum.grace_seconds
        is_uploading = masked.step is SumStep.UPLOAD
        has_quorum = is_uploading and masked.are_enough(set(masked.uploaded), state.required)
        if has_quorum and grace_seconds is not None and current.grace_ends_at is None:
            current.grace_ends_at = now + grace_seconds

        is_overdue = state.is_overdue(now)
        is_grace_over = current.grace_ends_at is not None and now >= current.grace_ends_at
        in_time = not is_overdue and not is_grace_over
        expected = state.members.live_indexes()
        # Do not add up the others without a member that was lost, and may still return in time.
        if is_uploading and in_time:
            returning = patience_for_round(state, now).keys()
            has_restarted_member = not returning.isdisjoint(masked.unable)
            if has_restarted_member:
                return SumProgress.NEEDS_NEW_KEYS
            expected |= returning
        progress = masked.progress(expected, state.required, in_time=in_time)
        if progress is not SumProgress.WAITS or not is_overdue:
            return progress

        state.miss_deadline(current.number, len(masked.uploaded), now)
        # Members may have signed a stored sum, and sign no other in this round, so keep waiting.
        is_sum_stored = bool(masked.counted)  # `_save` fixes this list
        if is_sum_stored:
            return SumProgress.WAITS

        # No sum is stored yet, so give up on the members that have not answered, and start over.
        masked.unable += masked.missing
        return SumProgress.NEEDS_NEW_KEYS

    def _reopen_for_new_keys(self, current: Round, now: float) -> None:
        """Abandon the sum, and reopen the round for new keys.

        Workers that have already trained send them at once.
        """
        state = self._state
        _store_metrics_in_round(current, self.sum)
        current.begin_again()
        # Count the failure against those that caused it, or one member could repeat this forever.
        lost = self.sum.missing - state.members.live_indexes()
        for index in self.sum.culprits | lost:
            current.participants[index].reject()
        state.exchange = None
        state.emit(msg.ForgetUpdates())
        state.enter(Stage.OPEN, now)

    def _save(self, current: Round) -> None:
        """Freeze the list of included updates, record their events, and have the sum stored."""
        masked = self.sum
        masked.freeze()
        _store_metrics_in_round(current, masked)
        masked.statistics.clear()  # they are large, and the round now has their unmasked sums
        # So far, the round has counted the workers that offered keys. If some of them have not
        # uploaded, it ends with only a quorum.
        if len(masked.counted) < len(current.counted):
            self._outcome = Outcome.QUORUM
        current.counted = list(masked.counted)
        current.grace_ends_at = None

        updates = []
        weights = {}
        for index in masked.counted:
            worker, submission, arrived = self._uploads[index]
            event = self._state.record_submission(worker, submission, Result.ACCEPTED, arrived)
            assert event is not None
            updates.append(event)
            weights[index] = self._state.spec.weighting.weight(submission.content)
        held = HeldSum(
            round=current,
            sum=masked,
            outcome=self._outcome,
            updates=updates,
            weights=weights,
            rollbacks=self._rollbacks,
        )
        self._state.emit(msg.PersistSum(held.model_dump(mode="json")))

    def on_durable(self) -> None:
        """Ask the members to agree on the sum, now that a restart cannot lose it."""
        if self._state.stage is Stage.SUMMING:
            self.sum.held = True
            self._state.changed = True

    def _fail(self, current: Round) -> None:
        """End the job, because too few members can help to unmask the round's only sum."""
        state = self._state
        problem = (
            f"the masked sum of round {current.number} cannot be unmasked: "
            f"{len(self.sum.unable)} of {len(self.sum.members)} workers have lost their keys "
            "(--state-dir keeps them)"
        )
        # If the run is continued, the round is repeated.
        if state.pending_end is None:
            state.record(RolledBack(version=state.version, problem=problem))
        state.stop(EndRequest(EndReason.QUORUM_UNREACHABLE, problem))

    # -- the metrics of the final model ------------------------------------------------------------

    def evaluations(self) -> dict[int, ClientMetrics]:
        """Return the unmasked metrics, and the failed ones."""
        # A failure is not masked, so it counts even if its worker is in no sum.
        prefix = FAILURE + METRIC
        failures = []
        for index, offer in self._offers.items():
            for name, samples in offer.metric_weights.items():
                if name.startswith(prefix):
                    failures.append(FailedMetric(index, samples, name.removeprefix(prefix)))
        return _as_evaluations(self.sum, failures)


def _store_metrics_in_round(current: Round, masked: SecureSum) -> None:
    """Store the unmasked metrics of training and evaluation in the round."""
    _take_training_metrics(current, masked)
    if not current.evaluate_base:
        return
    evaluations = _as_evaluations(masked, masked.failures(METRIC))
    # The first holder carries a group's statistic, so members of an earlier attempt must not remain
    # beside the new ones.
    for part in masked.parts:
        group_indexes = part.group.organisations.keys()
        if evaluations.keys() & group_indexes:
            for index in group_indexes:
                current.evaluations.pop(index, None)
    current.evaluations |= evaluations


def _take_training_metrics(current: Round, masked: SecureSum) -> None:
    """Give every member its group's means as its training metrics."""
    for index, metrics in masked.unmask_metrics().items():
        means = {
            name.removeprefix(TRAIN_METRIC): metric.mean
            for name, metric in metrics.items()
            if name.startswith(TRAIN_METRIC)
        }
        if TRAIN_LOSS in metrics:
            means[LOSS] = metrics[TRAIN_LOSS].mean
        current.results[index] = ClientMetrics(current.results[index].samples, means)
    for failure in masked.failures(TRAIN_METRIC):
        current.results[failure.worker] = _with_failure(current.results[failure.worker], failure)


def _as_evaluations(
    masked: SecureSum, failures: Iterable[FailedMetric]
) -> dict[int, ClientMetrics]:
    """Return the validation metrics of a masked sum by member, so that they are pooled as usual."""
    evaluations: dict[int, ClientMetrics] = {}

    # 1. Every member gets its group's means.
    for index, metrics in masked.unmask_metrics().items():
        for name, metric in metrics.items():
            if name.startswith(METRIC):
                evaluation = evaluations.setdefault(index, ClientMetrics(metric.samples, {}))
                evaluation.metrics[name.removeprefix(METRIC)] = metric.mean

    # 2. A group's statistic goes to its first holder only, so that it is counted once. The other
    #    holders get an empty one.
    for summed_name, holders, statistic in masked.unmask_statistics():
        name = metric_name(summed_name)
        value = statistic.value()
        for position, (index, samples) in enumerate(holders.items()):
            evaluation = evaluations.get(index, ClientMetrics(samples, {}))
            if value is not None:
                evaluation.metrics[name] = value
            statistics = dict(evaluation.statistics or {})
            empty_text = f"{statistic.shape}/"  # the kind and the classes, without any entries
            statistics[name] = statistic.to_text() if position == 0 else empty_text
            evaluations[index] = evaluation._replace(statistics=statistics)

    # 3. A failure stays with its worker.
    for failure in failures:
        evaluation = evaluations.get(failure.worker, ClientMetrics(failure.samples, {}))
        evaluations[failure.worker] = _with_failure(evaluation, failure)
    return evaluations


def _with_failure(metrics: ClientMetrics, failure: FailedMetric) -> ClientMetrics:
    return metrics._replace(failed=(*metrics.failed, failure.name))
