"""The coordinator's side of differential privacy: track the reported epsilon, and stop training
when the budget is spent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, first_names
from fedcore.engine.feature import Feature, refuse
from fedcore.engine.round import Answered
from fedcore.engine.state import EndRequest
from fedcore.protocol.messages import BUDGET_SPENT
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.messages import Fault
    from fedcore.engine.round import Round
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, UpdateReport


def out_of_budget(state: SharedState, message: str) -> EndRequest:
    """Return the end request for a job that has no budget for its open round.

    It is a success unless no round has been trained.
    """
    if not state.version:
        return EndRequest(
            EndReason.QUORUM_UNREACHABLE,
            f"{message}; `fedcore privacy` shows what a ledger has spent",
        )
    return EndRequest(EndReason.PRIVACY_BUDGET_SPENT, message)


class PrivateRounds(Feature):
    """Ends a job when too few workers have privacy budget left for a quorum."""

    def __init__(self, state: SharedState, protocol: RoundProtocol) -> None:
        super().__init__(state)
        state.has_noisy_metrics = True
        self._protocol = protocol
        self.epsilon: float | None = None
        """The largest epsilon that a worker has reported as spent."""

    def check_worker(self, hello: Hello) -> Fault | None:
        """Refuse a worker that adds no noise."""
        is_ready = hello.samples or hello.eval_samples
        return (
            refuse("the job needs differential privacy, which this worker cannot do")
            if is_ready and not hello.private
            else None
        )

    def on_open(self, current: Round, sampled: Sequence[Worker]) -> None:  # noqa: ARG002 - the signature of the hook
        """Skip the evaluation of the initial model, for which no budget is reserved."""
        current.evaluate_base &= current.number > 1

    def on_report(self, worker: Worker, round_number: int, report: UpdateReport) -> None:  # noqa: ARG002 - the signature of the hook
        """Track the spent budget, which a rejected or stale update uses up too."""
        if report.epsilon is not None:
            self.epsilon = max(self.epsilon or 0.0, report.epsilon)

    def check_open(self, current: Round) -> EndRequest | None:
        """Stop training if so many workers have spent their budget that the round cannot reach its
        quorum.
        """
        state, replicas = self.state, self.state.spec.workers.trainers
        declined = {
            index: one.reason
            for index, one in current.participants.items()
            if one.answered is Answered.DECLINED
        }
        spent = {
            index
            for index, reason in declined.items()
            if reason == BUDGET_SPENT and index < replicas
        }
        absent = {worker.index for worker in state.gone}
        if current.deadlines_missed:  # a restarted coordinator does not know who has left for good
            absent = set(range(replicas)) - {worker.index for worker in state.members.live()}
        unable = spent | absent.difference(current.counted)
        if (
            not spent
            or self._protocol.count_usable(set(range(replicas)) - unable) >= state.required
        ):
            return None
        names = first_names([state.members.names[index] for index in sorted(spent)], 5)
        message = (
            f"round {current.number} would exceed the privacy budget of {names}, and needs "
            f"{state.required} of {count(replicas, 'worker')}"
        )
        # The budget went into repeating this round.
        if (failure := state.failures.repeated_by(spent)) is not None:
            return EndRequest(
                failure.reason,
                f"{failure.describe(state.failures.alike(failure), replicas)}; {message}",
            )
        return out_of_budget(state, message)

    def summary(self) -> dict[str, Any]:
        """Return the spent budget."""
        return {"epsilon": self.epsilon}

    def save(self) -> dict[str, Any]:
        """Save the spent budget."""
        return {"epsilon": self.epsilon}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Read the spent budget."""
        self.epsilon = saved.get("epsilon")
