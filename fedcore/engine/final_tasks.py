"""The stages EVALUATING and FINISHING: all workers evaluate the final model, and then save or use
it.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore.engine.answers import DeclinedAnswer, DeferredAnswer
from fedcore.engine.evaluation import evaluation_of
from fedcore.engine.feature import features_for
from fedcore.engine.quorum import QuorumMet
from fedcore.engine.sessions import STALLED
from fedcore.engine.state import FINAL_STAGES, Stage
from fedcore.metrics.pooling import find_problem
from fedcore.protocol.events import FinishFailed
from fedcore.protocol.messages import SubmitReply, TaskKind, TaskOrder, WorkOrder
from fedcore.protocol.reasons import Rejection, Result

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from fedcore.engine.answers import CompletedAnswer
    from fedcore.engine.feature import Feature
    from fedcore.engine.membership import Worker
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.sessions import Sessions
    from fedcore.engine.state import SharedState
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.messages import SumAnswer, UpdateReport

RETURN_SECONDS = 60.0
"""How long the FINISHING stage and a round's evaluation wait for a lost worker: enough to restart
its process or pod."""


class FinalTasks:
    """Gives all workers the same task, and waits for their answers without a quorum."""

    def __init__(
        self,
        state: SharedState,
        sessions: Sessions,
        protocol: RoundProtocol,
        features: Sequence[Feature],
    ) -> None:
        self._state = state
        self._sessions = sessions
        self._protocol = protocol
        self._features = features
        self._kind = TaskKind.EVALUATE
        self._unanswered: set[int] = set()
        self._ordered: set[int] = set()
        self._deferred: dict[int, SumAnswer] = {}
        self.evaluations: dict[int, ClientMetrics] = {}
        """Metrics that workers have reported in the clear, by index."""
        self.combined: dict[int, ClientMetrics] = {}
        """Metrics from the round protocol's exchange, by index. They are aggregates, and say
        nothing about a single worker."""
        self.unfinished: dict[int, str] = {}
        """Why a worker's ``finish`` task failed, by index."""

    def begin(self, kind: TaskKind, indexes: Iterable[int], now: float) -> None:
        """Order these workers to evaluate the current global model, or to finish with it."""
        state = self._state
        state.round = None
        self._protocol.reset()
        state.enter(Stage.EVALUATING if kind is TaskKind.EVALUATE else Stage.FINISHING, now)
        state.set_quorum(QuorumMet(), now)
        self._kind, self._unanswered, self._ordered = kind, set(indexes), set()
        self._deferred, self.evaluations, self.combined, self.unfinished = {}, {}, {}, {}
        for feature in self._features:
            feature.on_final(kind)

    @property
    def _pending(self) -> Collection[int]:
        members = self._protocol.members
        return self._unanswered if members is None else members

    @property
    def _awaited(self) -> Iterable[int]:
        """The workers that have not answered, except those removed by scaling down or by suspending
        their site.
        """
        workers = self._state.spec.workers
        suspended = {index for site in workers.sites if site.suspended for index in site.slots}
        is_out = {
            index
            for index in suspended
            if (worker := self._state.members.at(index)) is None or not worker.live
        }
        return (
            index for index in self._pending if index < workers.replicas and index not in is_out
        )

    @property
    def away(self) -> set[int]:
        """The workers that still owe an answer, except those known not to support this kind of
        task.
        """
        registered = {index: self._state.members.at(index) for index in self._awaited}
        return {
            index
            for index, worker in registered.items()
            if worker is None or worker.preparing or self._kind in worker.kinds
        }

    def send_order(self, worker: Worker, now: float) -> TaskOrder | None:
        """Return the order for a worker that asks for a task, or None if it has nothing to do."""
        state = self._state
        if worker.index not in self._pending:
            return None
        if self._protocol.members is not None:
            return self._protocol.order_for(worker.index)
        if self._kind not in worker.kinds or state.model is None:
            return None
        self._ordered.add(worker.index)
        return TaskOrder(
            kind=self._kind,
            round=state.model.version,
            base=state.model.to_wire(),
            work=WorkOrder(epochs=0, deadline_seconds=state.remaining_seconds(now)),
            evaluate=self._kind is TaskKind.EVALUATE,
            counted=state.counted.get(worker.index, state.model.version),
        )

    def is_for(self, round_number: int, base: str | None = None) -> bool:
        """Return whether a final stage is running for this version of the global model and, if
        ``base`` is given, for this checksum.
        """
        model = self._state.model
        return (
            self._state.stage in FINAL_STAGES
            and model is not None
            and round_number == model.version
            and base in {None, model.base}
        )

    def expects(self, worker: Worker) -> bool:
        """Return whether an answer from this worker belongs to the current stage.

        During FINISHING, a worker that has not received that order yet may still be answering the
        evaluation.
        """
        return worker.index in self._pending and (
            self._kind is TaskKind.EVALUATE or worker.index in self._ordered
        )

    def is_waiting_for(self, worker: Worker) -> bool:
        """Return whether a live worker has yet to carry out the task of this stage."""
        return (
            self._protocol.members is None
            and worker.index in self._unanswered
            and self._kind in worker.kinds
        )

    def accept(
        self,
        worker: Worker,
        answer: CompletedAnswer | DeferredAnswer | DeclinedAnswer,
        report: UpdateReport,
    ) -> SubmitReply:
        """Accept a worker's answer to a final task, and return the reply."""
        is_open = (
            self.is_for(self._state.current_round, report.base) and self._protocol.members is None
        )
        if not (is_open and self.expects(worker)):
            return SubmitReply(result=str(Result.STALE), reason="this answer is no longer needed")
        self._unanswered.discard(worker.index)
        features = features_for(self._features, self._state, worker.index)
        for feature in features if self._kind is TaskKind.FINISH else ():
            feature.on_finished(worker, report)
        if isinstance(answer, DeclinedAnswer):
            if self._kind is TaskKind.FINISH:
                self.unfinished[worker.index] = answer.reason
            return SubmitReply(result=str(Result.ACCEPTED), reason="declined")
        if find_problem(report):
            return SubmitReply(result=str(Result.REJECTED), reason=str(Rejection.METRICS))
        if self._kind is TaskKind.EVALUATE:
            if isinstance(answer, DeferredAnswer) and worker.trains:
                self._deferred[worker.index] = answer.content
            elif (
                evaluation := evaluation_of(features, report, worker, self._state.spec)
            ) is not None:
                self.evaluations[worker.index] = evaluation
        return SubmitReply(result=str(Result.ACCEPTED))

    def _awaited_until(self, index: int) -> float:
        state, worker = self._state, self._state.members.at(index)
        if worker is not None and worker.live:
            return math.inf if self._kind in worker.kinds else -math.inf
        if self._kind is TaskKind.EVALUATE and index in state.validation_slots:
            return math.inf
        if index in state.given_up:
            return -math.inf
        if self._kind is TaskKind.FINISH and not self._sessions.can_finish:
            # After a restart, it takes a registration to learn whether the task has `finish`.
            return state.rejoin_until
        loading = worker.silent_at if worker is not None and worker.preparing else -math.inf
        has_stalled = self._sessions.left.get(index, "").startswith(STALLED)
        # A restart must not remove a worker's validation data from the final metrics.
        if self._kind is TaskKind.EVALUATE and not has_stalled:
            return max(
                state.rejoin_until,
                loading
                if worker is not None and (worker.attempt > 1 or not worker.trains)
                else -math.inf,
            )
        return max(
            state.rejoin_until,
            loading,
            self._sessions.lost_at.get(index, -math.inf) + RETURN_SECONDS,
        )

    def return_deadlines(self) -> list[float]:
        """Return the times at which the stage stops waiting for each absent worker."""
        return (
            [at for at in map(self._awaited_until, self._awaited) if math.isfinite(at)]
            if self._state.stage in FINAL_STAGES
            else []
        )

    def advance(self, now: float, *, hurry: bool = False) -> bool:
        """Return whether the stage is over and its results are complete.

        With ``hurry``, do not wait for any worker.
        """
        state = self._state
        if not (
            hurry
            or state.is_overdue(now)
            or all(now >= self._awaited_until(index) for index in self._awaited)
        ):
            return False
        if self._kind is TaskKind.FINISH:
            self._record_unfinished(now)
            return True
        if self._deferred:
            deferred, self._deferred = self._deferred, {}
            self._protocol.combine_evaluations(deferred)
            if self._protocol.members is not None:
                state.enter(Stage.EVALUATING, now)
                return False
        self.combined = self._protocol.evaluations()
        return True

    def _record_unfinished(self, now: float) -> None:
        state, members = self._state, self._state.members
        for index in members.names.keys() & self._awaited if self._sessions.can_finish else ():
            worker = members.at(index)
            if worker is None or not worker.live:
                self.unfinished[index] = "the worker was lost"
            elif TaskKind.FINISH in worker.kinds:
                self.unfinished[index] = f"no answer within {now - (state.armed_at or now):.0f} s"
        for index, reason in sorted(self.unfinished.items()):
            state.record(
                FinishFailed(
                    worker=members.names[index], attempt=members.attempts[index], reason=reason
                )
            )
