"""The variables that a script's loop changes and later reads, such as ``step`` or ``losses``.

They are those of the script's modules, and of its frames that lead to the loop or to the batches.
A *snapshot* has what differs from the start of the loop, so a setting that the loop leaves alone
follows the code. It is restored whole, or the script is stopped.

Within an epoch, there are two. A resumed epoch runs the top of its body with that of the epoch's
start, as the data's order may depend on it, and gets the later one when its batches begin.
"""

from __future__ import annotations

import ctypes
import inspect
import re
import sys
from collections import deque
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.text import first_names
from fedcore.integrations.scripts.script_side.loaders import is_loader, is_torch
from fedcore.integrations.scripts.script_side.model import TreeModel
from fedcore.integrations.scripts.script_side.trees import named_leaves
from fedcore.integrations.scripts.script_side.variables.bytecode import live_names
from fedcore.integrations.scripts.script_side.variables.enumeration import Enumeration
from fedcore.integrations.scripts.script_side.variables.holders import Holder, Marker
from fedcore.integrations.scripts.script_side.variables.watch import (
    SCALARS,
    Address,
    ObjectWatch,
    Pickled,
    belongs_to_job,
    has_position,
    reads_batches,
)
from fedcore.tasks.errors import ResumeError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from types import FrameType

    from fedcore.integrations.scripts.script_side.model import ScriptModel
    from fedcore.integrations.scripts.script_side.variables.script_code import ScriptCode

_SPENT_PRIVACY = re.compile("spent|privacy|accountant", re.IGNORECASE)
_MAX_NAMES = 3


class Slot(NamedTuple):
    """A place for a value: a variable, an attribute, an entry, or the content of an object."""

    holder: str | Address
    """The name of a module or a function, or the address of an object."""
    key: Any

    @property
    def name(self) -> str:
        """The variable to which it belongs."""
        return str(self.key if isinstance(self.holder, str) else self.holder[0][1])


class VariableSnapshot(NamedTuple):
    """The script's variables at one moment."""

    pickled: Pickled
    """The values by slot, and the slots whose values each process makes for itself."""
    lost: list[str]
    """The variables whose content could not be saved."""
    iterators: list[str]
    """The variables in which the loop has put an iterator."""
    other_passes: list[str]
    """Those of them that the top of the epoch creates, and that its batches read on the side."""
    rows: dict[Slot, tuple[int, int]]
    """What `_describe_rows` says of the start, for the slots that had rows."""
    settings: list[Slot]
    """The numbers and texts that the top of the epoch has set, and its batches have not changed."""


class SavedVariables(NamedTuple):
    """The variables' part of a client state."""

    now: VariableSnapshot
    at_epoch_start: VariableSnapshot | None
    """None between two epochs."""
    code: str


