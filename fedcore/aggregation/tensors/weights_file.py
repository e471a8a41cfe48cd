"""A safetensors file in memory, whose tensors are numpy arrays that share its bytes.

A task trains on these arrays, and its result is written back to the same memory. So an update has
exactly the header of the global model, and training in place needs no copy. Only ``concat`` allows
an update of another length. Values of a wider dtype are rounded to that of the global model. Tasks
receive bfloat16 tensors as float32, which represents all of their values, because few libraries
accept them in numpy.
"""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from fedcore._util.files import scratch
from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, CODES, DTYPES
from fedcore.aggregation.tensors.errors import (
    InvalidHeaderError,
    WeightsFormatError,
    WeightsMismatchError,
)
from fedcore.aggregation.tensors.roles import ROLES_KEY
from fedcore.aggregation.tensors.safetensors_header import (
    DTYPE_BITS,
    PREFIX_BYTES,
    Layout,
    Tensor,
    header_size,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


Array: TypeAlias = NDArray[Any]
Weights: TypeAlias = dict[str, Array]

_Result = TypeVar("_Result")
_SUPPORTED = ", ".join(dtype.name for dtype in CODES)


class WeightsFile:
    """The tensors of one safetensors file.

    Parameters
    ----------
    buffer : bytearray
        The complete file. It is not copied: writing to the tensors changes it.
    layout : Layout, optional
        Where its tensors are, if that is known.

    Raises
    ------
    WeightsFormatError
        The bytes are not a safetensors file, or a tensor has a dtype that no task can be given.
    """

    def __init__(self, buffer: bytearray, layout: Layout | None = None) -> None:
        self._buffer = buffer
        self._lent: Weights = {}
        """The views that `tensors` returned last, by which `overwrite` recognizes training in
        place."""
        if layout is not None:
            self._layout = layout
            return
        try:
            self._layout = Layout.from_header(buffer[: header_size(buffer[:PREFIX_BYTES])])
        except InvalidHeaderError as error:
            raise WeightsFormatError(f"cannot read the downloaded weights: {error}") from error
        if self._layout.file_bytes != len(buffer):
            expected = self._layout.file_bytes
            raise WeightsFormatError(
                f"cannot read the downloaded weights: got {len(buffer)} bytes, expected "
                f"{expected} by their header"
            )
        for tensor in self._layout.tensors:
            if tensor.dtype not in DTYPES:
                raise WeightsFormatError(
                    f'cannot train tensor "{tensor.name}" of dtype {tensor.dtype}; supported: '
                    f"{', '.join(DTYPES)}"
                )

    @classmethod
    def encode(
        cls,
        weights: Weights,
        roles: Mapping[str, str] | None = None,
        buffer: bytearray | None = None,
    ) -> WeightsFile:
        """Return a new file with these tensors, keeping their shapes and dtypes, and with their
        roles if they are known.

        It is written to ``buffer`` if that has the right size and holds none of the tensors.

        Raises
        ------
        WeightsMismatchError
            A tensor has an unsupported dtype, or a role is invalid.
        """
        given = {name: np.asarray(value) for name, value in weights.items()}
        layout, header = encode_header(given, roles)
        if (
            buffer is None
            or len(buffer) != len(header) + layout.data_bytes
            or _holds_any(buffer, given)
        ):
            # Filled in place: a second copy of a large model may not fit.
            buffer = bytearray(len(header) + layout.data_bytes)
        buffer[: len(header)] = header
        file = cls(buffer)
        for tensor in layout.tensors:
            file._view(tensor)[...] = given[tensor.name]
        return file

    def take_buffer(self) -> bytearray | None:
        """Give up the buffer for reuse, or return None if one of its tensors is still referenced.

        Do not use this file afterwards.

        Reuse matters because fresh memory costs half a second per gigabyte, in every round. It is
        not always possible, because a task may keep the arrays that it was given.
        """
        self._lent = {}
        try:
            # A bytearray with views on it refuses to be resized.
            self._buffer.append(self._buffer.pop())
        except BufferError:
            return None
        return self._buffer

    def copy(self, buffer: bytearray | None = None) -> WeightsFile:
        """Return a copy, in ``buffer`` if it has the right size."""
        if buffer is None or len(buffer) != len(self._buffer):
            return WeightsFile(self._buffer[:], self._layout)
        buffer[:] = self._buffer
        return WeightsFile(buffer, self._layout)

    def use_copy(self, function: Callable[[Weights], _Result]) -> _Result:
        """Call a function with arrays that have the shapes and dtypes of `tensors`.

        It may change or keep them without affecting this file.

        A large file lends its own memory and is restored from disk, so it takes twice the memory
        only if the function keeps a tensor.
        """
        if len(self._buffer) <= scratch.MAX_IN_MEMORY_BYTES:
            return function(self.copy().tensors())
        saved = scratch.scratch_copy(self.body)
        try:
            return function(self.tensors())
        finally:
            self._buffer = self.take_buffer() or bytearray(len(saved))
            scratch.copy_into(self.body, saved)

    def joined(self) -> tuple[WeightsFile, dict[str, slice]]:
        """Return a copy whose bytes form a single tensor, and the range of its blocks that belongs
        to each original tensor.

        The exact sums of a small model take a fraction of the time if it is one tensor. A model
        that is not all float32, or has tensors that are not trained, is returned as it is, without
        blocks.
        """
        tensors, size = self._layout.tensors, 4 * BLOCK_VALUES
        if self._layout.roles or any(tensor.dtype != "F32" for tensor in tensors):
            return self, {}
        stops = [0, *accumulate(-(-tensor.nbytes // size) for tensor in tensors)]
        whole = Layout((), 0, 0).replaced(
            [Tensor("all tensors", "F32", (stops[-1] * BLOCK_VALUES,), 0, 0)]
        )
        placed = tuple(
            replace(tensor, offset=start * size)
            for tensor, start in zip(tensors, stops, strict=False)
        )
        file = WeightsFile(
            bytearray(whole.file_bytes), replace(whole, tensors=placed, names=self._layout.names)
        )
        file.body[: whole.header_bytes] = whole.encode()
        file.overwrite(self.tensors())
        return file, {
            tensor.name: slice(*ends)
            for tensor, ends in zip(tensors, pairwise(stops), strict=True)
            if tensor.values
        }

    @property
    def layout(self) -> Layout:
        """The parsed header."""
        return self._layout

    @property
    def body(self) -> memoryview:
        """The bytes of the file, not copied."""
        return memoryview(self._buffer)

    def tensors(self) -> Weights:
        """Return the tensors in header order, as writable views with the stored shapes and dtypes.
        bfloat16 becomes a float32 copy.
        """
        arrays = {name: self._array(self._layout.tensor(name)) for name in self._layout.names}
        self._lent = {
            tensor.name: arrays[tensor.name]
            for tensor in self._layout.tensors
            if tensor.dtype != "BF16"
        }
        return arrays

    def tensor(self, name: str) -> Array:
        """Return one array, with the shape and dtype that it has in `tensors`."""
        return self._array(self._layout.tensor(name))

    def overwrite(self, weights: Weights, *, method: str = "train") -> None:
        """Write these values to the file's tensors.

        If the layout allows any length, the first axis of each may differ from before.

        ``method`` names the task's method that returned them, for errors.

        Raises
        ------
        WeightsMismatchError
            Names or shapes differ from those of `tensors`, or the values cannot be converted to a
            dtype. Nothing was written.
        """
        lent, self._lent = self._lent, {}
        tensors = self._layout.tensors
        if len(weights) == len(lent) == len(tensors) and all(
            _is_unchanged_view(weights.get(t.name), lent[t.name], t) for t in tensors
        ):
            return  # trained in place
        given = {name: np.asarray(value) for name, value in weights.items()}
        self._check_match(given, method)
        if any(given[tensor.name].shape != tensor.shape for tensor in self._layout.tensors):
            self._layout = self._layout.replaced(
                replace(tensor, shape=given[tensor.name].shape) for tensor in self._layout.tensors
            )
            self._buffer = bytearray(self._layout.file_bytes)
            self._buffer[: self._layout.header_bytes] = self._layout.encode()
        targets = {tensor.name: self._view(tensor) for tensor in self._layout.tensors}
        values = {
            t.name: _as_single(given[t.name]) if t.dtype == "BF16" else given[t.name]
            for t in self._layout.tensors
        }
        changed = {
            name: value for name, value in values.items() if not _same_memory(value, targets[name])
        }
        whole = np.frombuffer(self._buffer, np.uint8)
        # A task may return one tensor's view under another name: copy it before its memory is
        # overwritten.
        changed = {
            name: value.copy() if np.may_share_memory(value, whole) else value
            for name, value in changed.items()
        }
        with np.errstate(over="ignore", invalid="ignore"):  # validation names the tensor
            for name, value in changed.items():
                # `_check_match` has checked the dtypes
                np.copyto(targets[name], value, casting="unsafe")

    def _check_match(self, given: dict[str, Array], method: str) -> None:
        expected = {tensor.name: tensor for tensor in self._layout.tensors}
        source, verb = (
            ("it was given", "was given")
            if method == "train"
            else ("the request describes", "the request describes")
        )
        if given.keys() != expected.keys():
            missing, unknown = (
                sorted(expected.keys() - given.keys()),
                list(map(str, given.keys() - expected.keys())),
            )
            problems = [f"missing: {', '.join(missing)}"] if missing else []
            problems += [f"{len(unknown)} unknown"] if unknown else []
            detail = f"unknown: {', '.join(sorted(unknown))}" if unknown else ""
            raise WeightsMismatchError(
                f"{method}() must return the tensors that {source}; {'; '.join(problems)}", detail
            )
        for name, tensor in expected.items():
            dtype = DTYPES["F32" if tensor.dtype == "BF16" else tensor.dtype].numpy
            value, free = given[name], int(self._layout.any_length)
            fits = value.ndim == len(tensor.shape) and value.shape[free:] == tensor.shape[free:]
            if not fits or not np.can_cast(value.dtype, dtype, "same_kind"):
                returned, wanted = (
                    f"{value.dtype.name} {list(value.shape)}",
                    f"{dtype} {list(tensor.shape)}",
                )
                raise WeightsMismatchError(
                    f'{method}() returned tensor "{name}" as {returned}, but {verb} {wanted}'
                )
            if dtype.kind in "iu" and not np.can_cast(value.dtype, dtype) and value.size:
                limits = np.iinfo(dtype)
                if value.min() < limits.min or value.max() > limits.max:
                    raise WeightsMismatchError(
                        f'{method}() returned tensor "{name}" with integers that do not fit in '
                        f"{dtype}"
                    )

    def _array(self, tensor: Tensor) -> Array:
        view = self._view(tensor)
        return view.astype(np.float32) if tensor.dtype == "BF16" else view

    def _view(self, tensor: Tensor) -> Array:
        dtype = DTYPES[tensor.dtype].numpy
        if not tensor.values:
            return np.empty(tensor.shape, dtype)
        start = self._layout.header_bytes + tensor.offset
        return np.frombuffer(self._buffer, dtype, tensor.values, start).reshape(tensor.shape)


def encode_header(weights: Weights, roles: Mapping[str, str] | None = None) -> tuple[Layout, bytes]:
    """Return the places of arrays in a new file that keeps their shapes and dtypes, and its header.

    Raises like `WeightsFile.encode`.
    """
    tensors = [
        Tensor(name, _safetensors_dtype(name, value), value.shape, 0, 0)
        for name, value in weights.items()
    ]
    # The widest first, so that each tensor is aligned in memory.
    tensors.sort(key=lambda tensor: (-DTYPE_BITS[tensor.dtype], tensor.dtype, tensor.name))
    layout = Layout((), 0, 0).replaced(tensors, names=weights)
    header = layout.encode(None if roles is None else {ROLES_KEY: json.dumps(dict(roles))})
    try:
        Layout.from_header(header)
    except InvalidHeaderError as error:
        raise WeightsMismatchError(str(error)) from None
    return layout, header


def _safetensors_dtype(name: str, value: Array) -> str:
    if value.dtype not in CODES:
        raise WeightsMismatchError(
            f'tensor "{name}" of shape {list(value.shape)} has the dtype {value.dtype.name}; '
            f"supported: {_SUPPORTED}"
        )
    return CODES[value.dtype]


def _is_unchanged_view(value: object, view: Array, tensor: Tensor) -> bool:
    return value is view and view.shape == tensor.shape and view.dtype == DTYPES[tensor.dtype].numpy


def _holds_any(buffer: bytearray, weights: Weights) -> bool:
    whole = np.frombuffer(buffer, np.uint8)
    return any(np.may_share_memory(value, whole) for value in weights.values())


def _same_memory(value: Array, target: Array) -> bool:
    return bool(
        value.ctypes.data == target.ctypes.data
        and value.strides == target.strides
        and value.dtype == target.dtype
    )


def _as_single(values: Array) -> Array:
    """Convert to float32 first, as PyTorch does on the way to bfloat16."""
    with np.errstate(over="ignore"):
        return values.astype(np.float32, copy=False)
