"""Bring a script's client state of an earlier format to the newest, as it is loaded.

The state is a pickle that only the script's process can read, and whose parts are told apart by
their positions. So a migration of the state directory cannot convert it. The next round saves it in
the newest format.

A part that an earlier format did not save keeps the value with which the script has reached its
loop.
"""

from __future__ import annotations

import pickle
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.integrations.scripts.checks.replayed_data import ReplayCheck
from fedcore.integrations.scripts.script_side.loaders import samplers_of
from fedcore.integrations.scripts.script_side.parts import PartKind
from fedcore.integrations.scripts.script_side.schedules import PlannedSchedule
from fedcore.integrations.scripts.script_side.settings import GroupSettings

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.integrations.scripts.script_side.parts import StatePart


class SavedState(NamedTuple):
    """A client state, without the number of its format."""

    accelerators: Any
    part_count: int
    values: dict[int, Any]
    """By the position of their part."""
    variables: Any = None
    """The script's own variables, since format 4."""


def upgrade_state(stored: tuple[Any, ...], parts: Sequence[StatePart]) -> SavedState:
    """Return an unpickled state as the newest format has it, for a script with these parts."""
    # Formats 1 and 2 begin with no number.
    if isinstance(stored[0], int):
        return SavedState(*stored[1:])
    saved = SavedState(*stored)
    if not any(map(_is_old_loop_state, saved.values.values())):
        return saved

    old_positions = _list_parts_of_format_1(parts)
    if saved.part_count != len(old_positions):
        return SavedState(saved.accelerators, -1, {})  # the script passes other objects
    values = {}
    for old_position, value in saved.values.items():
        position = old_positions[old_position]
        if _is_old_loop_state(value):
            values[position] = _upgrade_loop_state(value, parts, old_positions)
        else:
            values[position] = _upgrade_value(value, parts[position])
    return SavedState(saved.accelerators, len(parts), values)


def _list_parts_of_format_1(parts: Sequence[StatePart]) -> list[int]:
    """Return the positions of the parts that format 1 has saved.

    It had no settings. Of a loader's generators, it had only the attributes named ``generator`` of
    the loader itself and of its samplers.
    """
    loaders = {id(part.loader): part.loader for part in parts if part.loader is not None}
    unmatched = [
        (id(loader), id(getattr(holder, "generator", None)))
        for loader in loaders.values()
        for holder in (loader, *samplers_of(loader))
    ]
    positions = []
    for position, part in enumerate(parts):
        if isinstance(part.owner, GroupSettings):
            continue
        if part.loader is not None and part.kind is PartKind.GENERATOR:
            generator = (id(part.loader), id(part.owner))
            if generator not in unmatched:
                continue
            unmatched.remove(generator)  # a dataset may hold the same one again
        positions.append(position)
    return positions


def _is_old_loop_state(value: Any) -> bool:
    """Return whether a value is the loop's own state in format 1, with samples but no flag."""
    match value:
        case ({"data_order": _, "skipped_epochs": _}, int() | None, dict()):
            return True
    return False


def _upgrade_loop_state(state: Any, parts: Sequence[StatePart], old_positions: list[int]) -> Any:
    """Say that the samples are known, and add the new generators to the order of the epoch."""
    position, samples, rule_state = state
    if position["data_order"]:
        ordering = [number for number, part in enumerate(parts) if part.kind is not PartKind.OTHER]
        old_ordering = [number for number in ordering if number in old_positions]
        old_values = pickle.loads(position["data_order"])  # noqa: S301 - the script's own state
        saved = dict(zip(old_ordering, old_values, strict=True))
        # A new part may be the same generator as a saved one, so restore those before it is read.
        for number, value in saved.items():
            if parts[number].kind is PartKind.GENERATOR:
                parts[number].set(value)
        values = [saved[number] if number in saved else parts[number].get() for number in ordering]
        position = position | {"data_order": pickle.dumps(values)}
    return position, (samples, samples is not None), rule_state


def _upgrade_value(value: Any, part: StatePart) -> Any:
    """Return the value of one part. Initial settings are taken to be those of this process."""
    if isinstance(part.owner, ReplayCheck):
        return value, None
    if isinstance(part.owner, PlannedSchedule):
        plan, scheduler_state = value
        is_same_plan = plan == repr((part.owner.length, _list_numbers(part.owner.start)))
        return part.owner.plan if is_same_plan else plan, scheduler_state
    match value:
        case {"training": training, "requires_grad": requires_grad, "personal": _}:  # PyTorch
            flags = {"training": training, "requires_grad": requires_grad}
            return value | {"flags": flags, "initial_flags": part.get()["initial_flags"]}
        case {"variables": _, "batches_in_logs": _}:  # Keras
            return value | {"initial_rate": part.get()["initial_rate"]}
    return value


def _list_numbers(value: object) -> list[float]:
    """Return the numbers in a scheduler's state, from which format 1 has made its plan."""
    if isinstance(value, int | float):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        return [number for item in value for number in _list_numbers(item)]
    return []
