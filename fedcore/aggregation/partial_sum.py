"""Exact sums as a safetensors file, so that groups of updates can be summed on different machines.

The mean of merged partial sums is bit-identical to the mean of all their updates.
docs/reference/protocol.md describes the format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import numpy as np

from fedcore.aggregation.exact_sum import SumState
from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, DtypeKind
from fedcore.aggregation.tensors.errors import UpdateRefusedError
from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.aggregation.exact_sum import ExactSum, Integers, Part
    from fedcore.aggregation.tensors.dtypes import Dtype
    from fedcore.aggregation.tensors.model_file import StoredFile, Write


_UPDATES = "updates"
_MAX_SAMPLES = 2**53
"""Divisors up to this value are exact in float64."""
_LARGEST_UNIT = 1100
_LARGEST_PLANE = 40
"""This bound and the previous one cover all exponents of float64. They limit the memory that a
forged file can make the sums take."""
_ANY_SIZE = -1


class RunningSums(Protocol):
    """The sums of an `ExactMean`, which documents the attributes."""

    updates: list[tuple[int, int]]
    parts: dict[str, list[Part]]

    def load_sum(self, part: Part) -> ExactSum:
        """Return the sums of a part."""

    def store_sum(self, part: Part, exact_sum: ExactSum) -> None:
        """Keep the changed sums of a part."""


def write_partial_sum(
    mean: RunningSums, write: Write, blocks: Mapping[str, slice] | None = None
) -> None:
    """Write the sums of the updates that were added so far.

    If several tensors were added as one, ``blocks`` says which blocks of it belong to each.
    """
    # Each array of the file is a sequence of pieces, which are written without being joined.
    arrays: dict[str, Sequence[Integers]] = {
        _UPDATES: [np.array(mean.updates, np.int64).reshape(-1, 2)]
    }
    if mean.updates:
        for name, states in _states_by_tensor(mean, blocks):
            for field in SumState._fields:
                arrays[f"{field}:{name}"] = [getattr(state, field) for state in states]

    write(memoryview(_layout_of(arrays).encode()))
    for pieces in arrays.values():
        for piece in pieces:
            write(np.ascontiguousarray(piece, "<i8").reshape(-1).view(np.uint8).data)


def _states_by_tensor(
    mean: RunningSums, blocks: Mapping[str, slice] | None
) -> Iterator[tuple[str, list[SumState]]]:
    """Yield the name of each tensor of the model, and the states that together cover it."""
    for name, parts in mean.parts.items():
        states = [mean.load_sum(part).state(part.blocks.start) for part in parts]
        if not blocks:
            yield name, states
            continue
        # The parts do not end where the original tensors do, so join them and split them again.
        fields = zip(*states, strict=True)
        joined = SumState._make(map(np.concatenate, fields))
        for tensor_name, tensor_blocks in blocks.items():
            yield tensor_name, [joined.within(tensor_blocks)]


def _layout_of(arrays: Mapping[str, Sequence[Integers]]) -> Layout:
    """Return the layout of int64 arrays, each given as pieces along its first axis."""
    tensors = []
    offset = 0
    for name, pieces in arrays.items():
        rows = sum(len(piece) for piece in pieces)
        row_shape = pieces[0].shape[1:]
        size_bytes = sum(piece.nbytes for piece in pieces)
        tensors.append(Tensor(name, "I64", (rows, *row_shape), offset, size_bytes))
        offset += size_bytes
    return Layout(tuple(tensors), 0, offset, names=tuple(arrays))


def merge_partial_sum(mean: RunningSums, file: StoredFile) -> None:
    """Add the sums in a file to those of ``mean``, as if its updates had been added.

    Raises
    ------
    UpdateRefusedError
        The sums do not match this model; nothing was added.
    """
    rows = _read_array(file, _UPDATES, (_ANY_SIZE, 2)).tolist()
    updates = [(index, samples) for index, samples in rows]
    if not updates:  # all clients of a worker were empty or rejected, or none was sampled
        return
    sample_counts = [samples for _, samples in updates]
    new_samples = sum(sample_counts)
    earlier_samples = sum(samples for _, samples in mean.updates)
    if min(sample_counts) < 1 or earlier_samples + new_samples >= _MAX_SAMPLES:
        raise UpdateRefusedError(
            f"a partial sum cannot have {new_samples} samples of {len(updates)} updates"
        )

    # Check all tensors before the first is added. They are read twice, to hold only one in memory.
    for name, parts in mean.parts.items():
        _read_state(file, name, parts)
    for name, parts in mean.parts.items():
        state = _read_state(file, name, parts)
        for part in parts:
            exact_sum = mean.load_sum(part)
            exact_sum.merge(state.within(part.blocks))
            mean.store_sum(part, exact_sum)
    mean.updates += updates


def _read_state(file: StoredFile, name: str, parts: Sequence[Part]) -> SumState:
    """Read and check the sums of the tensor that has this name and these parts."""
    dtype = parts[0].dtype
    block_count = parts[-1].blocks.stop
    integer_blocks = 0 if dtype.code == "F64" else block_count  # float64 uses only planes
    # Each row of `digits` belongs to one block in one plane, which `blocks` and `planes` name.
    rows = len(_read_array(file, f"planes:{name}", (_ANY_SIZE,)))
    state = SumState(
        integers=_read_array(file, f"integers:{name}", (integer_blocks, BLOCK_VALUES)),
        units=_read_array(file, f"units:{name}", (block_count,)),
        planes=_read_array(file, f"planes:{name}", (rows,)),
        blocks=_read_array(file, f"blocks:{name}", (rows,)),
        digits=_read_array(file, f"digits:{name}", (rows, BLOCK_VALUES)),
        constants=_read_array(file, f"constants:{name}", (_ANY_SIZE,)),
    )
    if not _is_in_range(state, dtype, block_count):
        raise UpdateRefusedError(f"the partial sum of tensor {name!r} has a number out of range")
    # numpy would add only one of two rows that have the same destination.
    destinations = state.planes * block_count + state.blocks
    if len(np.unique(destinations)) < rows:
        raise UpdateRefusedError(
            f"the partial sum of tensor {name!r} has a block twice in the same plane"
        )
    return state


def _is_in_range(state: SumState, dtype: Dtype, block_count: int) -> bool:
    """Return whether all exponents and indices are possible for a tensor of this dtype and size."""
    # Sums of integers always have the unit 1, and no fractional digits.
    is_float = dtype.kind is DtypeKind.FLOAT
    largest_unit = _LARGEST_UNIT if is_float else 0
    lowest_plane = -_LARGEST_PLANE if is_float else 0
    return (
        _all_between(state.units, -largest_unit, largest_unit)
        and _all_between(state.planes, lowest_plane, _LARGEST_PLANE)
        and _all_between(state.blocks, 0, block_count - 1)
        and _all_between(state.constants, 0, block_count * BLOCK_VALUES - 1)
    )


def _all_between(array: Integers, low: int, high: int) -> bool:
    return not array.size or bool(low <= array.min() and array.max() <= high)


def _read_array(file: StoredFile, name: str, shape: tuple[int, ...]) -> Integers:
    """Read an int64 array that must have this shape, in which `_ANY_SIZE` matches every size."""
    layout = file.checked.layout
    tensor = layout.tensors[layout.indices[name]] if name in layout.indices else None
    if tensor is None or tensor.dtype != "I64" or not _has_shape(tensor, shape):
        raise UpdateRefusedError(
            f"in a partial sum of this model, {name!r} is I64 {list(shape)}, not {tensor}"
        )
    values = np.empty(tensor.shape, "<i8")
    file.read(layout.indices[name], 0, values.reshape(-1).view(np.uint8).data)
    return values


def _has_shape(tensor: Tensor, shape: tuple[int, ...]) -> bool:
    if len(tensor.shape) != len(shape):
        return False
    sizes = zip(shape, tensor.shape, strict=True)
    return all(expected in {_ANY_SIZE, actual} for expected, actual in sizes)
