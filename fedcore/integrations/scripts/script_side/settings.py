"""Let the settings in a script's code beat the saved ones, where the script has been edited.

A ``state_dict`` mixes what training has changed with settings, such as the learning rate. So the
client state also has the settings with which the script has reached its loop. If a later process
gets there with others, the user has edited them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.process.log import log_event
from fedcore.integrations.scripts.script_side.loaders import is_torch
from fedcore.integrations.scripts.script_side.schedules import reacts_to_metric, without_schedules

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence


def merge_setting(saved: Any, old_start: Any, new_start: Any) -> Any:
    """Return the saved value if training has changed it, and otherwise that of today's code."""
    return new_start if saved == old_start else saved


def merge_rate(saved: float, old_start: float, new_start: float) -> float:
    """Return the learning rate to go on with. An edit keeps the decay that training has applied."""
    if saved == old_start:
        return new_start
    # A script that starts at the saved rate has read it from a checkpoint of its own.
    if new_start in {old_start, saved} or not old_start:
        return saved
    return new_start * (saved / old_start)


def find_settings(value: Any) -> InitialSettings | None:
    """Return the settings of an optimizer or of a scheduler without a plan, and otherwise None.

    A scheduler with a plan is stepped again from its start; see `script_side.schedules`.
    """
    if hasattr(value, "param_groups"):
        has_state = bool(getattr(value, "state", None))
        return InitialSettings(lambda: value.param_groups, has_state=has_state)
    if reacts_to_metric(value):
        (scheduler,) = without_schedules([value])
        return InitialSettings(lambda: [vars(scheduler)], has_state=False)
    return None


class _Start(NamedTuple):
    """An object as it was when the script reached its loop."""

    groups: list[dict[str, Any]]
    has_state: bool


class InitialSettings:
    """The settings of an object before the loop. Load them right after the object's own state.

    Parameters
    ----------
    read_groups : callable () -> sequence of dict
        Returns the dicts in which the object keeps its settings.
    has_state : bool
        Whether an optimizer already has a state for its parameters.
    """

    def __init__(
        self, read_groups: Callable[[], Sequence[dict[str, Any]]], *, has_state: bool
    ) -> None:
        self._read_groups = read_groups
        self._start = _Start(list(map(_plain_settings, read_groups())), has_state)

    def state_dict(self) -> tuple[Any, ...]:
        """Return the settings with which this process has reached its loop."""
        return tuple(self._start)

    def load_state_dict(self, state: tuple[Any, ...]) -> None:
        """Apply the edits since the process that has saved the state."""
        old_start = _Start(*state)
        # The settings come from the script's own checkpoint then, and not from its code.
        if self._start.has_state and not old_start.has_state:
            return
        # The groups that the loop has added come last, and have no initial settings.
        groups = zip(self._read_groups(), old_start.groups, self._start.groups, strict=False)
        for group, old_settings, new_settings in groups:
            for name, new_value in new_settings.items():
                if new_value != old_settings.get(name) or name not in group:
                    _apply_edit(group, name, old_settings.get(name), new_value)


def _apply_edit(group: dict[str, Any], name: str, old_start: Any, new_start: Any) -> None:
    """Change one restored setting, whose initial value has been edited."""
    restored = group.get(name)
    saved = _to_plain(restored)
    is_rate = name == "lr" and None not in {saved, old_start, new_start}
    merge = merge_rate if is_rate else merge_setting
    value = merge(saved, old_start, new_start)
    if name in group and value == saved:
        return
    log_event("setting_edited", setting=name, saved=saved, now=value)
    if is_torch(restored, "Tensor"):
        value = group[name].new_full(group[name].shape, value)
    group[name] = value


def _plain_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return copies of the entries that are numbers, texts or None, or sequences of these."""
    entries = {name: _to_plain(value) for name, value in group.items() if name != "params"}
    return {name: value for name, value in entries.items() if _is_plain(value)}


def _to_plain(value: Any) -> Any:
    """Return a tensor with one element as a number, and a copy of a list."""
    if is_torch(value, "Tensor") and value.numel() == 1:
        return value.item()
    return list(value) if isinstance(value, list) else value


def _is_plain(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, int | float | str)