class OwnVariables:
    """Watches a script's variables from the moment that it reaches its loop.

    Parameters
    ----------
    code : ScriptCode
    checksum : str
        That of the script's code and arguments.
    model : ScriptModel
    passed : sequence
        The objects whose state the loop saves in any case.
    is_on : bool
        If false, no variable ever counts as changed.
    """

    def __init__(
        self,
        code: ScriptCode,
        checksum: str,
        model: ScriptModel,
        passed: Sequence[Any],
        *,
        is_on: bool,
    ) -> None:
        self.is_on = is_on
        self._code = code
        self._checksum = checksum
        self._model = model
        self._start = self._read_variables()
        self._watch = ObjectWatch(code, _list_kept(model, passed), self._start)
        self._first_iterators = [Slot(address, None).name for address in self._watch.iterators]
        self._at_epoch_start: VariableSnapshot | None = None
        self._within_epoch: SavedVariables | None = None
        self._live_at_epoch_start: set[Slot] = set()
        self._at_batches: dict[Slot, Any] | None = None
        """The numbers and texts when the batches last began; None if they never have."""
        self._saved_slots: list[Slot] = []
        """Those that had changed when `save` was called last."""
        self._enumeration: Enumeration | None = None
        self._has_trained = False
        self._left_iterators: list[str] = []
        """`VariableSnapshot.iterators` of the latest one that was restored."""

    # -- the places of the loop --------------------------------------------------------------------

    def begin_epoch(self, *, is_resumed: bool, is_known: bool) -> None:
        """Note the variables with which an epoch begins, unless `restore` has given it them.

        ``is_known`` is false for a resumed epoch of a run that has not stored them.
        """
        # A script that does not call `fedcore.batches` is never saved within an epoch.
        may_have_batches = not self._has_trained or self._at_batches is not None
        self._has_trained = True
        self._live_at_epoch_start = set(self._read_variables())
        if not is_resumed:
            self._at_epoch_start = None
        if may_have_batches and self._at_epoch_start is None:
            self._at_epoch_start = self._take(self._find_changes(), is_within_epoch=False)
        if is_resumed and is_known:
            self._enumeration = Enumeration(self._code.namespaces.values())

    def begin_batches(self, left_out: int) -> None:
        """Note what the top of the epoch has set. Its batches begin after so many."""
        variables = self._read_variables()
        self._at_batches = {slot: value for slot, value in variables.items() if _is_plain(value)}
        if self._enumeration is not None:
            self._enumeration.end(left_out)
            self._enumeration = None

    def save(self, *, is_within_epoch: bool) -> SavedVariables:
        """Return copies of the variables."""
        at_start = self._at_epoch_start if is_within_epoch else None
        changes = self._find_changes()
        self._saved_slots = list(changes)
        now = self._take(changes, is_within_epoch=is_within_epoch)
        return SavedVariables(now, at_start, self._checksum)

    def restore(self, saved: SavedVariables, *, is_at_batches: bool) -> None:
        """Go back to a result of `save`, or to the start of its epoch. Raises `ResumeError`."""
        self._at_epoch_start = saved.at_epoch_start
        self._within_epoch = saved
        if is_at_batches or saved.at_epoch_start is None:
            self.restore_within_epoch()
        else:
            self._restore(saved.at_epoch_start, skipped=())

    def restore_within_epoch(self) -> None:
        """Complete a `restore` that has gone only to the start of an epoch."""
        saved = self._within_epoch
        self._within_epoch = None
        if saved is None:
            return
        # After an edit, such as of a rate in the arguments, the top of the epoch knows better.
        is_edited = saved.code != self._checksum
        self._restore(saved.now, skipped=saved.now.settings if is_edited else ())

    def has_changes(self) -> bool:
        """Return whether the latest `save` has found anything."""
        return bool(self._saved_slots)

    def has_changed_module(self) -> bool:
        """Return whether it has found parameters, as of a teacher or a moving average."""
        return any("_parameters" in slot.holder[1:] for slot in self._saved_slots)

    def has_rate_from_iterator(self) -> bool:
        """Return whether the code takes a rate from an iterator that it had before the loop."""
        return any(map(self._code.takes_rate_from, self._first_iterators))

    def list_iterators(self) -> list[str]:
        """Return the variables with iterators, which start over in a new process."""
        return sorted({*self._first_iterators, *self._left_iterators})

    # -- saving ------------------------------------------------------------------------------------

    def _take(self, changes: Mapping[Slot, Any], *, is_within_epoch: bool) -> VariableSnapshot:
        values = {
            slot: value
            for slot, value in changes.items()
            if not self._is_made_anew(slot, value, is_within_epoch=is_within_epoch)
        }
        left = [slot for slot in changes if slot not in values]
        lost: list[Slot] = []
        pickled = self._try_dump(values, left)
        if pickled is None:
            # A new writer or progress bar has no state that training needs, but a list may.
            failed = [slot for slot in values if self._try_dump({slot: values[slot]}, []) is None]
            lost = [slot for slot in failed if self._holds_state(values[slot])]
            for slot in failed:
                del values[slot]
            pickled = self._try_dump(values, left + failed)
            assert pickled is not None

        iterators = [slot for slot in left if has_position(changes[slot])]
        other_passes = [
            slot
            for slot in iterators
            if is_within_epoch and self._is_set_at_top(slot) and not reads_batches(changes[slot])
        ]
        rows = {slot: self._describe_rows(slot) for slot in values if _has_plain_key(slot)}
        settings = [
            slot
            for slot, value in (self._at_batches or {}).items()
            if is_within_epoch and _is_plain(values.get(slot, [])) and values[slot] == value
        ]
        return VariableSnapshot(
            pickled,
            sorted({slot.name for slot in lost}),
            sorted({slot.name for slot in iterators}),
            sorted({slot.name for slot in other_passes}),
            {slot: description for slot, description in rows.items() if description},
            settings,
        )

    def _try_dump(self, values: Mapping[Slot, Any], left: Sequence[Slot]) -> Pickled | None:
        try:
            entries = [(*slot, value) for slot, value in values.items()]
            return self._watch.dump((entries, list(map(tuple, left))))
        except Exception:  # noqa: BLE001 - the objects of any library
            return None

    def _find_changes(self) -> dict[Slot, Any]:
        """Return the values that differ from the start of the loop."""
        if not self.is_on:
            return {}
        changes = {
            slot: value
            for slot, value in self._read_variables().items()
            if value is not self._start.get(slot, Marker.ABSENT)
        }
        for address, holder in self._watch.holders.items():
            changes |= {Slot(address, key): value for key, value in holder.find_changes().items()}
        return changes

    def _is_made_anew(self, slot: Slot, value: Any, *, is_within_epoch: bool = False) -> bool:
        """Return whether a value belongs to this process, so that no snapshot touches it."""
        if self._watch.knows(value):
            return False
        if belongs_to_job(value) or self._code.belongs_to_process(slot.key, value):
            return True
        # The top of the epoch has created this data, and does so again.
        is_data = is_loader(value) or is_torch(value, "utils.data.Dataset")
        if is_data and is_within_epoch:
            return self._is_set_at_top(slot)
        # A script may pass new arrays to `fedcore.sync`, which then get the global model.
        is_tree = isinstance(self._model, TreeModel) and not isinstance(value, SCALARS)
        return is_tree and any(value is part for part in _list_tree(self._model.value))

    def _is_set_at_top(self, slot: Slot) -> bool:
        """Return whether a slot is a variable that each epoch assigns before it reads it."""
        return isinstance(slot.holder, str) and slot not in self._live_at_epoch_start

    def _holds_state(self, value: Any) -> bool:
        is_container = isinstance(value, dict | list | tuple | set | deque)
        return is_container or self._code.defines(type(value))

    def _describe_rows(self, slot: Slot) -> tuple[int, int] | None:
        """Return the length and a hash of the list or array that a slot had at the start."""
        if isinstance(slot.holder, str):
            holder = self._watch.holder_of(self._start.get(slot))
        else:
            holder = self._watch.find_holder(slot.holder)
            if holder is not None and slot.key is not Marker.CONTENT:
                holder = self._watch.holder_of(holder.start.get(slot.key))
        return None if holder is None else holder.first_rows

    # -- restoring ---------------------------------------------------------------------------------

    def _restore(self, snapshot: VariableSnapshot, skipped: Sequence[Slot]) -> None:
        if snapshot.lost:
            raise ResumeError(
                f"the script cannot go on where it was, because its variable "
                f"{first_names(snapshot.lost, _MAX_NAMES)} holds something that cannot be pickled, "
                "such as an open file or an iterator; create that before the loop, or keep it in "
                "a variable of its own"
            )
        if snapshot.other_passes:
            raise ResumeError(
                "the script cannot go on within its epoch, because the iterator in its variable "
                f"{first_names(snapshot.other_passes, _MAX_NAMES)} would start over; pass all data "
                "to fedcore.batches, as in fedcore.batches(zip(source, target))"
            )
        try:
            entries, left = self._watch.load(snapshot.pickled)
        except (KeyError, AttributeError, ImportError) as error:
            raise ResumeError(
                "the script's saved variables refer to something that it no longer has; undo the "
                "edit, or start a new run from the last model with spec.task.initialWeights",
                repr(error),
            ) from error
        values = {Slot(holder, key): value for holder, key, value in entries}
        untouched = {*left, *skipped, *self._find_other_data(snapshot)}
        self._left_iterators = snapshot.iterators

        scopes = self._list_scopes()
        current = self._find_changes()
        for slot in {**current, **values}:
            holder = self._find_holder(slot, scopes)
            if holder is None or slot in untouched or self._must_keep(slot, current):
                continue
            if slot in values:
                holder.put(slot.key, values[slot])
            elif isinstance(slot.holder, tuple):
                holder.reset(slot.key)
            elif slot in self._start:
                holder.put(slot.key, self._start[slot])

    def _find_holder(self, slot: Slot, scopes: Mapping[str, Holder]) -> Holder | None:
        if isinstance(slot.holder, str):
            return scopes.get(slot.holder)
        return self._watch.find_holder(slot.holder)

    def _must_keep(self, slot: Slot, current: Mapping[Slot, Any]) -> bool:
        """Return whether this process has a value that no restore may take back."""
        if slot not in current:
            return False
        is_spent = self._has_trained and _SPENT_PRIVACY.search(f"{slot.name} {slot.key!s:.100}")
        return bool(is_spent) or self._is_made_anew(slot, current[slot])

    def _find_other_data(self, snapshot: VariableSnapshot) -> list[Slot]:
        """Return the slots whose rows the loop has changed, but which now start with other rows.

        A script that shuffles its data would otherwise get the old data back. The slots of the
        same length count too, since labels must stay in the order of their inputs.
        """
        lengths = {
            rows[0] for slot, rows in snapshot.rows.items() if self._describe_rows(slot) != rows
        }
        return [slot for slot, rows in snapshot.rows.items() if rows[0] in lengths]

    # -- the variables of modules and frames -------------------------------------------------------

    def _read_variables(self) -> dict[Slot, Any]:
        return {
            Slot(name, key): value
            for name, scope in self._list_scopes().items()
            for key, value in scope.start.items()
        }

    def _list_scopes(self) -> dict[str, Holder]:
        """Return the live variables of the script's modules and of its running functions."""
        code = self._code
        live = {
            name: code.shared_globals[name] | code.stored_attributes for name in code.namespaces
        }
        scopes: dict[str, Holder] = {}
        for frame in reversed(code.list_frames()):
            module = frame.f_globals["__name__"]
            function = frame.f_code
            if function.co_flags & inspect.CO_OPTIMIZED:
                names = {*live_names(frame), *function.co_cellvars, *function.co_freevars}
                scopes[f"{module}:{function.co_qualname}"] = _Scope(frame.f_locals, names, frame)
            elif module in live:
                live[module] |= live_names(frame)
        for module, names in live.items():
            scopes[module] = _Scope(code.namespaces[module], names)
        return scopes


