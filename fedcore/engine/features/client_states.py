"""Tell a worker when it should have a client state, so that it notices a lost or outdated one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Order, ReportContent


class ClientStates(Feature):
    """Tracks the first round in which each worker saved a client state."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._first_rounds: dict[int, int] = {}

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:
        """Note a worker's first update with a client state."""
        if content.has_state and round_number > 0:
            self._first_rounds.setdefault(worker.index, round_number)

    def on_order(self, worker: Worker, order: Order) -> Order:
        """Set ``has_state`` if the worker saved a client state with its last aggregated update."""
        first_round = self._first_rounds.get(worker.index)
        last_counted = self.state.counted.get(worker.index, 0)
        has_state = first_round is not None and first_round <= last_counted
        if has_state and order.counted == last_counted:
            return order.model_copy(update={"has_state": True})
        return order

    def summary(self) -> dict[str, Any]:
        """Return the number of workers that have saved a client state, if any have."""
        if not self._first_rounds:
            return {}
        return {"workers_with_state": len(self._first_rounds)}

    def save(self) -> dict[str, Any]:
        """Save the first round with a client state for each worker."""
        if not self._first_rounds:
            return {}
        return {"state_since": {str(index): number for index, number in self._first_rounds.items()}}

    def save_reported(self) -> dict[str, Any]:
        """Return all entries, since they come from reports."""
        return self.save()

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the first round with a client state for each worker."""
        first_rounds = saved.get("state_since", {})
        self._first_rounds = {int(index): number for index, number in first_rounds.items()}
