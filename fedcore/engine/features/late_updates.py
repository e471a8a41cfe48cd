"""``quorum.lateRounds``: an update that misses its round counts in the next one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine import messages as msg
from fedcore.engine.feature import Feature
from fedcore.engine.state import Stage
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.reasons import Result

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import TaskKind
    from fedcore.spec import Spec


class LateUpdates(Feature):
    """Lets stragglers finish after their round has closed. Every job has this feature, because the field can be set while it runs."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._before: dict[int, tuple[int, int]] = {}
        """For each worker index: the round of its last late update, and its previous entry in ``state.counted``, for undoing it."""

    def awaits(self, worker: Worker, round_number: int) -> bool:
        """Return whether this is the round that closed last, the worker has not answered it, and another round follows."""
        state, closed = self.state, self.state.closed
        if not state.spec.quorum.late_rounds or closed is None or not closed.number == round_number < state.spec.rounds:
            return False
        participant = closed.participants.get(worker.index)
        is_training = state.stage in {Stage.CLOSING, Stage.BETWEEN, Stage.OPEN} and state.early_success is None
        return participant is not None and participant.answered is None and is_training

    def take(self, worker: Worker, event: msg.SubmitUpdate, arrived: float) -> None:
        """Add the update to the next round, at half its weight."""
        state, report = self.state, event.report
        assert state.closed is not None
        state.closed.accept(worker.index, ClientMetrics.of_training(report), arrived)  # makes a resent update a duplicate
        self._before[worker.index] = event.round, state.counted.get(worker.index, event.round - 1)
        state.counted[worker.index] = event.round
        state.emit(msg.Merge(report.upload, worker.name, max(report.samples // 2, 1), worker.index, late=True))
        state.record_update(
            worker, event.round, Result.STALE, arrived, size_bytes=event.size_bytes, report=report, counts_in=event.round + 1
        )

    def on_final(self, kind: TaskKind) -> None:  # noqa: ARG002 - the signature of the hook
        """Undo the late updates that were waiting for a round that will now never close."""
        self.state.counted |= {index: before for index, (number, before) in self._before.items() if number == self.state.version}

    def pin(self, changed: Spec) -> Spec:
        """Keep late updates off in a job that cannot use them."""
        if not self.state.spec.excludes_late_updates:
            return changed
        return changed.model_copy(update={"quorum": changed.quorum.model_copy(update={"late_rounds": 0})})
