"""A job that only evaluates the model of ``task.initialWeights``, as in an external validation."""

from __future__ import annotations

from fedcore._util.text import first_names
from fedcore.engine.engine import Engine
from fedcore.engine.state import EndRequest, Stage
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason

_NO_LIMIT_SECONDS = 10 * 365 * 86_400
_MAX_NAMES = 5


class EvaluationJob(Engine):
    """An engine without rounds.

    Its evaluation is its result, so it fails where a job that has trained would go on without a
    worker.
    """

    def _begin_final(self, kind: OrderKind, now: float) -> None:
        if kind is OrderKind.FINISH:
            self.state.time_limit = None
            super()._begin_final(kind, now)
            return
        # Wait as long as a round would before its job fails, and for all declared workers, even
        # those that have never registered.
        quorum = self.spec.quorum
        loss_grace_seconds = quorum.least_loss_grace_seconds or _NO_LIMIT_SECONDS
        self.state.time_limit = quorum.timeout_seconds + loss_grace_seconds
        indexes = () if self._is_evaluated else range(self.spec.workers.replicas)
        self.dispatcher.final.begin(kind, indexes, now)

    @property
    def _has_succeeded(self) -> bool:
        return self._is_evaluated

    def _check_limits(self, now: float) -> EndRequest | None:
        ending = super()._check_limits(now)
        if ending is not None or self.state.pending_end is not None:
            return ending
        return self._find_given_up(set(self.state.given_up))

    def _end_final(self, now: float) -> None:
        if self.stage is Stage.EVALUATING and not self._is_evaluated:
            failure = self._find_failure(now)
            if failure is not None:
                self.state.stop(failure)
                return
        super()._end_final(now)

    def _record_final_evaluation(self) -> None:
        super()._record_final_evaluation()
        declared = set(range(self.spec.workers.replicas))
        silent = declared - self.dispatcher.final.evaluations.keys()
        if silent:
            message = f"the result leaves out {self._list_names(silent)}, which sent no metrics"
            self.state.early_success = EndRequest(EndReason.COMPLETED, message)

    def _list_names(self, indexes: set[int]) -> str:
        names = [self.spec.workers.display_name(index, None) for index in sorted(indexes)]
        return first_names(names, _MAX_NAMES)

    def _find_given_up(self, indexes: set[int]) -> EndRequest | None:
        """Return the end request for the first of these workers that was given up, if any was."""
        for index, given_up in self.state.given_up.items():
            if index in indexes:
                return EndRequest(given_up.reason, given_up.message)
        return None

    def _find_failure(self, now: float) -> EndRequest | None:
        """Return why the evaluation that has just ended is no result, or None if it is one."""
        final = self.dispatcher.final
        owing = final.owing
        if owing:
            return self._find_given_up(owing) or self._describe_timeout(owing, now)
        if not any(evaluation.pool().values for evaluation in final.evaluations.values()):
            advice = (
                "check that the task reports finite values, and that the sites share them "
                "(study.metrics) and have enough records"
            )
            return EndRequest(EndReason.TASK_FAILED, f"no worker has reported a metric; {advice}")
        return None

    def _describe_timeout(self, owing: set[int], now: float) -> EndRequest:
        reason = EndReason.DEADLINE_EXCEEDED if self._is_out_of_time(now) else EndReason.QUORUM_LOST
        message = f"{self._list_names(owing)} did not evaluate the model in time"
        return self._with_missing_workers(EndRequest(reason, message))
