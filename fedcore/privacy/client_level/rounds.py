"""The engine's side of client-level differential privacy: spend the budget round by round, and
publish nothing else about a client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.round_protocol import PlainRounds
from fedcore.metrics.statistic import reveals_scores
from fedcore.privacy.client_level.curator import expected_clients
from fedcore.privacy.rounds import out_of_budget
from fedcore.protocol.messages import TaskKind, TaskOrder, UpdateReport
from fedcore.protocol.reasons import Result

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.round_protocol import Aggregate
    from fedcore.engine.state import EndRequest, SharedState
    from fedcore.privacy.client_level.curator import Curator
    from fedcore.protocol.messages import Hello
    from fedcore.protocol.reasons import Outcome

_KEPT = {"base", "seconds", "upload", "declined", "rejection", "detail", "sum"}
"""The fields of a report that the engine needs. All others are dropped, including any that are
added in the future."""
_METRICS = {"metrics", "failed_metrics", "eval_samples", "metric_samples", "eval_clients"}


class ClientPrivateRounds(PlainRounds):
    """Plain rounds whose mean gets noise from the `Curator`.

    Sample counts, losses and metrics are removed before the engine sees them, so no event, table or
    Prometheus metric can contain them.
    """

    def __init__(self, state: SharedState, curator: Curator) -> None:
        super().__init__(state)
        self._curator = curator
        self._reveals_metrics = curator.privacy.reveal_metrics
        self.epsilon = curator.epsilon
        """The budget that is spent, including a round that is being written."""

    def redact_hello(self, hello: Hello) -> Hello:
        """Reduce the worker's sample counts to 0 or 1.

        The validation count is kept if the job reveals metrics.
        """
        eval_samples = hello.eval_samples if self._reveals_metrics else min(hello.eval_samples, 1)
        return hello.model_copy(
            update={"samples": min(hello.samples, 1), "eval_samples": eval_samples}
        )

    def redact_report(self, report: UpdateReport) -> UpdateReport:
        """Drop the report's private fields, and give it the weight 1, even if it is the empty sum
        of a process with no sampled client.
        """
        kept = {
            name: getattr(report, name)
            for name in (_KEPT | _METRICS if self._reveals_metrics else _KEPT)
        }
        if self.state.spec.simulation is not None:
            # The training time is a sum over the secret sample, and would reveal its size.
            kept["seconds"] = 0.0
        statistics = {
            name: text
            for name, text in report.statistics.items()
            if self._reveals_metrics and not reveals_scores(text)
        }
        return UpdateReport(samples=1, statistics=statistics, **kept)

    def on_open(self, current: Round, sampled: Sequence[Worker]) -> None:  # noqa: ARG002 - the signature of the hook
        """Skip an evaluation whose result would be withheld."""
        current.evaluate_base &= self._reveals_metrics

    def on_order(self, worker: Worker, order: TaskOrder) -> TaskOrder:  # noqa: ARG002 - as above
        """Let no one train for a round that `check_open` is about to end."""
        return (
            order
            if order.kind is not TaskKind.TRAIN or self._curator.has_budget
            else TaskOrder(kind=TaskKind.WAIT)
        )

    def judge(self, worker: Worker, report: UpdateReport | None, *, upload: bool) -> Result | None:  # noqa: ARG002 - as above
        """Refuse a sum that was ordered before a restart.

        Its sample may have been used with other noise.
        """
        assert self.state.round is not None
        participant = self.state.round.participants.get(worker.index)
        is_ordered = participant is not None and participant.sent_at is not None
        return None if is_ordered or self.state.spec.simulation is None else Result.STALE

    def check_open(self, current: Round) -> EndRequest | None:
        """Stop training if the privacy budget does not cover this round."""
        if self._curator.has_budget:
            return None
        needed, allowed = self._curator.next_epsilon, self._curator.privacy.epsilon
        return out_of_budget(
            self.state,
            (
                f"round {current.number} would exceed the privacy budget: epsilon {needed:.4g} of "
                f"{allowed:g}"
            ),
        )

    def conclude(self, current: Round, outcome: Outcome, now: float) -> Aggregate:
        """Close the round. A client without an update counts as a delta of zero."""
        self.epsilon = self._curator.next_epsilon
        self._curator.authorize(current.number, expected_clients(self.state.spec))
        return super().conclude(current, outcome, now)

    def summary(self) -> dict[str, Any]:
        """Return the spent budget. An aborted round draws no noise, and spends none."""
        if self.state.early_success is not None:
            self.epsilon = self._curator.epsilon
        return {"epsilon": self.epsilon}
