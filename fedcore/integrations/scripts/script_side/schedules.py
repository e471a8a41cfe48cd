"""Keep the state of learning rate schedulers, also when a run is continued with more epochs.

A scheduler's state includes its length, and most schedulers derive each rate from the previous one.
Restoring that state would leave a linear decay at 0, and let a cosine climb again. So a scheduler
whose length has changed is stepped from its start to the saved position.
"""

from __future__ import annotations

import sys
import warnings
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.opacus import is_from_opacus
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Sequence

_SCHEDULED = ("lr", "momentum", "betas")
"""The settings of an optimizer that PyTorch's schedulers change."""


def has_length(value: object) -> bool:
    """Return whether a value is a scheduler that follows a plan, unlike ``ReduceLROnPlateau``."""
    return _is_scheduler(value) and not hasattr(_unwrap(value), "patience")


def scheduled_optimizers(objects: Sequence[Any]) -> list[Any]:
    """Return the optimizer of each scheduler among the objects."""
    return [value.optimizer for value in without_schedules(objects) if _is_scheduler(value)]


def without_schedules(objects: Sequence[Any]) -> list[Any]:
    """Return the objects, with the schedulers themselves in place of any wrappers."""
    return [_unwrap(value) for value in objects]


def rates_set_by_hand(objects: Sequence[Any]) -> list[float]:
    """Return the learning rates of the optimizers among the objects, if there is no scheduler."""
    if scheduled_optimizers(objects):
        return []
    rates = []
    for value in objects:
        groups = getattr(value, "param_groups", ())
        rates += [float(group["lr"]) for group in groups if group.get("lr") is not None]
    return rates


def with_schedules(objects: Sequence[Any], epochs: float | None) -> list[Any]:
    """Return the objects, with their schedulers wrapped for a script of ``epochs`` epochs.

    The schedulers come last, because they correct the rates that their optimizers restore.
    """
    optimizers = scheduled_optimizers(objects)
    wrapped = [value for value in objects if not has_length(value)]
    for scheduler in filter(has_length, without_schedules(objects)):
        is_alone = optimizers.count(scheduler.optimizer) == 1
        wrapped.append(_Schedule(scheduler, epochs, is_alone=is_alone))
    return wrapped


def can_fast_forward(objects: Sequence[Any]) -> bool:
    """Return whether `fast_forward` works for all schedules in the result of `with_schedules`."""
    return all(value.can_step for value in objects if isinstance(value, _Schedule))


def fast_forward(objects: Sequence[Any], from_epochs: float, to_epochs: float) -> None:
    """Step the schedules among the objects as if the script had trained further epochs."""
    for value in objects:
        if isinstance(value, _Schedule):
            value.fast_forward(from_epochs, to_epochs)


class _Schedule:
    """Saves a scheduler together with the plan that it follows.

    It must be created before the first epoch.
    """

    def __init__(self, scheduler: Any, epochs: float | None, *, is_alone: bool) -> None:
        self.scheduler = scheduler
        self._is_alone = is_alone
        self._start = deepcopy(scheduler.state_dict())
        self._start_groups = [
            {name: deepcopy(group[name]) for name in _SCHEDULED if name in group}
            for group in scheduler.optimizer.param_groups
        ]
        # The state of a LambdaLR does not show its length. Other objects in a state may have their
        # address in their repr.
        length = None if epochs is None else float(epochs)
        self._plan = repr((length, _numbers(self._start)))

    def state_dict(self) -> tuple[str, Any]:
        return self._plan, self.scheduler.state_dict()

    def load_state_dict(self, state: tuple[str, Any]) -> None:
        plan, saved = state
        if plan == self._plan:
            self.scheduler.load_state_dict(saved)
        else:
            self._replay(saved)

    @property
    def can_step(self) -> bool:
        """Whether calling ``step()`` repeatedly gives the rates that the script would get."""
        torch = sys.modules.get("torch")
        if torch is None or not self._is_alone:
            return False
        return isinstance(self.scheduler, torch.optim.lr_scheduler.LRScheduler)

    def fast_forward(self, from_epochs: float, to_epochs: float) -> None:
        # The script may take a step in each epoch, or in each batch.
        steps_taken = _position(self.scheduler.state_dict()) - _position(self._start)
        self._step(round(steps_taken * to_epochs / from_epochs) - steps_taken)

    def _replay(self, saved: Any) -> None:
        scheduler = self.scheduler
        if not self.can_step:
            raise TaskRefusedError(
                f"the schedule has a new length, but its {type(scheduler).__name__} cannot be "
                "continued; start a new run from the last model with spec.task.initialWeights"
            )
        for group, start in zip(scheduler.optimizer.param_groups, self._start_groups, strict=True):
            group.update(deepcopy(start))
        scheduler.load_state_dict(deepcopy(self._start))
        self._step(_position(saved) - _position(self._start))

    def _step(self, steps: int) -> None:
        with warnings.catch_warnings():
            # A step of the scheduler before one of the optimizer.
            warnings.filterwarnings("ignore", "Detected call of")
            for _ in range(steps):
                self.scheduler.step()


def _is_scheduler(value: object) -> bool:
    inner = _unwrap(value)
    return (
        hasattr(getattr(inner, "optimizer", None), "param_groups")
        and hasattr(inner, "step")
        and not hasattr(inner, "param_groups")
        and not is_from_opacus(inner)  # it schedules the noise or the clipping, not the rate
    )


def _unwrap(value: Any) -> Any:
    """Remove a `_Schedule`, or the wrapper of Accelerate."""
    if isinstance(value, _Schedule) or type(value).__name__ == "AcceleratedScheduler":
        return value.scheduler
    return value


def _position(state: Any) -> int:
    """Return the number of steps in a scheduler's state.

    A ``ChainedScheduler`` does not count them itself.
    """
    if "last_epoch" in state:
        return int(state["last_epoch"])
    return _position(state["_schedulers"][0])


def _numbers(value: object) -> list[float]:
    """Return the numbers in nested dicts, lists and tuples."""
    if isinstance(value, int | float):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    numbers = []
    if isinstance(value, list | tuple):
        for item in value:
            numbers += _numbers(item)
    return numbers
