"""Notice a learning rate that jumps when a script is resumed within an epoch.

A script that sets its rate from a counter of its own starts that counter again after a restart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.script_side.schedules import scheduled_optimizers

if TYPE_CHECKING:
    from collections.abc import Sequence

_MIN_CHANGE = 0.01
"""A change by less than this share of the rate is no jump."""
_MAX_ACCELERATION = 3
"""Nor is a change up to this many times the previous one."""


class RateJumpCheck:
    """Follows the rate of the first optimizer among a loop's objects, unless it has a scheduler."""

    def __init__(self, objects: Sequence[Any]) -> None:
        optimizers = [value for value in objects if hasattr(value, "param_groups")]
        self._optimizer = None
        if optimizers and not scheduled_optimizers(objects):
            self._optimizer = optimizers[0]
        self._rates: list[float] = []
        """The rates of the last two steps."""
        self._is_resumed = False
        self.has_jumped = False

    def after_resume(self) -> None:
        """Have the next step's rate compared with the rates from before the restart."""
        self._is_resumed = True

    def after_step(self) -> None:
        """Note the rate of a step, and check it for a jump if it is the first after a restart."""
        rate = None if self._optimizer is None else self._optimizer.param_groups[0].get("lr")
        # Reading a tensor would wait for its device.
        if not isinstance(rate, float):
            return
        if self._is_resumed and len(self._rates) == 2:
            earlier, last = self._rates
            allowed_change = max(_MAX_ACCELERATION * abs(last - earlier), _MIN_CHANGE * last)
            self.has_jumped |= abs(rate - last) > allowed_change
        self._is_resumed = False
        self._rates = [*self._rates[-1:], rate]

    def state_dict(self) -> list[float]:
        """Return the latest rates."""
        return self._rates

    def load_state_dict(self, rates: list[float]) -> None:
        """Restore what `state_dict` has returned."""
        self._rates = rates
