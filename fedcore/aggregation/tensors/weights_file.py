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
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from fedcore._util.files import scratch
from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, CODES, DTYPES, count_blocks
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

    from fedcore._util.files.scratch import Buffer


Array: TypeAlias = NDArray[Any]
Weights: TypeAlias = dict[str, Array]

_Result = TypeVar("_Result")
_SUPPORTED = ", ".join(dtype.name for dtype in CODES)


class WeightsFile:
    """The tensors of one safetensors file.

    Parameters
    ----------
    buffer : bytearray or mmap
        The complete file. It is not copied: writing to the tensors changes it.
    layout : Layout, optional
        Where its tensors are, if that is known.

    Raises
    ------
    WeightsFormatError
        The bytes are not a safetensors file, or a tensor has a dtype that no task can be given.
    """

    def __init__(self, buffer: Buffer, layout: Layout | None = None) -> None:
        self._buffer = buffer
        self._lent_views: Weights = {}
        """The views that `tensors` returned last, by which `overwrite` recognizes training in
        place."""
        self._layout = layout or _read_layout(buffer)

    @classmethod
    def encode(
        cls,
        weights: Weights,
        roles: Mapping[str, str] | None = None,
        buffer: Buffer | None = None,
        *,
        allocate: Callable[[int], Buffer | None] = scratch.allocate,
    ) -> WeightsFile:
        """Return a new file with these tensors and roles.

        It is written to ``buffer`` if that has the right size and holds none of the tensors.
        Otherwise ``allocate`` may provide a buffer of the size that it is given.

        Raises
        ------
        WeightsMismatchError
            A tensor has an unsupported dtype, or a role is invalid.
        """
        arrays = {name: np.asarray(value) for name, value in weights.items()}
        layout, header = encode_header(arrays, roles)
        file_bytes = len(header) + layout.data_bytes
        if buffer is None or len(buffer) != file_bytes or _holds_any(buffer, arrays):
            buffer = allocate(file_bytes) or scratch.allocate(file_bytes)
        # The file is filled in place, because a second copy of a large model may not fit in memory.
        buffer[: len(header)] = header
        file = cls(buffer)
        for tensor in layout.tensors:
            file._view(tensor)[...] = arrays[tensor.name]
        return file

    def take_buffer(self) -> Buffer | None:
        """Give up the buffer for reuse, or return None if one of its tensors is still referenced.

        Do not use this file afterwards.

        Reuse matters because fresh memory costs half a second per gigabyte, in every round. It is
        not always possible, because a task may keep the arrays that it was given.
        """
        self._lent_views = {}
        return self._buffer if scratch.is_unused(self._buffer) else None

    def copy(self, buffer: Buffer | None = None) -> WeightsFile:
        """Return a copy, in ``buffer`` if it has the right size."""
        if buffer is None or len(buffer) != len(self._buffer):
            buffer = scratch.allocate(len(self._buffer))
        scratch.copy_into(memoryview(buffer), self.body)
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
            # Restore the saved bytes. If the function has kept a tensor, leave the old buffer to
            # it, and use a new one.
            self._buffer = self.take_buffer() or scratch.allocate(len(saved))
            scratch.copy_into(self.body, saved)

    def joined(self) -> tuple[WeightsFile, dict[str, slice]]:
        """Return a copy whose bytes form a single tensor, and the blocks of each original tensor.

        The exact sums of a small model take a fraction of the time if it is one tensor. A model
        that is not all float32, or has tensors that are not trained, is returned as it is, without
        blocks.
        """
        tensors = self._layout.tensors
        has_roles = bool(self._layout.roles)  # only tensors that are not trained need a role
        if has_roles or any(tensor.dtype != "F32" for tensor in tensors):
            return self, {}

        # 1. Start each tensor at a new block, so that no block has values of two tensors.
        block_bytes = BLOCK_VALUES * DTYPES["F32"].size
        placed = []
        blocks = {}
        end_block = 0
        for tensor in tensors:
            start_block = end_block
            end_block += count_blocks(tensor.values)
            placed.append(replace(tensor, offset=start_block * block_bytes))
            if tensor.values:
                blocks[tensor.name] = slice(start_block, end_block)

        # 2. The header in the bytes describes one tensor, but the object's layout has the original
        # ones. So tasks still see those, while whoever parses the bytes sees a single tensor.
        joined_tensor = Tensor("all tensors", "F32", (end_block * BLOCK_VALUES,), 0, 0)
        stored_layout = Layout((), 0, 0).replaced([joined_tensor])
        visible_layout = replace(stored_layout, tensors=tuple(placed), names=self._layout.names)
        file = WeightsFile(bytearray(stored_layout.file_bytes), visible_layout)
        file.body[: stored_layout.header_bytes] = stored_layout.encode()
        file.overwrite(self.tensors())
        return file, blocks

    @property
    def layout(self) -> Layout:
        """The parsed header."""
        return self._layout

    @property
    def body(self) -> memoryview:
        """The bytes of the file, not copied."""
        return memoryview(self._buffer)

    def tensors(self) -> Weights:
        """Return the tensors in header order, as writable views.

        A bfloat16 tensor becomes a float32 copy instead.
        """
        arrays = {name: self._array(self._layout.tensor(name)) for name in self._layout.names}
        self._lent_views = {
            tensor.name: arrays[tensor.name]
            for tensor in self._layout.tensors
            if tensor.dtype != "BF16"
        }
        return arrays

    def tensor(self, name: str) -> Array:
        """Return one array of `tensors`."""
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
        # If the task returns the views that `tensors` gave it, the values are already in the file.
        # Either way, drop the references to those views, which have served their purpose.
        is_trained_in_place = self._are_lent_views(weights)
        self._lent_views = {}
        if is_trained_in_place:
            return
        arrays = {name: np.asarray(value) for name, value in weights.items()}
        self._check_names(arrays, method)
        for tensor in self._layout.tensors:
            self._check_array(tensor, arrays[tensor.name], method)
        self._resize_for(arrays)

        # Collect all values before any is written. A task may return one tensor's view under
        # another name, which must be copied before its memory is overwritten.
        file_memory = np.frombuffer(self._buffer, np.uint8)
        writes = []
        for tensor in self._layout.tensors:
            target = self._view(tensor)
            value = arrays[tensor.name]
            if tensor.dtype == "BF16":
                value = _as_float32(value)
            if _same_memory(value, target):
                continue
            if np.may_share_memory(value, file_memory):
                value = value.copy()
            writes.append((target, value))
        with np.errstate(over="ignore", invalid="ignore"):  # validation names the tensor
            for target, value in writes:
                np.copyto(target, value, casting="unsafe")  # the dtypes were checked above

    def _are_lent_views(self, weights: Weights) -> bool:
        """Return whether these are the very views that `tensors` has returned, for all tensors."""
        tensors = self._layout.tensors
        if not len(weights) == len(self._lent_views) == len(tensors):
            return False
        return all(
            _is_unchanged_view(weights.get(tensor.name), self._lent_views[tensor.name], tensor)
            for tensor in tensors
        )

    def _resize_for(self, arrays: Weights) -> None:
        """Start a new file if the arrays have other lengths than the tensors."""
        tensors = self._layout.tensors
        if all(arrays[tensor.name].shape == tensor.shape for tensor in tensors):
            return
        resized = [replace(tensor, shape=arrays[tensor.name].shape) for tensor in tensors]
        self._layout = self._layout.replaced(resized)
        self._buffer = scratch.allocate(self._layout.file_bytes)
        self._buffer[: self._layout.header_bytes] = self._layout.encode()

    def _check_names(self, arrays: Weights, method: str) -> None:
        """Raise `WeightsMismatchError` unless the arrays have exactly the names of the tensors."""
        expected = self._layout.indices.keys()
        if arrays.keys() == expected:
            return
        missing = sorted(expected - arrays.keys())
        unknown = sorted(map(str, arrays.keys() - expected))
        problems = []
        detail = ""
        if missing:
            problems.append(f"missing: {', '.join(missing)}")
        if unknown:
            # Names that the task has invented may contain data, so the message only counts them.
            problems.append(f"{len(unknown)} unknown")
            detail = f"unknown: {', '.join(unknown)}"
        source = "it was given" if method == "train" else "the request describes"
        raise WeightsMismatchError(
            f"{method}() must return the tensors that {source}; {'; '.join(problems)}", detail
        )

    def _check_array(self, tensor: Tensor, value: Array, method: str) -> None:
        """Raise `WeightsMismatchError` unless the array can be stored in this tensor."""
        task_dtype_code = "F32" if tensor.dtype == "BF16" else tensor.dtype
        dtype = DTYPES[task_dtype_code].numpy
        has_shape = self._layout.allows_shape(tensor, value.shape)
        if not has_shape or not np.can_cast(value.dtype, dtype, "same_kind"):
            source = "was given" if method == "train" else "the request describes"
            raise WeightsMismatchError(
                f'{method}() returned tensor "{tensor.name}" as {value.dtype.name} '
                f"{list(value.shape)}, but {source} {dtype} {list(tensor.shape)}"
            )

        # Wider floats are rounded, but wider integers would wrap around unnoticed.
        is_wider_integer = dtype.kind in "iu" and not np.can_cast(value.dtype, dtype)
        if is_wider_integer and value.size:
            limits = np.iinfo(dtype)
            if value.min() < limits.min or value.max() > limits.max:
                raise WeightsMismatchError(
                    f'{method}() returned tensor "{tensor.name}" with integers that do not fit in '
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


def _read_layout(buffer: Buffer) -> Layout:
    """Parse the header of a complete file, and check that a task can be given its tensors."""
    try:
        header_bytes = header_size(buffer[:PREFIX_BYTES])
        layout = Layout.from_header(buffer[:header_bytes])
    except InvalidHeaderError as error:
        raise WeightsFormatError(f"cannot read the downloaded weights: {error}") from error
    if layout.file_bytes != len(buffer):
        raise WeightsFormatError(
            f"cannot read the downloaded weights: got {len(buffer)} bytes, expected "
            f"{layout.file_bytes} by their header"
        )
    for tensor in layout.tensors:
        if tensor.dtype not in DTYPES:
            raise WeightsFormatError(
                f'cannot train tensor "{tensor.name}" of dtype {tensor.dtype}; supported: '
                f"{', '.join(DTYPES)}"
            )
    return layout


def storage_order(tensor: Tensor) -> tuple[int, str, str]:
    """Return a sort key that puts the widest dtypes first, so that each tensor is aligned."""
    return -DTYPE_BITS[tensor.dtype], tensor.dtype, tensor.name


def encode_header(weights: Weights, roles: Mapping[str, str] | None = None) -> tuple[Layout, bytes]:
    """Return the layout and the header of a new file with these arrays.

    It raises the same errors as `WeightsFile.encode`.
    """
    tensors = [
        Tensor(name, _safetensors_dtype(name, value), value.shape, 0, 0)
        for name, value in weights.items()
    ]
    tensors.sort(key=storage_order)
    # Start from an empty layout. `replaced` computes the offsets and lengths, which are 0 so far.
    layout = Layout((), 0, 0).replaced(tensors, names=weights)
    metadata = {}
    if roles is not None:
        metadata[ROLES_KEY] = json.dumps(dict(roles))
    header = layout.encode(metadata)
    # Parsing the header checks the names and the roles.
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
    # A task can change the shape or dtype of an array in place.
    return value is view and view.shape == tensor.shape and view.dtype == DTYPES[tensor.dtype].numpy


def _holds_any(buffer: Buffer, weights: Weights) -> bool:
    whole = np.frombuffer(buffer, np.uint8)
    return any(np.may_share_memory(value, whole) for value in weights.values())


def _same_memory(value: Array, target: Array) -> bool:
    return bool(
        value.ctypes.data == target.ctypes.data
        and value.strides == target.strides
        and value.dtype == target.dtype
    )


def _as_float32(values: Array) -> Array:
    """Convert to float32 first, as PyTorch does on the way to bfloat16."""
    with np.errstate(over="ignore"):
        return values.astype(np.float32, copy=False)
