"""Which client states a worker can do without, if it loses its disk.

It then goes on at its position in the job. The optimizer's moments and the order of the data start
over, which costs little. Personal layers, control variates and whatever else a task has put into
``context.state`` cannot be replaced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

POSITION = "fedcore/position"
"""Key of a script's client state: an int64 vector from which a new process could go on."""
REJOIN_AT = "fedcore/rejoin-at"
"""Key under which a script gets that vector back, together with its initial state."""
_DISPENSABLE = ("optimizer/", "batches/position", "replaced-buffers")
"""The prefixes of the keys under which `TorchTask` keeps what may start over."""


def find_position(state: Weights) -> tuple[int, ...] | None:
    """Return what stands in for a client state, or None if nothing can.

    A task's position is empty, because its schedule follows from the round.
    """
    if POSITION in state:
        return tuple(state[POSITION].tolist())
    return () if all(key.startswith(_DISPENSABLE) for key in state) else None
