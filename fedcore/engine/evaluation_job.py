"""A job in which all workers only evaluate the model of ``task.initialWeights``, as in an external
validation.
"""

from __future__ import annotations

from fedcore._util.text import first_names
from fedcore.engine.engine import Engine
from fedcore.engine.state import EndRequest, Stage
from fedcore.protocol.messages import TaskKind
from fedcore.protocol.reasons import EndReason

_NO_LIMIT_SECONDS = 10 * 365 * 86_400


class EvaluationJob(Engine):
    """An engine without rounds.

    Its evaluation is its result, so it fails where a job that has trained would go on without a
    worker.
    """

    def _begin_final(self, kind: TaskKind, now: float) -> None:
        quorum = self.spec.quorum
        patience = quorum.round_timeout_seconds + (
            quorum.loss_grace_period_seconds or _NO_LIMIT_SECONDS
        )
        self.state.time_limit = patience if kind is TaskKind.EVALUATE else None
        if kind is TaskKind.EVALUATE:
            self.dispatcher.final.begin(
                kind, () if self._is_evaluated else range(self.spec.workers.replicas), now
            )
        else:
            super()._begin_final(kind, now)

    @property
    def _has_succeeded(self) -> bool:
        return self._is_evaluated

    def _check_limits(self, now: float) -> EndRequest | None:
        return super()._check_limits(now) or (
            None if self.state.pending_end else self._find_given_up(set(self.state.given_up))
        )

    def _end_final(self, now: float) -> None:
        if (
            self.stage is Stage.EVALUATING
            and not self._is_evaluated
            and (failure := self._find_failure(now)) is not None
        ):
            self.state.stop(*failure)
        else:
            super()._end_final(now)

    def _record_final_evaluation(self) -> None:
        super()._record_final_evaluation()
        if (
            silent := set(range(self.spec.workers.replicas))
            - self.dispatcher.final.evaluations.keys()
        ):
            self.state.early_success = EndRequest(
                EndReason.COMPLETED,
                f"the result leaves out {self._name(silent)}, which sent no metrics",
            )

    def _name(self, indexes: set[int]) -> str:
        return first_names(
            [self.spec.workers.display_name(index, None) for index in sorted(indexes)], 5
        )

    def _find_given_up(self, indexes: set[int]) -> EndRequest | None:
        return next(
            (
                EndRequest(one.reason, one.message)
                for index, one in self.state.given_up.items()
                if index in indexes
            ),
            None,
        )

    def _find_failure(self, now: float) -> EndRequest | None:
        final = self.dispatcher.final
        if away := final.away:
            names = self._name(away)
            reason = (
                EndReason.DEADLINE_EXCEEDED if self._is_out_of_time(now) else EndReason.QUORUM_LOST
            )
            return self._find_given_up(away) or self._name_missing(
                EndRequest(reason, f"{names} did not evaluate the model in time")
            )
        if not any(one.pool().values for one in final.evaluations.values()):
            advice = (
                "check that the task reports finite values, and that the sites share them "
                "(study.metrics) and have enough records"
            )
            return EndRequest(EndReason.TASK_FAILED, f"no worker has reported a metric; {advice}")
        return None
