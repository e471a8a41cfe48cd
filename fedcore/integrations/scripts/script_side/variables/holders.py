"""What has changed in one of the script's objects since the loop began, and how to put that back.

An object is changed in place, because the script's other objects and closures may refer to it.
"""

from __future__ import annotations

import itertools
import operator
import sys
from collections import deque
from contextlib import nullcontext
from copy import deepcopy
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_64_intdigest

from fedcore.integrations.scripts.checks.replayed_data import plain_bytes
from fedcore.tasks.errors import ResumeError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from fedcore.integrations.scripts.script_side.parts import StatePart

_NUMPY_SAMPLE = 2**18
_TORCH_SAMPLE = 2**10
"""How many values of a larger array are compared. PyTorch also counts the writes to a tensor."""
_MAX_COPIED_BYTES = 2**16


class Marker(Enum):
    """Stands where the script has no key or no value."""

    CONTENT = auto()
    """The only key of an object that is saved whole."""
    ABSENT = auto()
    """The value of an entry that does not exist."""


class Holder:
    """An object whose changes are found by key. This base never changes, like a tuple."""

    first_rows: tuple[int, int] | None = None
    """For a list or an array with rows: their number at the start, and a hash of an array."""

    def __init__(self, start: Mapping[Any, Any]) -> None:
        self.start = start
        """The values that it had when the loop began, by key."""

    def find_changes(self) -> dict[Any, Any]:
        """Return the values that differ from the start, by key."""
        return {}

    def put(self, key: Any, value: Any) -> None:
        """Restore one value from `find_changes`."""
        raise NotImplementedError

    def reset(self, key: Any) -> None:
        """Give one key the value that it had at the start."""
        self.put(key, self.start.get(key, Marker.ABSENT))


class Entries(Holder):
    """A dict, or the attributes of an object. ``read`` returns a copy of the entries."""

    def __init__(
        self, read: Callable[[], dict[Any, Any]], write: Callable[[Any, Any], None]
    ) -> None:
        super().__init__(read())
        self._read = read
        self._write = write

    def find_changes(self) -> dict[Any, Any]:
        """Return the entries that have been added, replaced or removed."""
        current = self._read()
        removed = {key: Marker.ABSENT for key in self.start if key not in current}
        return removed | {
            key: value
            for key, value in current.items()
            if value is not self.start.get(key, Marker.ABSENT)
        }

    def put(self, key: Any, value: Any) -> None:
        """Set or remove one entry."""
        self._write(key, value)


def hold_dict(entries: dict[Any, Any], is_watched: Callable[[Any], bool] | None = None) -> Entries:
    """Return the holder of a dict, or of some of its keys."""

    def read() -> dict[Any, Any]:
        copy = dict(entries)  # at once, because a loader's thread may be adding to it
        return {key: copy[key] for key in filter(is_watched, copy)} if is_watched else copy

    def write(key: Any, value: Any) -> None:
        if value is Marker.ABSENT:
            entries.pop(key, None)
        else:
            entries[key] = value

    return Entries(read, write)


def hold_attributes(owner: Any, names: list[str]) -> Entries:
    """Return the holder of attributes that are in no writable dict, as those of a class."""

    def read() -> dict[str, Any]:
        return {name: getattr(owner, name) for name in names}

    return Entries(read, lambda name, value: setattr(owner, name, value))


class Items(Holder):
    """A list, a deque or a set. Its first items are saved as positions, so a shuffle is small."""

    def __init__(self, items: Any) -> None:
        super().__init__({})
        self._items = items
        self.first_items = list(items)
        self.first_rows = (len(items), 0) if items else None

    def find_changes(self) -> dict[Any, Any]:
        """Return the position at the start of each item, or -1, and the items that are new."""
        items = list(self._items)
        first = self.first_items
        if len(items) == len(first) and all(map(operator.is_, items, first)):
            return {}
        positions = {id(item): position for position, item in enumerate(first)}
        order = np.array([positions.get(id(item), -1) for item in items], np.int64)
        return {Marker.CONTENT: (order, [item for item in items if id(item) not in positions])}

    def put(self, key: Any, value: Any) -> None:  # noqa: ARG002 - there is one key
        """Refill the container."""
        order, new_items = value
        new = iter(new_items)
        self._fill([next(new) if at < 0 else self.first_items[at] for at in order.tolist()])

    def reset(self, key: Any) -> None:  # noqa: ARG002 - there is one key
        """Give the container its first items."""
        self._fill(self.first_items)

    def _fill(self, items: list[Any]) -> None:
        self._items.clear()
        (self._items.update if isinstance(self._items, set) else self._items.extend)(items)


