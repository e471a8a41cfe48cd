"""Keep what a worker needs to know if it loses its disk: whether it can go on, and from where."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Order, ReportContent

_POSITIONS = "rejoin_positions"


class RejoinPositions(Feature):
    """Gives each worker back the `ReportContent.position` of its last update that has counted."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._positions: dict[int, dict[int, list[int] | None]] = {}
        """By worker and round. None: the worker cannot rejoin."""

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:
        """Note the position of an update with a client state, beside the one that has counted."""
        if not content.has_state:
            return
        counted = self.state.counted.get(worker.index, 0)
        positions = {
            number: position
            for number, position in self._positions.get(worker.index, {}).items()
            if number == counted or number > round_number  # this report may be a late one
        }
        positions[round_number] = list(content.position) if content.can_rejoin else None
        self._positions[worker.index] = positions

    def on_order(self, worker: Worker, order: Order) -> Order:
        """Add the position, or that there is none. A run of format 3 may know neither."""
        position = self._positions.get(worker.index, {}).get(order.counted or 0, [])
        if position is None:
            return order.model_copy(update={"cannot_rejoin": True})
        return order.model_copy(update={"position": tuple(position)}) if position else order

    def save(self) -> dict[str, Any]:
        """Return the positions as a list of worker, round and position."""
        entries = [
            [index, number, position]
            for index, by_round in sorted(self._positions.items())
            for number, position in by_round.items()
        ]
        return {_POSITIONS: entries} if entries else {}

    def save_reported(self) -> dict[str, Any]:
        """Return all entries, since they come from reports."""
        return self.save()

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the positions."""
        self._positions = {}
        for index, number, position in saved.get(_POSITIONS, ()):
            self._positions.setdefault(index, {})[number] = position
