"""Let a script whose worker has lost its disk go on at its position in the job.

Each update comes with that position, which the coordinator keeps. From it follow the epoch, the
steps and the schedules. The optimizer's moments, the order of the data and the script's own
variables start over. A script that needs more than that gives no position, and cannot rejoin.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from fedcore.integrations.scripts.script_side.loaders import is_generator, is_loader, is_torch
from fedcore.integrations.scripts.script_side.schedules import (
    has_length,
    rates_set_by_hand,
    reacts_to_metric,
    without_schedules,
)
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.integrations.scripts.script_side.handover import Handover
    from fedcore.integrations.scripts.script_side.model import ScriptModel
    from fedcore.integrations.scripts.script_side.report import TrainingReport
    from fedcore.integrations.scripts.script_side.schedules import Schedules
    from fedcore.integrations.scripts.script_side.stages import ScriptPosition

_COUNTERS = ("rounds", "epoch", "skipped_epochs", "batch", "step", "first_step_of_epoch")
"""The fields of `ScriptPosition` with which a position begins. The samples follow, or 0, and then
the steps of each scheduler."""


class RejoiningLoop(Protocol):
    """What `Rejoining` needs of the loop; see `script_side.loop.Loop`."""

    model: ScriptModel
    objects: tuple[Any, ...]
    position: ScriptPosition
    schedules: Schedules
    handover: Handover
    report: TrainingReport


class Rejoining:
    """Reads and sets the position of a loop. Create it before the first epoch."""

    def __init__(self, loop: RejoiningLoop) -> None:
        self._loop = loop
        self._objects = without_schedules(loop.objects)
        self._first_rates = rates_set_by_hand(self._objects)
        self._steps_at_pause: list[int] = []
        self._steps_after_pause: list[int] | None = None
        """What each scheduler has stepped in the code after the latest `fedcore.sync`."""

    def note_pause(self) -> None:
        """Note that `fedcore.sync` ends an epoch whose body goes on."""
        if self._loop.schedules.can_skip:
            self._steps_at_pause = self._loop.schedules.steps_taken

    def note_rest_of_epoch(self) -> None:
        """Note that this body has ended."""
        if self._loop.schedules.can_skip:
            pairs = zip(self._steps_at_pause, self._loop.schedules.steps_taken, strict=True)
            self._steps_after_pause = [now - before for before, now in pairs]

    def describe(self, *, is_paused: bool) -> list[int] | None:
        """Return the position, or None if that is not enough. Save the client state first."""
        loop = self._loop
        if not self._follows_plan() or not self._trains_only_the_model():
            return None
        steps = loop.schedules.steps_taken
        # A scheduler may have yet to step in this epoch, as it did in the one before.
        if is_paused and steps:
            if self._steps_after_pause is None:
                return None
            steps = list(map(sum, zip(steps, self._steps_after_pause, strict=True)))
        samples = int(loop.report.samples or 0) if loop.report.knows_samples else 0
        return [*(getattr(loop.position, name) for name in _COUNTERS), samples, *steps]

    def _follows_plan(self) -> bool:
        """Return whether the position decides the learning rates."""
        loop = self._loop
        if loop.handover.code.sets_rate or any(map(reacts_to_metric, self._objects)):
            return False
        if not loop.schedules.can_skip or rates_set_by_hand(self._objects) != self._first_rates:
            return False
        # Without an optimizer, any of the script's values may be a rate.
        if not self._first_rates and not any(map(has_length, self._objects)):
            has_objects = not all(map(_has_no_training_state, self._objects))
            return not has_objects and not loop.handover.variables.has_changes()
        return all(map(_has_set_the_rates, filter(has_length, self._objects)))

    def _trains_only_the_model(self) -> bool:
        """Return whether all that the script has learned is in the global model."""
        loop = self._loop
        has_other_module = any(is_torch(value, "nn.Module") for value in self._objects)
        if has_other_module or loop.handover.variables.has_changed_module():
            return False
        return loop.model.is_replaceable() and not loop.handover.opacus.is_used

    def move_to(self, position: Sequence[int]) -> None:
        """Bring a loop that has its first state to a result of `describe`."""
        loop = self._loop
        samples, *steps = position[len(_COUNTERS) :]
        if not loop.schedules.can_skip or len(steps) != len(loop.schedules.steps_taken):
            raise TaskRefusedError(
                "the script has other schedulers than in earlier rounds; undo that, or start a new "
                "run"
            )
        vars(loop.position).update(zip(_COUNTERS, position, strict=False))
        loop.position.data_order = loop.handover.state.save_data_order()
        loop.schedules.move_to(steps)
        if samples and not loop.report.knows_samples:
            loop.report.samples = samples
            loop.report.knows_samples = True


def _has_no_training_state(value: Any) -> bool:
    is_loop_part = type(value).__module__.startswith("fedcore.")
    return is_loop_part or is_loader(value) or is_generator(value)


def _has_set_the_rates(scheduler: Any) -> bool:
    """Return whether nothing else has changed the rates of a scheduler, as a warm-up may."""
    rates = [group["lr"] for group in scheduler.optimizer.param_groups]
    return list(map(float, rates)) == list(map(float, scheduler.get_last_lr()))