class Values(Holder):
    """A writable array or tensor."""

    def __init__(self, array: Any) -> None:
        super().__init__({})
        self._array = array
        self._first_state = self._describe()
        self.first_rows = (len(array), self._first_state[1]) if array.ndim else None
        is_small = array.nbytes <= _MAX_COPIED_BYTES
        self._first_values = copy_array(array) if is_small else None

    def _describe(self) -> tuple[int, int]:
        # A write through `.data` or NumPy is not counted, so the values are compared too.
        return getattr(self._array, "_version", 0), hash_sample(self._array)

    def find_changes(self) -> dict[Any, Any]:
        """Return the array if it has been written to."""
        return {} if self._describe() == self._first_state else {Marker.CONTENT: self._values()}

    def _values(self) -> Any:
        """Return a view, since a pickle would only refer to the array itself."""
        return self._array.view() if isinstance(self._array, np.ndarray) else self._array.detach()

    def put(self, key: Any, value: Any) -> None:  # noqa: ARG002 - there is one key
        """Copy values of the same shape into the array."""
        if value.shape != self._array.shape:
            raise ResumeError("an array of the script has changed its shape since earlier rounds")
        is_array = isinstance(value, np.ndarray)
        with nullcontext() if is_array else sys.modules["torch"].no_grad():
            self._array[...] = value

    def reset(self, key: Any) -> None:
        """Restore a small array. Raise `ResumeError` for a large one, which has no copy."""
        if self._first_values is None:
            raise ResumeError("the script has to start again to get back an array's first values")
        self.put(key, self._first_values)
        self._first_state = self._describe()


class Count(Holder):
    """An ``itertools.count``, or an iterator over a sequence. It can only be moved forward."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        super().__init__({})
        self._iterator = iterator
        self._first = self._read_position()

    def _read_position(self) -> float:
        if not isinstance(self._iterator, itertools.count):
            return -operator.length_hint(self._iterator)
        # Only its text shows it, as in count(7) or count(3.5, 0.5).
        value, _, step = (
            repr(self._iterator).removeprefix("count(").removesuffix(")").partition(",")
        )
        return float(value) / float(step or 1)

    def _count_taken(self) -> int:
        return round(self._read_position() - self._first)

    def find_changes(self) -> dict[Any, Any]:
        """Return how many items have been taken."""
        return {Marker.CONTENT: self._count_taken()} if self._count_taken() else {}

    def put(self, key: Any, value: Any) -> None:  # noqa: ARG002 - there is one key
        """Take items until it is that many, or raise `ResumeError` if it is more already."""
        if value < self._count_taken():
            raise ResumeError("the script has to start again to get an iterator's items back")
        deque(itertools.islice(self._iterator, value - self._count_taken()), maxlen=0)

    def reset(self, key: Any) -> None:
        """Raise `ResumeError`."""
        self.put(key, 0)


class Stateful(Holder):
    """An object of a library with accessors for its state, such as a generator or a scaler."""

    def __init__(self, parts: list[StatePart]) -> None:
        super().__init__({})
        self._parts = parts
        self._first_state = deepcopy([part.get() for part in parts])

    def find_changes(self) -> dict[Any, Any]:
        """Return the state, whether or not it has changed."""
        return {Marker.CONTENT: [part.get() for part in self._parts]}

    def put(self, key: Any, value: Any) -> None:  # noqa: ARG002 - there is one key
        """Load a state."""
        for part, state in zip(self._parts, value, strict=True):
            part.set(state)

    def reset(self, key: Any) -> None:
        """Load the first state."""
        self.put(key, deepcopy(self._first_state))


def copy_array(array: Any) -> Any:
    """Return a copy of an array, or of a tensor without its graph."""
    return np.array(array) if isinstance(array, np.ndarray) else array.detach().clone()


def hash_sample(array: Any) -> int:
    """Hash the values of an array or a tensor, or some of a large one."""
    # An odd stride does not stay in one column of a typical table.
    if isinstance(array, np.ndarray):
        return xxh3_64_intdigest(array.flat[:: array.size // _NUMPY_SAMPLE | 1].tobytes())
    sample = array.detach().reshape(-1)[:: array.numel() // _TORCH_SAMPLE | 1]
    return xxh3_64_intdigest(plain_bytes(sample))
