"""Tell a worker when it should have a client state, so that it notices a lost or outdated one.

A supervisor learns here which workers could be given an empty disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature
from fedcore.protocol.messages import OrderKind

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
        self._can_rejoin: dict[int, bool] = {}
        """What each worker has said with its last accepted update."""

    @property
    def workers_needing_disk(self) -> list[int]:
        """The indexes of the workers that could not go on without their state directories.

        Nothing in the job depends on the disk of a worker that has yet to deliver an update.
        """
        # A checkpoint of an earlier release has the contributors, but not what they have said.
        contributors = [index for index, last_round in self.state.counted.items() if last_round]
        answers = dict.fromkeys(contributors, False) | self._can_rejoin
        return sorted(index for index, can_rejoin in answers.items() if not can_rejoin)

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:
        """Note a worker's first update with a client state."""
        if content.has_state and round_number > 0:
            self._first_rounds.setdefault(worker.index, round_number)
        # A privacy budget is spent even by an update that is not accepted.
        if content.claimed_epsilon:
            self._can_rejoin[worker.index] = False

    def on_accept(self, worker: Worker, kind: OrderKind, content: ReportContent) -> None:
        """Note whether the worker could go on from this update without its disk."""
        if kind is OrderKind.TRAIN:
            self._can_rejoin[worker.index] = content.can_rejoin and not content.claimed_epsilon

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
        """Save each worker's first round with a client state, and whether it could rejoin."""
        entries: dict[str, Mapping[int, int]] = {
            "state_since": self._first_rounds,
            "can_rejoin": self._can_rejoin,
        }
        return {
            name: {str(index): value for index, value in by_index.items()}
            for name, by_index in entries.items()
            if by_index
        }

    def save_reported(self) -> dict[str, Any]:
        """Return all entries, since they come from reports."""
        return self.save()

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the entries of `save`."""
        first_rounds = saved.get("state_since", {})
        self._first_rounds = {int(index): number for index, number in first_rounds.items()}
        can_rejoin = saved.get("can_rejoin", {})
        self._can_rejoin = {int(index): answer for index, answer in can_rejoin.items()}
