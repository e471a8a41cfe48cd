"""The coordinator's side of differential privacy.

It tracks the reported epsilon, and stops training when the budget is spent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, first_names
from fedcore.engine.feature import Feature, refuse
from fedcore.engine.state import EndRequest
from fedcore.protocol.causes import DeclineCause
from fedcore.protocol.events import EpsilonClaimed
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.inputs_and_effects import Fault
    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, Order, ReportContent

_MAX_NAMES = 5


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
        self._noise_multiplier: float | None = None
        """The smallest that a worker has reported."""
        self._charged_rounds: dict[str, int] = {}
        """The last round for which each worker has reported an epsilon, by `_ledger_owner`."""

    def admit(self, hello: Hello) -> Fault | None:
        """Refuse a worker that adds no noise."""
        # A worker knows what its task can do only once it has loaded it.
        is_loaded = hello.samples > 0 or hello.eval_samples > 0
        if is_loaded and not hello.private:
            return refuse("the job needs differential privacy, which this worker cannot do")
        return None

    def on_open(self, current: Round) -> None:
        """Skip the evaluation of the initial model, for which no budget is reserved."""
        if current.number == 1:
            current.evaluate_base = False

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:
        """Track the spent budget, which a rejected or stale update uses up too."""
        if content.epsilon is None:
            return
        self.epsilon = max(self.epsilon or 0.0, content.epsilon)
        multipliers = filter(None, [self._noise_multiplier, content.noise_multiplier])
        self._noise_multiplier = min(multipliers, default=None)
        # Simulated clients have a ledger each, so their worker's rounds say nothing about it.
        if self.state.spec.simulation is None:
            self._charged_rounds[_ledger_owner(self.state, worker)] = round_number

    def on_order(self, worker: Worker, order: Order) -> Order:
        """Set ``charged``, so that a worker that has lost its ledger does not count from zero."""
        charged = self._charged_rounds.get(_ledger_owner(self.state, worker))
        return order.model_copy(update={"charged": charged})

    def check_open(self, current: Round) -> EndRequest | None:
        """Stop training if too few workers have budget left for the round's quorum."""
        state = self.state
        trainers = state.spec.workers.trainers
        declines = current.declined_for(DeclineCause.BUDGET_SPENT)
        # The workers from the index `trainers` on only evaluate, so they are no part of a quorum.
        without_budget = {index for index in declines if index < trainers}
        if not without_budget:
            return None
        with_budget = set(range(trainers)) - without_budget - self._find_lost_for_good(current)
        if self._protocol.count_usable(with_budget) >= state.required:
            return None

        names = first_names(
            [state.members.names[index] for index in sorted(without_budget)], _MAX_NAMES
        )
        message = (
            f"round {current.number} would exceed the privacy budget of {names}, and needs "
            f"{state.required} of {count(trainers, 'worker')}"
        )
        # If the budget went into repeating this round, the real cause is what made it fail.
        failure = state.failures.repeated_by(without_budget)
        if failure is not None:
            cause = failure.describe(state.failures.count_workers(failure), trainers)
            return EndRequest(failure.reason, f"{cause}; {message}")
        return out_of_budget(state, message)

    def _find_lost_for_good(self, current: Round) -> set[int]:
        """Return the workers that have no update in this round, and are not expected to return."""
        state = self.state
        # A restarted coordinator does not know who has been given up, so after a missed deadline,
        # count all that are absent.
        if current.deadlines_missed:
            absent = set(range(state.spec.workers.trainers)) - state.members.live_indexes()
        else:
            absent = {worker.index for worker in state.given_up_trainers}
        return absent.difference(current.counted)

    def summary(self) -> dict[str, Any]:
        """Return the spent budget, and the noise."""
        return {"epsilon": self.epsilon, "noise_multiplier": self._noise_multiplier}

    def save(self) -> dict[str, Any]:
        """Save the spent budget."""
        return {**self.summary(), "charged_rounds": dict(self._charged_rounds)}

    def save_reported(self) -> dict[str, Any]:
        """Return all entries, since they come from reports."""
        return self.save()

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Read the spent budget."""
        self.epsilon = saved.get("epsilon")
        self._noise_multiplier = saved.get("noise_multiplier")
        self._charged_rounds = dict(saved.get("charged_rounds", {}))


class PrivacyClaims(Feature):
    """Records the epsilon that a script reports for its own noise.

    The ``earlier`` claims come from the event log, since a checkpoint lacks those made after it.
    """

    def __init__(self, state: SharedState, earlier: Mapping[str, float]) -> None:
        super().__init__(state)
        self._epsilons = dict(earlier)
        """The largest claim so far, by `_ledger_owner`."""

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:  # noqa: ARG002 - a claim covers all rounds
        """Record a higher claim, even if it comes with a rejected or stale update."""
        owner = _ledger_owner(self.state, worker)
        epsilon = content.claimed_epsilon or 0.0
        if epsilon > self._epsilons.get(owner, 0.0):
            self._epsilons[owner] = epsilon
            self.state.record(EpsilonClaimed(worker=worker.name, epsilon=epsilon))

    def on_order(self, worker: Worker, order: Order) -> Order:
        """Remind a worker of its claim, so that it notices a lost ledger."""
        epsilon = self._epsilons.get(_ledger_owner(self.state, worker))
        return order.model_copy(update={"claimed_epsilon": epsilon})


def _ledger_owner(state: SharedState, worker: Worker) -> str:
    # Not the index, which may pass to another site or worker with a ledger of its own.
    return state.spec.workers.display_name(worker.index, worker.name)
