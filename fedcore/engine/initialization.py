"""The stage INIT: one worker creates the initial weights, or describes a start file's tensors."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.state import EndRequest, Stage
from fedcore.protocol.messages import Order, OrderKind, WorkOrder
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.seeds import init_seed

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.reasons import Rejection

_MAX_INVALID = 2
"""One worker may be broken or hostile; if a second one fails too, the task is at fault."""


class Initialization:
    """Asks the live worker with the lowest index for the initial weights.

    It moves on to the next worker if that one is lost, declines or times out. A lost worker may
    only have been busy with a large model, so its weights are still used if they arrive first.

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
        self._lost_at_work: set[int] = set()
        """Workers that were lost while it was their turn."""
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
        self._layout_only = layout_only
        self._optional = optional
        self._chosen = None
        self._state.enter(Stage.INIT, now)

    def advance(self, now: float) -> None:
        """Choose the worker to ask, or give up on an optional upload."""
        state = self._state
        capable = [
            worker.index for worker in state.members.live() if OrderKind.INIT in worker.kinds
        ]
        if self._should_start_without_upload(capable):
            self.adopt(upload="")  # store version 0 without an upload
            return

        # After the deadline, it is the next worker's turn, and those that have declined get
        # another chance.
        timed_out = None
        if state.is_overdue(now):
            state.miss_deadline(round_number=0, accepted=0, now=now)
            self._declined.clear()
            self._lost_at_work.clear()
            timed_out = self._chosen
            self._chosen = None

        candidates = [index for index in capable if index not in self._declined]
        if self._chosen not in candidates:
            if self._chosen is not None and self._chosen not in self._declined:
                self._lost_at_work.add(self._chosen)
            self._chosen = _next_in_turn(candidates, after=timed_out)
            if self._chosen is not None:
                # Have the dispatcher send the order to the newly chosen worker.
                state.changed = True

    def _should_start_without_upload(self, capable: list[int]) -> bool:
        """Return whether to go on without a worker's tensors. ``capable`` could provide them."""
        state = self._state
        if not self._optional or state.members.live_count < state.required:
            return False
        if not capable:
            return True
        # A worker may decline merely because it has no data, so ask all of them before starting
        # without tensor order and roles.
        if not self._declined.issuperset(capable):
            return False
        # If every answer was invalid, the task is at fault, and starting anyway would hide that.
        return not self._invalid.issuperset(self._declined)

    def expects(self, worker: Worker, round_number: int) -> bool:
        """Return whether this worker's answer would be the initial weights."""
        if self._state.stage is not Stage.INIT or round_number != 0:
            return False
        return worker.index == self._chosen or worker.index in self._lost_at_work

    def order_for(self, worker: Worker, now: float) -> Order | None:
        """Return the ``init`` order if this is the chosen worker, else None."""
        if worker.index != self._chosen or OrderKind.INIT not in worker.kinds:
            return None
        work = WorkOrder(epochs=0, deadline_seconds=self._state.remaining_seconds(now))
        seed = init_seed(self._state.spec.seed)
        return Order(kind=OrderKind.INIT, work=work, seed=seed, layout_only=self._layout_only)

    def adopt(self, upload: str) -> None:
        """Store an upload as version 0, see `AdoptInitial`. ``upload`` is "" if there is none."""
        self._state.enter(Stage.CLOSING)
        self._state.emit(msg.AdoptInitial(upload, self._checkpoint(0)))

    def decline(self, worker: Worker) -> None:
        """Pass the order on to the next worker."""
        self._declined.add(worker.index)
        self._lost_at_work.discard(worker.index)

    def reject(self, worker: Worker, reason: Rejection, detail: str) -> None:
        """Pass the order on after invalid weights, or end the job if that has happened before."""
        self.decline(worker)
        self._invalid.add(worker.index)
        if len(self._invalid) >= min(_MAX_INVALID, self._state.spec.workers.trainers):
            message = f"invalid initial weights: {reason}: {detail}"
            self._state.stop(EndRequest(EndReason.NON_RETRYABLE_EXIT, message))


def _next_in_turn(candidates: list[int], after: int | None) -> int | None:
    """Return the first of the sorted indexes that is above ``after``, wrapping around."""
    if after is not None:
        for index in candidates:
            if index > after:
                return index
    return candidates[0] if candidates else None
