"""Tell a worker when it should have a saved client state, so that it notices if the state is lost
or out of date.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature
from fedcore.protocol.events import ClientStateLost

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import TaskOrder, UpdateReport


class ClientStates(Feature):
    """Tracks the first round in which each worker saved a client state."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._since: dict[int, int] = {}
        self._reported: set[tuple[int, int]] = set()

    def on_report(self, worker: Worker, round_number: int, report: UpdateReport) -> None:
        """Note a worker's first update with a client state.

        If it reports a lost state, record that once.
        """
        if report.has_state and round_number > 0:
            self._since.setdefault(worker.index, round_number)
        lost = worker.index, self.state.counted.get(worker.index, 0)
        if report.lost_state and lost not in self._reported:
            self._reported.add(lost)
            self.state.record(ClientStateLost(worker=worker.name, round=lost[1]))

    def on_order(self, worker: Worker, order: TaskOrder) -> TaskOrder:
        """Set ``has_state`` if the worker saved a client state with its last aggregated update."""
        since, counted = self._since.get(worker.index), self.state.counted.get(worker.index, 0)
        return (
            order
            if since is None or counted < since or order.counted != counted
            else order.model_copy(update={"has_state": True})
        )

    def summary(self) -> dict[str, Any]:
        """Return the number of workers that have saved a client state, if any have."""
        return {"workers_with_state": len(self._since)} if self._since else {}

    def save(self) -> dict[str, Any]:
        """Save the first round with a client state for each worker."""
        return (
            {"state_since": {str(index): number for index, number in self._since.items()}}
            if self._since
            else {}
        )

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the first round with a client state for each worker."""
        self._since = {int(index): number for index, number in saved.get("state_since", {}).items()}
