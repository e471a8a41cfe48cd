"""Pickle a script's client state, but keep its large arrays and tensors in a file, because a pickle
would copy them several times.
"""

from __future__ import annotations

import io
import pickle
import sys
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.integrations.scripts.placement import reduce_placed

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.integrations.scripts.files import ScriptFiles
    from fedcore.tasks.task import Weights

_MIN_BYTES = 16 << 10
"""Smaller arrays stay in the pickle. The states of the random number generators do, so many scripts
need no file."""


def dump_state(state: object, files: ScriptFiles) -> bytes:
    """Return a line with the name of the file of large arrays, followed by the pickle.

    The line is empty if there are no such arrays.
    """
    stream = io.BytesIO()
    pickler = _StatePickler(stream)
    pickler.dump(state)
    name = ""
    if pickler.arrays:
        name = files.write_state(pickler.arrays)
    return name.encode() + b"\n" + stream.getvalue()


def load_state(saved: bytes, files: ScriptFiles) -> Any:
    """Return the state that `dump_state` has saved. Raises like `ScriptFiles.map_state`."""
    name, _, pickled = saved.partition(b"\n")
    arrays = files.map_state(name.decode()) if name else {}
    return _StateUnpickler(io.BytesIO(pickled), arrays).load()


def state_file(saved: bytes) -> str:
    """Return the name of the file that a result of `dump_state` needs, or an empty string."""
    return saved[: saved.index(b"\n")].decode()


class _Stored(NamedTuple):
    """What the pickle has in place of an array, or of a tensor on the CPU."""

    name: str
    dtype: Any
    shape: tuple[int, ...]


class _StatePickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO) -> None:
        super().__init__(stream)
        self.arrays: Weights = {}
        self._seen: dict[int, tuple[_Stored, object]] = {}
        """By the ID of a value, which stays valid because the value is kept too."""

    def reducer_override(self, value: Any) -> Any:
        return reduce_placed(value)

    def persistent_id(self, value: Any) -> _Stored | None:
        if id(value) in self._seen:
            stored, _ = self._seen[id(value)]
            return stored
        data = _large_bytes(value)
        if data is None:
            return None
        stored = _Stored(str(len(self.arrays)), value.dtype, tuple(value.shape))
        # Items of the original width keep the data aligned in the file.
        self.arrays[stored.name] = data.view(f"u{min(value.itemsize, 8)}")
        self._seen[id(value)] = stored, value
        return stored


class _StateUnpickler(pickle.Unpickler):
    def __init__(self, stream: io.BytesIO, arrays: Weights) -> None:
        super().__init__(stream)
        self._arrays = arrays
        self._loaded: dict[str, Any] = {}

    def persistent_load(self, stored: _Stored) -> Any:
        if stored.name not in self._loaded:
            self._loaded[stored.name] = self._rebuild(stored)
        return self._loaded[stored.name]

    def _rebuild(self, stored: _Stored) -> Any:
        data = self._arrays[stored.name].view(np.uint8)
        if isinstance(stored.dtype, np.dtype):
            return data.view(stored.dtype).reshape(stored.shape)
        tensor = sys.modules["torch"].from_numpy(data)
        # Its `data` does not count as a view. fastai detaches gradients, which fails for one.
        return tensor.view(stored.dtype).reshape(stored.shape).data


def _large_bytes(value: Any) -> NDArray[np.uint8] | None:
    """Return the memory of a large, contiguous array or tensor.

    Return None for any value that these bytes would not describe, such as one of a subclass.
    """
    if type(value) is np.ndarray:
        is_plain = value.dtype.kind in "biufc" and value.flags.c_contiguous
        if is_plain and value.nbytes >= _MIN_BYTES:
            return value.reshape(-1).view(np.uint8)
    torch = sys.modules.get("torch")
    if torch is None or type(value) is not torch.Tensor or value.layout is not torch.strided:
        return None
    # `reduce_placed` hands over a copy on the CPU.
    if not value.is_cpu or value.nbytes < _MIN_BYTES or not value.is_contiguous():
        return None
    # These have more than their values: a flag, scales, or attributes of the script's.
    if value.requires_grad or value.is_quantized or vars(value):
        return None
    data: NDArray[np.uint8] = value.reshape(-1).view(torch.uint8).numpy()
    return data
