"""The engine's side of client-level differential privacy.

It spends the budget round by round, and publishes nothing else about a client.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore.engine.round_protocol import PlainRounds
from fedcore.engine.state import EndRequest
from fedcore.metrics.statistic import reveals_scores
from fedcore.privacy.client_level.curator import expected_clients
from fedcore.privacy.rounds import out_of_budget
from fedcore.protocol.messages import Order, OrderKind, ReportContent
from fedcore.protocol.reasons import EndReason, Result

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.exchange import Conclusion
    from fedcore.engine.inputs_and_effects import SubmitUpdate
    from fedcore.engine.membership import Worker
    from fedcore.engine.report_kinds import ReportKind
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.privacy.client_level.curator import Curator
    from fedcore.protocol.messages import Hello
    from fedcore.protocol.reasons import Outcome

_WORKER_FIELDS = ("seconds", "has_state", "lost_state")
_METRIC_FIELDS = ("metrics", "failed_metrics", "eval_samples", "metric_samples", "eval_clients")
_ONLY_REJECTIONS = "only_rejections"


class ClientPrivateRounds(PlainRounds):
    """Plain rounds whose mean gets noise from the `Curator`.

    Sample counts, losses and metrics are removed before the engine sees them, so no event, table or
    Prometheus metric can contain them.
    """

    def __init__(self, state: SharedState, curator: Curator) -> None:
        super().__init__(state)
        self._curator = curator
        self._reveals_metrics = curator.privacy.reveal_metrics
        self._spent = curator.spent
        """Includes a round that is being written."""
        self._has_rejected = False
        self._has_counted = False
        """Whether any simulated client has been rejected so far, and whether any has counted."""

    @property
    def epsilon(self) -> float:
        """How much of the job's budget is spent."""
        return self._spent.job

    def redact_hello(self, hello: Hello) -> Hello:
        """Reduce the worker's sample counts to 0 or 1.

        The validation count is kept if the job reveals metrics.
        """
        eval_samples = hello.eval_samples if self._reveals_metrics else min(hello.eval_samples, 1)
        return hello.model_copy(
            update={"samples": min(hello.samples, 1), "eval_samples": eval_samples}
        )

    def screen(self, worker: Worker, submission: SubmitUpdate) -> SubmitUpdate:
        """Remove the private content of a report, and then check it as usual."""
        if self.state.round_open and submission.round == self.state.current_round:
            self._has_rejected |= bool(submission.content.clients_rejected)
            self._has_counted |= submission.content.samples > 0
        redacted = replace(submission, content=self._redact(submission.content))
        return super().screen(worker, redacted)

    def _redact(self, content: ReportContent) -> ReportContent:
        """Return only the listed fields, so that any that are added in the future stay private."""
        # Every update has the weight 1, even the empty sum of a process with no sampled client.
        public: dict[str, Any] = {"base": content.base, "samples": 1}
        # In a simulation, the training time is a sum over the secret sample, and reveals its size.
        if self.state.spec.simulation is None:
            public |= {name: getattr(content, name) for name in _WORKER_FIELDS}
        if self._reveals_metrics:
            public |= {name: getattr(content, name) for name in _METRIC_FIELDS}
            public["statistics"] = {
                name: text for name, text in content.statistics.items() if not reveals_scores(text)
            }
        return ReportContent(**public)

    def on_open(self, current: Round) -> None:
        """Skip an evaluation whose result would be withheld."""
        if not self._reveals_metrics:
            current.evaluate_base = False

    def on_order(self, worker: Worker, order: Order) -> Order:  # noqa: ARG002 - the signature of the hook
        """Let no one train for a round that `check_open` is about to end."""
        if order.kind is OrderKind.TRAIN and not self._curator.has_budget:
            return Order(kind=OrderKind.WAIT)
        return order

    def judge(self, worker: Worker, kind: ReportKind | None) -> Result | None:  # noqa: ARG002 - as above
        """Refuse a sum of simulated clients that was ordered before a restart.

        Its sample may have been used with other noise.
        """
        if self.state.spec.simulation is None:
            return None
        assert self.state.round is not None
        participant = self.state.round.participants.get(worker.index)
        if participant is None or participant.sent_at is None:
            return Result.STALE
        return None

    def check_open(self, current: Round) -> EndRequest | None:
        """Stop training if the privacy budget does not cover this round."""
        curator = self._curator
        if curator.has_budget:
            return None
        message = (
            f"round {current.number} would exceed the privacy budget: "
            f"epsilon {curator.next_spent.job:.4g} of {curator.privacy.epsilon:g}"
        )
        return out_of_budget(self.state, message)

    def conclude(self, current: Round, outcome: Outcome) -> Conclusion:
        """Close the round. A client without an update counts as a delta of zero."""
        self._spent = self._curator.next_spent
        self._curator.authorize(current.number, expected_clients(self.state.spec))
        return super().conclude(current, outcome)

    def summary(self) -> dict[str, Any]:
        """Return the spent budget. An aborted round draws no noise, and spends none."""
        if self.state.early_success is not None:
            self._spent = self._curator.spent
        noise = self._curator.noise_multiplier
        fields = {"epsilon": self._spent.total, "noise_multiplier": noise, "redacted": True}
        if self._curator.earlier.runs:
            fields["job_epsilon"] = self._spent.job
        return fields

    @property
    def _has_only_rejections(self) -> bool:
        return self._has_rejected and not self._has_counted

    def check_end(self) -> EndRequest | None:
        """Fail a simulation whose model is nothing but noise."""
        if not self._has_only_rejections:
            return None
        message = (
            "every simulated client was rejected, so the model is pure noise; search the workers' "
            "logs for update_rejected and client_refused"
        )
        return EndRequest(EndReason.UPDATES_REJECTED, message)

    def save(self) -> dict[str, Any]:
        """Save nothing about the clients, unless all have been rejected so far."""
        return {_ONLY_REJECTIONS: True} if self._has_only_rejections else {}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Take a trained model for one in which a client has counted, unless it says otherwise."""
        self._has_rejected = _ONLY_REJECTIONS in saved
        self._has_counted = not self._has_rejected and bool(self.state.version)
