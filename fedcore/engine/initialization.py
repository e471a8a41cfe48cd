"""The stage INIT: one worker creates the initial weights, or describes the tensors of a
start file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine import messages as msg
from fedcore.engine.state import Stage
from fedcore.protocol.messages import TaskKind, TaskOrder, WorkOrder
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.seeds import init_seed

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.reasons import Rejection


class Initialization:
    """Asks the live worker with the lowest index for the initial weights, and moves on if it is
    lost, declines or times out.

    Parameters
    ----------
    state : SharedState
    checkpoint : callable
        Takes a version, and returns the engine state to store with it.
    """

    def __init__(self, state: SharedState, checkpoint: Callable[[int], dict[str, Any]]) -> None:
        self._state = state
        self._checkpoint = checkpoint
        self._layout_only = False
        self._optional = False
        self._chosen: int | None = None
        self._declined: set[int] = set()
        """Workers that are not asked again before the deadline."""
        self._invalid: set[int] = set()
        """Workers whose initial weights were rejected."""

    def begin(self, now: float, *, layout_only: bool, optional: bool = False) -> None:
        """Enter the INIT stage.

        With ``layout_only``, the values come from a start file, and the worker supplies only the
        order and roles of the tensors. With ``optional``, the job starts without an upload if no
        worker can provide one.
        """
        self._layout_only, self._optional, self._chosen = layout_only, optional, None
        self._state.enter(Stage.INIT, now)

    def advance(self, now: float) -> None:
        """Choose the worker to ask, or give up on an optional upload."""
        state = self._state
        capable = [worker.index for worker in state.members.live() if TaskKind.INIT in worker.kinds]
        # A worker may decline merely because it has no data, so ask all of them before starting
        # without tensor order and roles.
        none_left = set(capable) <= self._declined and state.members.live_count >= state.required
        if self._optional and none_left and (self._declined - self._invalid or not capable):
            self.adopt("")
            return
        overdue = None
        if state.is_overdue(now):
            state.miss_deadline(0, 0, now)
            self._declined.clear()
            overdue, self._chosen = self._chosen, None
        able = [index for index in capable if index not in self._declined]
        if self._chosen not in able:
            self._chosen = next(
                (index for index in able if overdue is None or index > overdue),
                able[0] if able else None,
            )
            state.changed |= self._chosen is not None

    def expects(self, worker: Worker, round_number: int) -> bool:
        """Return whether this worker's answer would be the initial weights."""
        return (
            self._state.stage is Stage.INIT and round_number == 0 and worker.index == self._chosen
        )

    def order_for(self, worker: Worker, now: float) -> TaskOrder | None:
        """Return the ``init`` order if this is the chosen worker, else None."""
        if worker.index != self._chosen or TaskKind.INIT not in worker.kinds:
            return None
        work = WorkOrder(epochs=0, deadline_seconds=self._state.remaining_seconds(now))
        seed = init_seed(self._state.spec.seed)
        return TaskOrder(kind=TaskKind.INIT, work=work, seed=seed, layout_only=self._layout_only)

    def adopt(self, upload: str) -> None:
        """Store an upload as version 0, see `AdoptInitial`. ``upload`` is "" if there is none."""
        self._state.enter(Stage.CLOSING)
        self._state.emit(msg.AdoptInitial(upload, self._checkpoint(0)))

    def decline(self, worker: Worker) -> None:
        """Pass the task on to the next worker."""
        self._declined.add(worker.index)

    def reject(self, worker: Worker, reason: Rejection, detail: str) -> None:
        """Handle invalid weights.

        One worker may be broken or hostile; if a second one fails too, the task is at fault.
        """
        self._declined.add(worker.index)
        self._invalid.add(worker.index)
        if len(self._invalid) >= min(2, self._state.spec.workers.trainers):
            self._state.stop(
                EndReason.NON_RETRYABLE_EXIT, f"invalid initial weights: {reason}: {detail}"
            )
