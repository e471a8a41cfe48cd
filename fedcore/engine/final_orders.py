"""The stages EVALUATING and FINISHING: workers evaluate the final model, then save or use it."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore.engine.evaluation import evaluation_of
from fedcore.engine.feature import features_for
from fedcore.engine.quorum import QuorumState
from fedcore.engine.report_kinds import DeclinedOrder, DeferredResult
from fedcore.engine.slots import suspended_slots
from fedcore.engine.state import FINAL_STAGES, Stage
from fedcore.metrics.pooling import find_problem
from fedcore.protocol.causes import DepartureCause
from fedcore.protocol.events import FinishFailed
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

RETURN_SECONDS = 60.0
"""How long the FINISHING stage and a round's evaluation wait for a lost worker: enough to restart
its process or pod."""

NO_LONGER_NEEDED = SubmitReply(result=str(Result.STALE), reason="this answer is no longer needed")
INVALID_METRICS = SubmitReply(result=str(Result.REJECTED), reason=str(Rejection.METRICS))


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
        self._deferred_offers: dict[int, SumAnswer] = {}
        """What the workers that defer their metrics have sent instead, by index."""
        self.evaluations: dict[int, ClientMetrics] = {}
        """Metrics that workers have reported in the clear, by index."""
        self.combined: dict[int, ClientMetrics] = {}
        """Metrics from the round protocol's exchange, by index. They are aggregates, and say
        nothing about a single worker."""
        self._unfinished: dict[int, str] = {}
        """Why a worker's ``finish`` order failed, by index."""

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
        self._deferred_offers = {}
        self.evaluations = {}
        self.combined = {}
        self._unfinished = {}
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
        if worker.index not in self._pending_workers:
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
            if self._kind is OrderKind.FINISH:
                self._unfinished[worker.index] = submission.kind.decline.text
            return SubmitReply(result=str(Result.ACCEPTED), reason="declined")
        if find_problem(content):
            return INVALID_METRICS
        if self._kind is OrderKind.EVALUATE:
            self._take_evaluation(worker, submission)
        return SubmitReply(result=str(Result.ACCEPTED))

    def _take_evaluation(self, worker: Worker, submission: SubmitUpdate) -> None:
        # An evaluator is never a member of an exchange.
        if isinstance(submission.kind, DeferredResult) and worker.trains:
            self._deferred_offers[worker.index] = submission.kind.offer
            return
        evaluation = evaluation_of(self._state.spec, worker, submission.content)
        if evaluation is not None:
            self.evaluations[worker.index] = evaluation

    def _awaited_until(self, index: int) -> float:
        """Return until when to wait for a worker: ``inf`` for the deadline, ``-inf`` not at all."""
        state = self._state
        live_worker = state.members.live_at(index)
        if live_worker is not None:
            return math.inf if self._kind in live_worker.kinds else -math.inf
        if self._kind is OrderKind.EVALUATE and index in state.validation_slots:
            return math.inf
        if index in state.given_up:
            return -math.inf
        # After a restart of the coordinator, every worker gets time to register again.
        return max(state.rejoin.until, self._return_deadline(index))

    def _return_deadline(self, index: int) -> float:
        """Return until when it is worth waiting for an absent worker; ``-inf`` if it is not."""
        # If no worker has registered with a `finish` method, there is nothing to wait for.
        if self._kind is OrderKind.FINISH and not self._sessions.can_finish:
            return -math.inf

        worker = self._state.members.at(index)
        # A worker that is still loading its data is awaited as long as it sends signs of life.
        loaded_by = -math.inf
        if worker is not None and worker.preparing:
            loaded_by = worker.silence_deadline  # when it counts as lost, unless it is heard from

        # Also allow time for a restart in two cases: every worker should get the final model, and a
        # stalled worker is known to be restarting.
        departure = self._sessions.departures.get(index)
        has_stalled = departure is not None and departure.cause == DepartureCause.STALLED
        if self._kind is OrderKind.FINISH or has_stalled:
            restarted_by = self._sessions.lost_at.get(index, -math.inf) + RETURN_SECONDS
            return max(loaded_by, restarted_by)

        # The evaluation waits only for an evaluator or a restarted worker that is loading its data:
        # a restart must not remove a worker's validation data from the final metrics.
        if worker is not None and (worker.attempt > 1 or not worker.trains):
            return loaded_by
        return -math.inf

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
        has_time = not hurry and not state.is_overdue(now)
        if has_time and any(now < self._awaited_until(index) for index in self._awaited_workers):
            return False
        if self._kind is OrderKind.FINISH:
            self._record_unfinished(now)
            return True

        # Workers that have deferred their metrics have sent offers instead. The protocol sums those
        # metrics in an exchange, for which the stage restarts with a new deadline.
        if self._deferred_offers:
            state.exchange = self._protocol.combine_evaluations(self._deferred_offers)
            self._deferred_offers = {}
            if state.exchange is not None:
                state.enter(Stage.EVALUATING, now)
                return False
        if state.exchange is not None:
            self.combined = state.exchange.evaluations()
        return True

    def _record_unfinished(self, now: float) -> None:
        """Record each worker whose ``finish`` order has failed or got no answer."""
        state = self._state
        members = state.members
        # A missing answer is a failure only if the task has a `finish` method.
        if self._sessions.can_finish:
            stage_began_at = state.entered_at or now
            waited = now - stage_began_at
            ever_registered = members.names.keys()
            for index in ever_registered & self._awaited_workers:
                worker = members.live_at(index)
                if worker is None:
                    self._unfinished[index] = "the worker was lost"
                elif OrderKind.FINISH in worker.kinds:
                    self._unfinished[index] = f"no answer within {waited:.0f} s"
        for index, reason in sorted(self._unfinished.items()):
            state.record(
                FinishFailed(
                    worker=members.names[index], attempt=members.attempts[index], reason=reason
                )
            )
