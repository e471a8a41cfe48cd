"""Workers that only evaluate (``workers.evaluators``).

They evaluate a global model while the others train from it.

They do not count towards a round's quorum or aggregate, so features and round protocols never see
them.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore.engine.feature import sample_bound
from fedcore.engine.final_tasks import RETURN_SECONDS
from fedcore.engine.state import EndRequest, Stage
from fedcore.metrics.pooling import ClientMetrics, find_problem
from fedcore.protocol.messages import SubmitReply, TaskKind, TaskOrder, WorkOrder
from fedcore.protocol.reasons import Rejection, Result
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker
    from fedcore.engine.sessions import Sessions
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import UpdateReport


class Evaluators:
    """Asks the evaluators to evaluate the open round's base, and decides how long the round waits
    for them.
    """

    def __init__(self, state: SharedState, sessions: Sessions, now: float) -> None:
        self._state = state
        self._sessions = sessions
        self._started_at = now

    @property
    def _pending(self) -> set[int]:
        state = self._state
        return (
            state.round.pending_tests
            if state.round is not None and state.stage is Stage.OPEN
            else set()
        )

    def begin(self) -> None:
        """Ask all evaluators to evaluate the base of the round that has just opened."""
        workers = self._state.spec.workers
        self._pending.update(range(workers.trainers, workers.replicas))

    def expects(self, worker: Worker, version: int) -> bool:
        """Return whether the open round still needs this worker's evaluation of a global model."""
        return worker.index in self._pending and version == self._state.version

    def send_order(self, worker: Worker, now: float) -> TaskOrder | None:
        """Return the order for an evaluator that asks for a task, or None if it has nothing
        to do.
        """
        state = self._state
        if worker.index not in self._pending or state.model is None:
            return None
        work = WorkOrder(epochs=0, deadline_seconds=state.remaining_seconds(now))
        return TaskOrder(
            kind=TaskKind.EVALUATE,
            round=state.model.version,
            base=state.model.to_wire(),
            work=work,
            evaluate=True,
        )

    def accept(self, worker: Worker, version: int, report: UpdateReport) -> SubmitReply:
        """Accept an evaluator's report. If it is invalid, the round continues without it."""
        state = self._state
        if (
            state.round is None
            or state.model is None
            or not self.expects(worker, version)
            or report.base != state.model.base
        ):
            return SubmitReply(result=str(Result.STALE), reason="this answer is no longer needed")
        self._pending.discard(worker.index)
        if find_problem(report):
            return SubmitReply(result=str(Result.REJECTED), reason=str(Rejection.METRICS))
        samples = min(report.eval_samples, sample_bound(state.spec, worker, evaluation=True))
        evaluation = ClientMetrics.of_evaluation(report)._replace(samples=samples, clients=0)
        if not (report.declined or evaluation.is_empty):
            state.round.tests[worker.index] = evaluation
        return SubmitReply(result=str(Result.ACCEPTED))

    @property
    def awaited_until(self) -> float:
        """The time until which the open round waits for evaluators.

        It waits for a live evaluator or a site until the round's deadline, and for another one as
        long as a restart takes.
        """
        return min(
            max(map(self._returns_by, self._pending), default=-math.inf),
            self._state.deadline or math.inf,
        )

    def _returns_by(self, index: int) -> float:
        worker = self._state.members.at(index)
        if (worker is not None and worker.live) or index in self._state.validation_slots:
            return math.inf
        if index in self._state.given_up:
            return -math.inf
        loading = worker.silent_at if worker is not None and worker.preparing else -math.inf
        return max(loading, self._sessions.lost_at.get(index, self._started_at) + RETURN_SECONDS)

    def check_limits(self) -> EndRequest | None:
        """Return an end request if the main metric is a test metric and all evaluators have failed
        permanently, else None.
        """
        state = self._state
        workers, metric = state.spec.workers, state.spec.evaluation.metric or ""
        gone = [
            state.given_up[index]
            for index in range(workers.trainers, workers.replicas)
            if index in state.given_up
        ]
        if not gone or len(gone) < workers.evaluators or not metric.startswith(TEST_PREFIX):
            return None
        return EndRequest(
            gone[-1].reason,
            f"no worker is left to compute {metric} (evaluation.metric): {gone[-1].message}",
        )
