"""Notice a learning rate that jumps when a script is resumed.

A script that takes its rate from an iterator starts that again after a restart.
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
        """The rates of the first step and of the last two."""
        self._is_resumed = False
        self._first_attempt: tuple[list[float], float] | None = None
        """The rates of the state that was loaded last, and the rate that followed them."""
        self._has_loaded = False
        self._follows_iterator = False

    def after_resume(self, *, follows_iterator: bool) -> None:
        """Have the next step's rate compared with the rates of the state that was restored.

        If the code shows that it ``follows_iterator``, it is wrong however small its jump.
        """
        self._is_resumed = True
        self._follows_iterator = follows_iterator

    def has_jumped(self) -> bool:
        """Note the rate of a step. Return whether it is the first after a restore, and a jump."""
        rate = None if self._optimizer is None else self._optimizer.param_groups[0].get("lr")
        # Reading a tensor would wait for its device.
        if not isinstance(rate, float):
            return False
        is_jump = self._is_resumed and self._is_jump(rate)
        if self._has_loaded:
            self._first_attempt = self._rates, rate
        self._is_resumed = self._has_loaded = False
        self._rates = [*self._rates[:1], *self._rates[1:][-1:], rate]
        return is_jump

    def _is_jump(self, rate: float) -> bool:
        # A round that is repeated has to begin as it did before.
        if self._first_attempt is not None and self._first_attempt[0] == self._rates:
            return rate != self._first_attempt[1]
        if self._follows_iterator:
            return bool(self._rates)
        if len(self._rates) < 3:
            return False
        first, earlier, last = self._rates
        # A rate that changes only now and then may take large steps, but hardly back to its start.
        if last == earlier:
            return rate == first != last
        return abs(rate - last) > max(_MAX_ACCELERATION * abs(last - earlier), _MIN_CHANGE * last)

    def state_dict(self) -> list[float]:
        """Return the latest rates."""
        return self._rates

    def load_state_dict(self, rates: list[float]) -> None:
        """Restore what `state_dict` has returned."""
        self._rates = rates
        self._has_loaded = True
