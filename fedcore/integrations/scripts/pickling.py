"""Pickle a script's client state, but keep its large arrays and tensors in a file, because a pickle
would copy them several times.
"""

from __future__ import annotations

import io
import pickle
import sys
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.integrations.scripts.files import DeferredArray, name_state
from fedcore.integrations.scripts.placement import place_tensor, reduce_placed
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.integrations.scripts.files import ScriptFiles
    from fedcore.tasks.task import Weights

_MIN_BYTES = 16 << 10
"""Smaller arrays stay in the pickle. The states of the random number generators do, so many scripts
need no file."""


@dataclass(slots=True)
class LatestArrays:
    """The script's own arrays and tensors in the state that was dumped last.

    Loading that state hands them back, unless they have changed. That saves reading the file, and
    holding the state twice.
    """

    file_name: str = ""
    values: dict[str, Any] = field(default_factory=dict)
    """By their names in the file."""
    is_unwritten: bool = False
    """Whether the file has been named, but `write` has yet to create it."""

    def write(self, files: ScriptFiles) -> None:
        """Write the file that `dump_state_without_file` has named, unless that has been done."""
        if not self.is_unwritten:
            return
        if files.write_state(_to_arrays(self.values)) != self.file_name:
            raise TaskSetupError(
                "the script's client state changed while it was being saved; do not change it "
                "in another thread"
            )
        self.is_unwritten = False

    def forget(self) -> None:
        """Drop the values, which training is about to change or replace."""
        assert not self.is_unwritten
        self.file_name = ""
        self.values = {}

    def are_in(self, file_name: str) -> bool:
        """Return whether the values still have the bytes of this file."""
        if not file_name or file_name != self.file_name:
            return False
        is_intact = all(map(_is_large, self.values.values()))
        return is_intact and name_state(_to_arrays(self.values)) == file_name


def dump_state(state: object, files: ScriptFiles, latest: LatestArrays | None = None) -> bytes:
    """Return a line with the name of the file of large arrays, followed by the pickle.

    The line is empty if there are no such arrays. They are also put into ``latest``.
    """
    # Writing the file yields its name. To name it first would hash the arrays twice.
    return _dump(state, latest or LatestArrays(), name_file=files.write_state)


def dump_state_without_file(state: object, latest: LatestArrays) -> bytes:
    """Return the same as `dump_state`, but leave the file to `LatestArrays.write`."""
    saved = _dump(state, latest, name_file=name_state)
    latest.is_unwritten = bool(latest.values)
    return saved


def _dump(state: object, latest: LatestArrays, name_file: Callable[[Weights], str]) -> bytes:
    """Pickle a state without its large values, which go to ``name_file`` and into ``latest``."""
    stream = io.BytesIO()
    pickler = _StatePickler(stream)
    pickler.dump(state)
    latest.file_name = name_file(_to_arrays(pickler.values)) if pickler.values else ""
    latest.values = pickler.values
    return latest.file_name.encode() + b"\n" + stream.getvalue()


def load_state(saved: bytes, files: ScriptFiles, latest: LatestArrays | None = None) -> Any:
    """Return the state that `dump_state` has saved. Raises like `ScriptFiles.map_state`."""
    name = state_file(saved)
    pickled = io.BytesIO(saved[len(name) + 1 :])
    if latest is not None and latest.are_in(name):
        return _StateUnpickler(pickled, arrays={}, loaded=latest.values).load()
    if latest is not None:
        latest.forget()
    arrays = files.map_state(name) if name else {}
    return _StateUnpickler(pickled, arrays, loaded={}).load()


def state_file(saved: bytes) -> str:
    """Return the name of the file that a result of `dump_state` needs, or an empty string."""
    return saved[: saved.index(b"\n")].decode()


class _Stored(NamedTuple):
    """What the pickle has in place of a large array or tensor."""

    name: str
    dtype: Any
    shape: tuple[int, ...]
    device: str | None
    """None for an array."""


class _StatePickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO) -> None:
        super().__init__(stream)
        self.values: dict[str, Any] = {}
        """The large arrays and tensors, by their names in the file."""
        self._seen: dict[int, _Stored] = {}
        """By the ID of a value, which stays valid because the value is kept too."""

    def reducer_override(self, value: Any) -> Any:
        return reduce_placed(value)

    def persistent_id(self, value: Any) -> _Stored | None:
        if id(value) in self._seen:
            return self._seen[id(value)]
        if not _is_large(value):
            return None
        device = None if isinstance(value, np.ndarray) else str(value.device)
        stored = _Stored(str(len(self.values)), value.dtype, tuple(value.shape), device)
        self.values[stored.name] = value
        self._seen[id(value)] = stored
        return stored


class _StateUnpickler(pickle.Unpickler):
    """Takes each large value from ``loaded``, or else rebuilds it from the ``arrays`` of a file."""

    def __init__(self, stream: io.BytesIO, arrays: Weights, loaded: dict[str, Any]) -> None:
        super().__init__(stream)
        self._arrays = arrays
        self._loaded = loaded

    def persistent_load(self, stored: _Stored) -> Any:
        if stored.name not in self._loaded:
            self._loaded[stored.name] = self._rebuild(stored)
        return self._loaded[stored.name]

    def _rebuild(self, stored: _Stored) -> Any:
        data = self._arrays[stored.name].view(np.uint8)
        if stored.device is None:
            return data.view(stored.dtype).reshape(stored.shape)
        tensor = sys.modules["torch"].from_numpy(data)
        # Its `data` does not count as a view. fastai detaches gradients, which fails for one.
        tensor = tensor.view(stored.dtype).reshape(stored.shape).data
        return place_tensor(tensor, stored.device, requires_grad=False)


def _is_large(value: Any) -> bool:
    """Return whether a value is a large, contiguous array or tensor that its bytes describe.

    One of a subclass, for example, has more than its bytes.
    """
    if type(value) is np.ndarray:
        is_plain = value.dtype.kind in "biufc" and value.flags.c_contiguous
        return is_plain and value.nbytes >= _MIN_BYTES
    torch = sys.modules.get("torch")
    if torch is None or type(value) is not torch.Tensor or value.layout is not torch.strided:
        return False
    if value.is_meta or value.nbytes < _MIN_BYTES or not value.is_contiguous():
        return False
    # These have more than their values: a flag, scales, or attributes of the script's.
    return not (value.requires_grad or value.is_quantized or vars(value))


def _to_arrays(values: dict[str, Any]) -> dict[str, Any]:
    """Return the bytes of large values, as vectors of unsigned integers."""
    arrays = {}
    for name, value in values.items():
        # Items of the original width keep the data aligned in the file.
        dtype = np.dtype(f"u{min(value.itemsize, 8)}")
        shape = (value.nbytes // dtype.itemsize,)
        arrays[name] = DeferredArray(shape, dtype, partial(_read_bits, value, dtype))
    return arrays


def _read_bits(value: Any, dtype: np.dtype[Any]) -> Any:
    if not isinstance(value, np.ndarray):
        value = value.cpu().reshape(-1).view(sys.modules["torch"].uint8).numpy()
    return value.reshape(-1).view(np.uint8).view(dtype)
