"""Keep the state of learning rate schedulers, also when a run is continued with more epochs.

A scheduler's state includes its length, and most schedulers derive each rate from the previous one.
Restoring that state would leave a linear decay at 0, and let a cosine climb again. So a scheduler
whose length or settings have changed is stepped from its start to the saved position.
"""

from __future__ import annotations

import sys
import warnings
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.opacus import is_from_opacus
from fedcore.integrations.scripts.script_side.loaders import is_torch
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Sequence

_SCHEDULED = ("lr", "momentum", "betas")
"""The settings of an optimizer that PyTorch's schedulers change."""


def has_length(value: object) -> bool:
    """Return whether a value is a scheduler that follows a plan, unlike ``ReduceLROnPlateau``."""
    return _is_scheduler(value) and not reacts_to_metric(value)


def reacts_to_metric(value: object) -> bool:
    """Return whether a value is a scheduler like ``ReduceLROnPlateau``."""
    return _is_scheduler(value) and hasattr(_unwrap(value), "patience")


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


def with_schedules(objects: Sequence[Any], length: float | None) -> list[Any]:
    """Return the objects, with their schedulers wrapped for a job of this length.

    The schedulers come last, because they correct the rates that their optimizers restore.
    """
    optimizers = scheduled_optimizers(objects)
    wrapped = [value for value in objects if not has_length(value)]
    for scheduler in filter(has_length, without_schedules(objects)):
        is_only_scheduler = optimizers.count(scheduler.optimizer) == 1
        wrapped.append(PlannedSchedule(scheduler, length, is_only_scheduler=is_only_scheduler))
    return wrapped


class Schedules:
    """Moves the schedulers in a result of `with_schedules` past work that was left out."""

    def __init__(self, objects: Sequence[Any]) -> None:
        self._schedules = [value for value in objects if isinstance(value, PlannedSchedule)]
        self.per_epoch: list[Any] = []
        """Schedulers that step once in an epoch, but do so within its last batch."""
        self._marks: dict[PlannedSchedule, int] = {}

    @property
    def can_skip(self) -> bool:
        """Whether all schedulers can be moved past work that was left out."""
        return all(schedule.can_step for schedule in self._schedules)

    @property
    def steps_taken(self) -> list[int]:
        """The steps of each scheduler since the start of the job. It needs `can_skip`."""
        return [schedule.steps_taken for schedule in self._schedules]

    def move_to(self, steps_taken: Sequence[int]) -> None:
        """Step new schedulers until they have these `steps_taken`."""
        for schedule, steps in zip(self._schedules, steps_taken, strict=True):
            schedule.step(steps)

    def mark(self) -> None:
        """Note the schedulers' positions as a stretch of batches begins, for `extrapolate`."""
        self._marks = {
            schedule: schedule.steps_taken
            for schedule in self._schedules
            if schedule.can_step and schedule.scheduler not in self.per_epoch
        }

    def extrapolate(self, factor: float) -> None:
        """Take ``factor`` times as many further steps as each one has taken since `mark`."""
        for schedule, mark in self._marks.items():
            schedule.step(round((schedule.steps_taken - mark) * factor))

    def fast_forward(self, from_epochs: int, to_epochs: int) -> None:
        """Step the schedulers as if the script had trained on from one epoch count to another."""
        # A script whose schedulers cannot be moved is never stopped for being slow. It still gets
        # here if its round is no longer needed, because such a round is stopped in any case.
        if not self.can_skip:
            return
        # A scheduler may step in each epoch or in each batch, so scale the steps that it has taken.
        for schedule in self._schedules:
            taken = schedule.steps_taken
            schedule.step(round(taken * to_epochs / from_epochs) - taken)


