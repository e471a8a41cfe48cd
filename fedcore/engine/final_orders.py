"""The stages EVALUATING and FINISHING: workers evaluate the final model, then save or use it."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from fedcore.engine.absentees import awaited_outside_training
from fedcore.engine.evaluation import evaluation_of
from fedcore.engine.feature import features_for
from fedcore.engine.quorum import QuorumState
from fedcore.engine.report_kinds import DeclinedOrder, DeferredResult
from fedcore.engine.slots import suspended_slots
from fedcore.engine.state import FINAL_STAGES, Stage
from fedcore.metrics.pooling import find_problem
from fedcore.protocol.events import EvaluationFailed, FinishFailed
from fedcore.protocol.messages import Order, OrderKind, SubmitReply, WorkOrder
from fedcore.protocol.reasons import Rejection, Result

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.inputs_and_effects import SubmitUpdate
    from fedcore.engine.membership import Worker
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.sessions import Sessions
    from fedcore.engine.state import SharedState
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.messages import SumAnswer

_MAX_EXCHANGES = 3
"""How often the deferred metrics are summed at most, if members keep being restarted."""

NO_LONGER_NEEDED = SubmitReply(result=str(Result.STALE), reason="this answer is no longer needed")
INVALID_METRICS = SubmitReply(result=str(Result.REJECTED), reason=str(Rejection.METRICS))


class _DeferredMetrics(NamedTuple):
    """What a worker has sent instead of its metrics, and the process that holds them."""

    offer: SumAnswer
    instance: str


class FinalOrders:
    """Gives all workers the same order, and waits for their answers without a quorum."""

    def __init__(
        self,
        state: SharedState,
        sessions: Sessions,
        protocol: RoundProtocol,
        features: Sequence[Feature],
    ) -> None:
        """Start without an order; `begin` resets the answers for each of the two stages."""
        self._state = state
        self._sessions = sessions
        self._protocol = protocol
        self._features = features
        self._kind = OrderKind.EVALUATE
        self._unanswered: set[int] = set()
        self._order_sent_to: set[int] = set()
        self._deferred: dict[int, _DeferredMetrics] = {}
        """The workers that keep their metrics back for the exchange, by index."""
        self._dropouts: set[int] = set()
        """The members of the exchange that were lost before they had answered it."""
        self._exchanges = 0
        self.evaluations: dict[int, ClientMetrics] = {}
        """Metrics that workers have reported in the clear, by index."""
        self.combined: dict[int, ClientMetrics] = {}
        """Metrics from the round protocol's exchange, by index. They are aggregates, and say
        nothing about a single worker."""
        self._failures: dict[int, str] = {}
        """Why a worker has not carried out the order, by index."""

    def begin(self, kind: OrderKind, indexes: Iterable[int], now: float) -> None:
        """Order these workers to evaluate the current global model, or to finish with it."""
        state = self._state
        state.round = None
        state.exchange = None
        stage = Stage.EVALUATING if kind is OrderKind.EVALUATE else Stage.FINISHING
        state.enter(stage, now)
        state.set_quorum(QuorumState(), now)  # these stages need no quorum, so it counts as met

        self._kind = kind
        self._unanswered = set(indexes)
        self._order_sent_to = set()
        self._deferred = {}
        self._dropouts = set()
        self._exchanges = 0
        self.evaluations = {}
        self.combined = {}
        self._failures = {}
        for index in state.members.live_indexes():
            state.patience.renew(index)
        for feature in self._features:
            feature.on_final(kind)

    @property
    def _pending_workers(self) -> Collection[int]:
        """The workers that have yet to answer the order or, once it has begun, the exchange."""
        exchange = self._state.exchange
        return self._unanswered if exchange is None else exchange.members

    @property
    def _awaited_workers(self) -> list[int]:
        """The pending workers, except those removed by scaling down or by suspending their site."""
        state = self._state
        removed = {
            index for index in suspended_slots(state.spec) if state.members.live_at(index) is None
        }
        replicas = state.spec.workers.replicas
        return [
            index for index in self._pending_workers if index < replicas and index not in removed
        ]

    @property
    def owing(self) -> set[int]:
        """The workers that still owe an answer, except those known not to support the order."""
        owing = set()
        for index in self._awaited_workers:
            worker = self._state.members.at(index)
            if worker is None or worker.preparing or self._kind in worker.kinds:
                owing.add(index)
        return owing

    def send_order(self, worker: Worker, now: float) -> Order | None:
        """Return the order for a worker that asks for one, or None if it has nothing to do."""
        state = self._state
        if worker.index not in self._pending_workers or worker.index in self._dropouts:
            return None
        # With secure aggregation, the workers have evaluated, and are now summing their metrics.
        if state.exchange is not None:
            return state.exchange.order_for(worker.index)
        if self._kind not in worker.kinds or state.model is None:
            return None
        self._order_sent_to.add(worker.index)
        # Without an entry, the worker is to assume that all its updates were included.
        last_counted_round = state.counted.get(worker.index, state.model.version)
        return Order(
            kind=self._kind,
            round=state.model.version,
            base=state.model.to_wire(),
            work=WorkOrder(epochs=0, deadline_seconds=state.remaining_seconds(now)),
            evaluate=self._kind is OrderKind.EVALUATE,
            counted=last_counted_round,
        )

    def is_for(self, version: int, base: str | None = None) -> bool:
        """Return whether a final stage is running for this version and, if given, this checksum."""
        model = self._state.model
        if self._state.stage not in FINAL_STAGES or model is None:
            return False
        return version == model.version and base in {None, model.base}

    def expects(self, worker: Worker) -> bool:
        """Return whether an answer from this worker belongs to the current stage."""
        # A worker that has not been ordered to finish yet may still be answering the evaluation.
        if self._kind is OrderKind.FINISH and worker.index not in self._order_sent_to:
            return False
        return worker.index in self._pending_workers

    def is_waiting_for(self, worker: Worker) -> bool:
        """Return whether a live worker has yet to carry out the order of this stage."""
        if self._state.exchange is not None:
            return False
        return worker.index in self._unanswered and self._kind in worker.kinds

    def accept(self, worker: Worker, submission: SubmitUpdate) -> SubmitReply:
        """Accept a worker's answer to a final order, and return the reply."""
        state = self._state
        content = submission.content
        # An answer is accepted only for the current model, and only until the exchange that sums
        # the deferred metrics has begun.
        is_for_current_model = self.is_for(state.current_round, content.base)
        has_exchange_begun = state.exchange is not None
        if not is_for_current_model or has_exchange_begun or not self.expects(worker):
            return NO_LONGER_NEEDED

        # There is no second attempt, not even after an invalid report.
        self._unanswered.discard(worker.index)
        if self._kind is OrderKind.FINISH:
            for feature in features_for(self._features, state, worker.index):
                feature.on_accept(worker, OrderKind.FINISH, content)

        if isinstance(submission.kind, DeclinedOrder):
            self._failures[worker.index] = submission.kind.decline.text
            return SubmitReply(result=str(Result.ACCEPTED), reason="declined")
        if find_problem(content):
            if self._kind is OrderKind.EVALUATE:
                self._failures[worker.index] = "invalid metrics"
            return INVALID_METRICS
        if self._kind is OrderKind.EVALUATE:
            self._take_evaluation(worker, submission)
        return SubmitReply(result=str(Result.ACCEPTED))

    def _take_evaluation(self, worker: Worker, submission: SubmitUpdate) -> None:
        # An evaluator is never a member of an exchange.
        if isinstance(submission.kind, DeferredResult) and worker.trains:
            self._deferred[worker.index] = _DeferredMetrics(submission.kind.offer, worker.instance)
            return
        evaluation = evaluation_of(self._state.spec, worker, submission.content)
        if evaluation is not None:
            self.evaluations[worker.index] = evaluation

    def _awaited_until(self, index: int) -> float:
        """Return until when to wait for a worker: ``inf`` for the deadline, ``-inf`` not at all."""
        state = self._state
        live_worker = state.members.live_at(index)
        if live_worker is not None:
            has_order = self._kind in live_worker.kinds and index not in self._dropouts
            return math.inf if has_order else -math.inf
        if self._kind is OrderKind.EVALUATE and index in state.validation_slots:
            return math.inf
        patience_ends_at = awaited_outside_training(state, index)
        if self._may_answer(index):
            return patience_ends_at
        # A restarted coordinator knows only what its checkpoint says, so all may register first.
        return min(state.rejoin.until, patience_ends_at)

    def _may_answer(self, index: int) -> bool:
        """Return whether a worker could carry out the order, as far as is known of it."""
        if self._kind in self._sessions.kinds.get(index, ()):
            return True
        if self._kind is OrderKind.FINISH:
            return self._sessions.can_finish
        return self._state.is_evaluator(index)

    def return_deadlines(self) -> list[float]:
        """Return the times at which the stage stops waiting for each absent worker."""
        if self._state.stage not in FINAL_STAGES:
            return []
        deadlines = map(self._awaited_until, self._awaited_workers)
        return [deadline for deadline in deadlines if math.isfinite(deadline)]

    def advance(self, now: float, *, hurry: bool) -> bool:
        """Continue the stage, and return whether it is over and its results are complete.

        With ``hurry``, do not wait for any worker.
        """
        state = self._state
        self._forget_lost_metrics()
        has_time = not hurry and not state.is_overdue(now)
        if has_time and any(now < self._awaited_until(index) for index in self._awaited_workers):
            return False
        if has_time and self._can_repeat_exchange():
            self._evaluate_again(now)
            return False
        self._give_up_on_the_rest(now)
        if self._kind is OrderKind.FINISH:
            self._record_unfinished()
            return True

        # Workers that have deferred their metrics have sent offers instead. The protocol sums those
        # metrics in an exchange, for which the stage restarts with a new deadline.
        if state.exchange is None:
            return not self._begin_exchange(now)
        self.combined = state.exchange.evaluations()
        for index, deferred in self._deferred.items():
            if deferred.offer.metric_weights and index not in self.combined:
                self._failures.setdefault(index, "too few workers for a masked sum")
        return True

    def _forget_lost_metrics(self) -> None:
        """Note the workers whose deferred metrics may have been lost with their process."""
        state = self._state
        for index, deferred in list(self._deferred.items()):
            worker = state.members.live_at(index)
            if worker is not None and worker.instance == deferred.instance:
                continue
            if state.exchange is None:
                del self._deferred[index]
                self._unanswered.add(index)
            elif index in state.exchange.members:
                self._dropouts.add(index)

    def _begin_exchange(self, now: float) -> bool:
        """Begin to sum the deferred metrics, and return whether there are any."""
        state = self._state
        if not self._deferred:
            return False
        offers = {index: deferred.offer for index, deferred in self._deferred.items()}
        state.exchange = self._protocol.combine_evaluations(offers)
        if state.exchange is None:
            return False
        self._exchanges += 1
        state.enter(Stage.EVALUATING, now)
        return True

    def _can_repeat_exchange(self) -> bool:
        """Return whether the exchange has lacked members, and all of them are back."""
        # Workers refuse a second sum with other members, because the difference would reveal one.
        are_all_back = self._dropouts <= self._state.members.live_indexes()
        return bool(self._dropouts) and are_all_back and self._exchanges < _MAX_EXCHANGES

    def _evaluate_again(self, now: float) -> None:
        """Abandon the exchange, and ask the same workers for new offers."""
        self._unanswered = set(self._deferred)
        self._deferred = {}
        self._dropouts = set()
        self._state.exchange = None
        self._state.enter(Stage.EVALUATING, now)

    def _give_up_on_the_rest(self, now: float) -> None:
        """Note why each worker that could have answered has not."""
        state = self._state
        stage_began_at = state.entered_at or now
        for index in self._awaited_workers:
            has_ever_registered = index in state.members.names
            if not has_ever_registered or not self._may_answer(index):
                continue
            worker = state.members.at(index)
            if worker is not None and worker.preparing:
                self._failures[index] = "the worker was still loading its data"
            elif worker is None or not worker.live or index in self._dropouts:
                self._failures[index] = "the worker was lost"
            elif self._kind in worker.kinds:
                self._failures[index] = f"no answer within {now - stage_began_at:.0f} s"

    def _record_unfinished(self) -> None:
        """Record each worker whose ``finish`` order has failed or got no answer."""
        members = self._state.members
        for index, reason in sorted(self._failures.items()):
            failure = FinishFailed(
                worker=members.names[index], attempt=members.attempts[index], reason=reason
            )
            self._state.record(failure)

    def record_failed_evaluations(self) -> None:
        """Record each worker whose data is missing from the final metrics, and why."""
        state = self._state
        failures = dict(self._failures)
        # If only earlier models have metrics, the workers that have sent none are at fault.
        has_only_older_metrics = bool(state.metrics) and state.metrics_version != state.version
        if has_only_older_metrics and not failures:
            answered = self._order_sent_to - self._unanswered
            failures = dict.fromkeys(answered, "no metrics were sent")
        for index, reason in failures.items():
            name = state.members.names[index]
            state.record(EvaluationFailed(version=state.current_round, worker=name, reason=reason))
