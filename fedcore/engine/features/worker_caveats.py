"""Record the caveats of workers, with the first report that has them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine.feature import Feature
from fedcore.protocol.caveats import ON_SPEED, CaveatKind, CaveatList
from fedcore.protocol.events import WorkerAdvised, WorkerWarned

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import ReportContent


class WorkerCaveats(Feature):
    """Records each kind once for each worker, or once for each round if it is about one.

    A restarted coordinator may repeat it.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._recorded: set[tuple[int, CaveatKind, int | None]] = set()
        """The worker's index, the kind, and the round that it is about."""

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:  # noqa: ARG002 - the signature of the hook
        """Record the caveats that are new."""
        self._record(worker, content)

    def on_evaluator_report(self, worker: Worker, content: ReportContent) -> None:
        """Record the caveats that are new."""
        self._record(worker, content)

    def _record(self, worker: Worker, content: ReportContent) -> None:
        """Record an event for each caveat of a report that is new."""
        caveats = CaveatList(content.caveats)
        # Turn lost state into a caveat. It arrives as a flag, because strategies act on it.
        if content.lost_state:
            caveats.add(CaveatKind.STATE_LOST)

        for caveat in caveats:
            values = list(caveat.values)
            about_round = None
            # Such a caveat concerns the last round in which the worker's update has counted.
            if caveat.rule.is_about_a_round:
                about_round = self.state.counted.get(worker.index, 0)
                values = [str(about_round)]
            key = (worker.index, caveat.kind, about_round)
            if key not in self._recorded:
                self._recorded.add(key)
                self.state.record(_make_event(worker.name, caveat.kind, values))


def _make_event(worker: str, kind: CaveatKind, values: list[str]) -> WorkerAdvised | WorkerWarned:
    if kind in ON_SPEED:
        return WorkerAdvised(worker=worker, kind=kind)
    return WorkerWarned(worker=worker, kind=kind, values=values or None)
