"""Workers that only evaluate (``workers.evaluators``).

They evaluate a global model while the others train from it. They do not count towards a round's
quorum or aggregate, so features and round protocols never see them.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore.engine.absentees import awaited_outside_training
from fedcore.engine.evaluation import evaluation_of
from fedcore.engine.final_orders import INVALID_METRICS, NO_LONGER_NEEDED
from fedcore.engine.report_kinds import DeclinedOrder
from fedcore.engine.state import EndRequest, Stage
from fedcore.metrics.pooling import find_problem
from fedcore.protocol.messages import Order, OrderKind, SubmitReply, WorkOrder
from fedcore.protocol.reasons import Result
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from fedcore.engine.inputs_and_effects import SubmitUpdate
    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState


class Evaluators:
    """Has the evaluators test the open round's base, and decides how long the round waits."""

    def __init__(self, state: SharedState) -> None:
        self._state = state

    @property
    def _pending(self) -> set[int]:
        """Indexes of the evaluators that the open round is waiting for."""
        state = self._state
        if state.round is None or state.stage is not Stage.OPEN:
            return set()
        return state.round.pending_tests

    def request_evaluations(self) -> None:
        """Ask all evaluators to evaluate the base of the round that has just opened."""
        workers = self._state.spec.workers
        self._pending.update(range(workers.trainers, workers.replicas))

    def expects(self, worker: Worker, version: int) -> bool:
        """Return whether the open round still needs this worker's evaluation of a global model."""
        return worker.index in self._pending and version == self._state.version

    def order_for(self, worker: Worker, now: float) -> Order | None:
        """Return the order for an evaluator, or None if it has nothing to do."""
        state = self._state
        if worker.index not in self._pending or state.model is None:
            return None
        work = WorkOrder(epochs=0, deadline_seconds=state.remaining_seconds(now))
        return Order(
            kind=OrderKind.EVALUATE,
            round=state.model.version,
            base=state.model.to_wire(),
            work=work,
            evaluate=True,
        )

    def accept(self, worker: Worker, submission: SubmitUpdate) -> SubmitReply:
        """Accept an evaluator's report. If it is invalid, the round continues without it."""
        state = self._state
        content = submission.content
        if state.round is None or state.model is None:
            return NO_LONGER_NEEDED
        if not self.expects(worker, submission.round) or content.base != state.model.base:
            return NO_LONGER_NEEDED

        self._pending.discard(worker.index)
        state.patience.renew(worker.index)
        if find_problem(content):
            return INVALID_METRICS
        evaluation = evaluation_of(state.spec, worker, content)
        if evaluation is not None and not isinstance(submission.kind, DeclinedOrder):
            # An evaluator has no simulated clients, so any count of clients in its report is reset.
            state.round.tests[worker.index] = evaluation._replace(clients=0)
        return SubmitReply(result=str(Result.ACCEPTED))

    @property
    def awaited_until(self) -> float:
        """The time until which the open round waits for evaluators; at most its deadline."""
        last_return = max(map(self._returns_by, self._pending), default=-math.inf)
        return min(last_return, self._state.deadline or math.inf)

    def _returns_by(self, index: int) -> float:
        """Return the time until which an evaluator may still answer; infinite without a limit."""
        state = self._state
        if state.members.live_at(index) is not None or index in state.validation_slots:
            return math.inf
        return awaited_outside_training(state, index)

    def check_limits(self) -> EndRequest | None:
        """Return an end request if the main metric needs evaluators, and all are given up."""
        state = self._state
        workers = state.spec.workers
        metric = state.spec.evaluation.metric or ""
        if not workers.evaluators or not metric.startswith(TEST_PREFIX):
            return None
        indexes = range(workers.trainers, workers.replicas)
        if not all(index in state.given_up for index in indexes):
            return None
        last = state.given_up[indexes[-1]]
        message = f"no worker is left to compute {metric} (evaluation.metric): {last.message}"
        return EndRequest(last.reason, message)