class _Scope(Holder):
    """Some variables of a module, or of a function's ``frame``, as they are now."""

    def __init__(self, variables: Any, names: set[str], frame: FrameType | None = None) -> None:
        names = {name for name in names if name in variables and not _is_internal(name)}
        super().__init__({name: variables[name] for name in sorted(names)})
        self._variables = variables
        self._frame = frame

    def put(self, key: Any, value: Any) -> None:
        if self._frame is None:
            self._variables[key] = value
            return
        self._frame.f_locals[key] = value
        # Before Python 3.13, `f_locals` is a copy, which can be written back once for each read.
        if sys.version_info < (3, 13):
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), 0)


def _is_internal(name: str) -> bool:
    """Return whether a variable is Python's own, or a cache, which may grow to the data's size."""
    return name.startswith(("__", ".")) or name == "enumerate" or "cache" in name.lower()


def _is_plain(value: Any) -> bool:
    return isinstance(value, SCALARS)


def _has_plain_key(slot: Slot) -> bool:
    return isinstance(slot.key, int | str | Marker)


def _list_tree(tree: Any) -> list[Any]:
    return [tree, *named_leaves(tree).values()]


def _list_kept(model: ScriptModel, passed: Sequence[Any]) -> dict[Slot, Any]:
    """Return the model, the passed objects, and the parts that their states cover."""
    kept = _list_tree(model.value) if isinstance(model, TreeModel) else []
    for value in (model.value, *passed):
        kept += _list_stateful_parts(value, set())
    return {
        Slot("", f"{type(value).__name__} {number}"): value for number, value in enumerate(kept)
    }


def _list_stateful_parts(value: Any, seen: set[int]) -> Iterator[Any]:
    """Yield an object, and a module's parts or what a wrapper of a scheduler or optimizer wraps."""
    if id(value) in seen:
        return
    seen.add(id(value))
    yield value
    if is_torch(value, "nn.Module"):
        yield from (*value.modules(), *value.parameters(), *value.buffers())
        return
    attributes = getattr(value, "__dict__", {})
    wrapped = [attributes.get("optimizer"), attributes.get("scheduler"), attributes.get("scaler")]
    for inner in filter(None, [*wrapped, *attributes.get("_schedulers", ())]):
        yield from _list_stateful_parts(inner, seen)