class PlannedSchedule:
    """Saves a scheduler together with the plan that it follows.

    It must be created before the first epoch. ``is_only_scheduler`` says that no other scheduler
    changes the same optimizer.
    """

    def __init__(self, scheduler: Any, length: float | None, *, is_only_scheduler: bool) -> None:
        self.scheduler = scheduler
        self._is_only_scheduler = is_only_scheduler
        self.length = length and float(length)
        self.start = deepcopy(scheduler.state_dict())
        self._start_groups = [
            {name: deepcopy(group[name]) for name in _SCHEDULED if name in group}
            for group in scheduler.optimizer.param_groups
        ]
        # The plan changes if the schedule does. It includes the length, which the state of a
        # LambdaLR does not show. Of the state, it includes only numbers and texts, because other
        # objects may have their address in their repr.
        self.plan = repr((self.length, _plain_values(self.start)))
        self._has_loaded = False

    def state_dict(self) -> tuple[str, Any]:
        """Return the plan, and the scheduler's own state."""
        return self.plan, self.scheduler.state_dict()

    def load_state_dict(self, state: tuple[str, Any]) -> None:
        """Restore the saved state or, if the plan has changed, only its number of steps."""
        plan, saved = state
        if plan == self.plan:
            self.scheduler.load_state_dict(saved)
        else:
            self._replay(saved)

        # No state shows an edited function. Only a new process can have one.
        if not self._has_loaded and self.can_step and _has_other_function(self.scheduler):
            self._replay(saved)
        self._has_loaded = True

    @property
    def can_step(self) -> bool:
        """Whether calling ``step()`` repeatedly gives the rates that the script would get."""
        torch = sys.modules.get("torch")
        if torch is None or not self._is_only_scheduler:
            return False
        return isinstance(self.scheduler, torch.optim.lr_scheduler.LRScheduler)

    @property
    def steps_taken(self) -> int:
        """The scheduler's steps since the start of the job."""
        return _position(self.scheduler.state_dict()) - _position(self.start)

    def _replay(self, saved: Any) -> None:
        """Reset the scheduler and its rates, and step it as far as the saved state had come."""
        scheduler = self.scheduler
        if not self.can_step:
            raise TaskRefusedError(
                "the learning rate schedule has a new length or new settings, but its "
                f"{type(scheduler).__name__} cannot be continued; undo the change, or start a new "
                "run from the last model with spec.task.initialWeights"
            )
        for group, start in zip(scheduler.optimizer.param_groups, self._start_groups, strict=True):
            group.update(deepcopy(start))
        scheduler.load_state_dict(deepcopy(self.start))
        self.step(_position(saved) - _position(self.start))

    def step(self, steps: int) -> None:
        """Step the scheduler this many times, without its optimizer."""
        with warnings.catch_warnings():
            # PyTorch warns if a scheduler steps before its optimizer has.
            warnings.filterwarnings("ignore", "Detected call of")
            for _ in range(steps):
                self.scheduler.step()


def _is_scheduler(value: object) -> bool:
    """Return whether a value steps the settings of an optimizer, without being one itself."""
    inner = _unwrap(value)
    return (
        hasattr(getattr(inner, "optimizer", None), "param_groups")
        and hasattr(inner, "step")
        and not hasattr(inner, "param_groups")  # a wrapper around an optimizer has these
        and not is_from_opacus(inner)  # it schedules the noise or the clipping, not the rate
    )


def _unwrap(value: Any) -> Any:
    """Remove a `PlannedSchedule`, or the wrapper of Accelerate."""
    if isinstance(value, PlannedSchedule) or type(value).__name__ == "AcceleratedScheduler":
        return value.scheduler
    return value


def _position(state: Any) -> int:
    """Return the number of steps in a scheduler's state.

    A ``ChainedScheduler`` does not count them itself.
    """
    if "last_epoch" in state:
        return int(state["last_epoch"])
    return _position(state["_schedulers"][0])


def _has_other_function(scheduler: Any) -> bool:
    """Return whether the functions of a ``LambdaLR`` give other rates than it has restored."""
    if not isinstance(scheduler, sys.modules["torch"].optim.lr_scheduler.LambdaLR):
        return False
    functions = zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
    rates = [base_rate * function(scheduler.last_epoch) for base_rate, function in functions]
    return rates != list(scheduler.get_last_lr())


def _plain_values(value: Any) -> list[float | str]:
    """Return the numbers and texts in nested dicts, lists and tuples."""
    if isinstance(value, int | float | str):
        return [value]
    if is_torch(value, "Tensor"):
        value = value.flatten().tolist()
    if isinstance(value, dict):
        value = list(value.items())  # the milestones of a MultiStepLR are keys
    values = []
    if isinstance(value, list | tuple):
        for item in value:
            values += _plain_values(item)
    return values
