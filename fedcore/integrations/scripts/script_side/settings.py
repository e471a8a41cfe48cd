"""Let the settings in a script's code beat the saved ones, where the script has been edited.

A ``state_dict`` mixes what training has changed with settings, such as the learning rate. So the
client state also has the settings with which the script has reached its loop. If a later process
gets there with others, and its code, arguments or settings files have changed, the user has edited
them. If these are the same, the script has loaded a checkpoint of its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore.integrations.scripts.opened_files import read_settings
from fedcore.integrations.scripts.script_side import link
from fedcore.integrations.scripts.script_side.loaders import is_torch
from fedcore.integrations.scripts.script_side.schedules import reacts_to_metric, without_schedules

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    _Settings = dict[Any, Any]
    _Origin = tuple[str, _Settings] | tuple[str, _Settings, dict[str, str]]
    """The checksum of the code, the settings, and the checksums of any settings files."""

_NO_SETTINGS = {"params", "best", "num_bad_epochs", "cooldown_counter", "last_epoch", "_last_lr"}
"""The parameters of an optimizer, and the progress of a ``ReduceLROnPlateau``."""


class InitialSettings:
    """The settings with which a script has reached its loop, as plain values by name."""

    def __init__(self, settings: _Settings) -> None:
        job = link.process.job
        self._code = "" if job is None else job.code
        self._files = read_settings()
        self._own = settings
        self._applied = settings
        """Its own, or those of an earlier process if `find_edits` has found the same code."""

    def save(self) -> _Origin:
        """Return what a later process compares its settings with."""
        if self._files:
            return self._code, self._applied, self._files
        return self._code, self._applied

    def find_edits(self, saved: _Origin, restored: Mapping[Any, Any]) -> _Settings:
        """Return the settings that the user has edited, which override the ``restored`` ones.

        ``saved`` is what `save` returned in the process that stored the restored settings.
        """
        old = saved[1]
        changed = {
            name: new for name, new in self._own.items() if name not in old or new != old[name]
        }
        if self._is_edited(saved):
            return {
                name: _merge(name, restored.get(name), old.get(name), new)
                for name, new in changed.items()
            }

        # Keep the restored settings, as a process would that had not been restarted.
        self._applied = old
        for name, new in changed.items():
            if new != restored.get(name):
                log_event("setting_kept", setting=name, saved=restored.get(name), at_start=new)
        return {}

    def _is_edited(self, saved: _Origin) -> bool:
        """Return whether the code, its arguments or a settings file have changed since."""
        old_files = saved[2] if len(saved) == 3 else {}
        # Ask again, because the script may have written one of these files meanwhile.
        files = read_settings()
        has_other_file = any(files.get(name, old) != old for name, old in old_files.items())
        return saved[0] != self._code or has_other_file


def _merge(name: Any, saved: Any, old_start: Any, new_start: Any) -> Any:
    """Return the value to go on with. What training has changed stays, as does a rate's decay."""
    if saved == old_start:
        return new_start
    is_rate = name == "lr" and None not in {saved, old_start, new_start}
    # A script that starts at the saved rate has read it from a checkpoint of its own.
    if not is_rate or new_start == saved or not old_start:
        return saved
    return new_start * (saved / old_start)


def find_settings(value: Any) -> GroupSettings | None:
    """Return the settings of an optimizer or of a scheduler without a plan, and otherwise None.

    A scheduler with a plan is stepped again from its start; see `script_side.schedules`.
    """
    if hasattr(value, "param_groups"):
        has_state = bool(getattr(value, "state", None))
        return GroupSettings(lambda: value.param_groups, has_state=has_state)
    if reacts_to_metric(value):
        (scheduler,) = without_schedules([value])
        return GroupSettings(lambda: [vars(scheduler)], has_state=False)
    return None


class GroupSettings:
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
        self._has_state = has_state
        self._initial = [InitialSettings(_plain_settings(group)) for group in read_groups()]
        self._from_code: tuple[bool, list[_Origin]] | None = None
        """The state of an earlier process, if this one has its settings from a checkpoint."""

    def state_dict(self) -> tuple[bool, list[_Origin]]:
        """Return the settings with which the script has reached its loop."""
        return self._from_code or (self._has_state, [initial.save() for initial in self._initial])

    def load_state_dict(self, state: tuple[bool, list[_Origin]]) -> None:
        """Apply the edits since the process that has saved the state."""
        had_state, origins = state
        # The settings come from the script's own checkpoint then, and not from its code.
        if self._has_state and not had_state:
            self._from_code = state
            return
        # The groups that the loop has added come last, and have no initial settings.
        for group, initial, saved in zip(self._read_groups(), self._initial, origins, strict=False):
            for name, value in initial.find_edits(saved, _plain_settings(group)).items():
                _apply_edit(group, name, value)


def _apply_edit(group: dict[str, Any], name: str, value: Any) -> None:
    """Change one restored setting."""
    saved = _to_plain(group.get(name))
    if name in group and value == saved:
        return
    log_event("setting_edited", setting=name, saved=saved, now=value)
    if is_torch(group.get(name), "Tensor"):
        value = group[name].new_full(group[name].shape, value)
    group[name] = value


def _plain_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return copies of the entries that are numbers, texts or None, or sequences of these."""
    entries = {name: _to_plain(value) for name, value in group.items() if name not in _NO_SETTINGS}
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
