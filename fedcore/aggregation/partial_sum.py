"""Exact sums as a safetensors file, so that groups of updates can be summed on different machines.

The mean of merged partial sums is bit-identical to the mean of all their updates.
docs/reference/protocol.md describes the format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.exact_sum import SumState
from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, DtypeKind
from fedcore.aggregation.tensors.errors import UpdateRefusedError
from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.aggregation.exact_mean import ExactMean
    from fedcore.aggregation.exact_sum import Integers
    from fedcore.aggregation.tensors.dtypes import Dtype
    from fedcore.aggregation.tensors.model_file import StoredFile, Write


_UPDATES = "updates"
_MAX_SAMPLES = 2**53
"""Divisors up to this value are exact in float64."""
_LARGEST_UNIT = 1100
_LARGEST_PLANE = 40


def write_partial_sum(
    mean: ExactMean, write: Write, blocks: Mapping[str, slice] | None = None
) -> None:
    """Write the sums of the updates that were added so far.

    If several tensors were added as one, ``blocks`` says which blocks of it belong to each.
    """
    arrays: dict[str, Sequence[Integers]] = {
        _UPDATES: [np.array(mean.updates, np.int64).reshape(-1, 2)]
    }
    for name, parts in mean.parts.items() if mean.updates else ():
        states = [part.sum.state(part.blocks.start) for part in parts]
        if not blocks:
            arrays |= {
                f"{kind}:{name}": pieces
                for kind, pieces in zip(SumState._fields, zip(*states, strict=True), strict=True)
            }
            continue
        whole = SumState(*map(np.concatenate, zip(*states, strict=True)))
        for tensor, own in blocks.items():
            arrays |= {
                f"{kind}:{tensor}": [piece] for kind, piece in whole.within(own)._asdict().items()
            }
    tensors, end = [], 0
    for name, pieces in arrays.items():
        size = sum(piece.nbytes for piece in pieces)
        tensors.append(
            Tensor(name, "I64", (sum(map(len, pieces)), *pieces[0].shape[1:]), end, size)
        )
        end += size
    write(memoryview(Layout(tuple(tensors), 0, end, names=tuple(arrays)).encode()))
    for pieces in arrays.values():
        for piece in pieces:
            write(np.ascontiguousarray(piece, "<i8").reshape(-1).view(np.uint8).data)


def merge_partial_sum(mean: ExactMean, file: StoredFile) -> None:
    """Add the sums in a file to those of ``mean``, as if its updates had been added.

    Raises
    ------
    UpdateRefusedError
        The sums do not match this model; nothing was added.
    """
    updates = [(index, samples) for index, samples in _read(file, _UPDATES, (-1, 2)).tolist()]
    if not updates:  # all clients of a worker were empty or rejected, or none was sampled
        return
    samples = sum(samples for _, samples in updates)
    if min(samples for _, samples in updates) < 1 or samples >= _MAX_SAMPLES - mean.samples:
        raise UpdateRefusedError(
            f"a partial sum cannot have {samples} samples of {len(updates)} updates"
        )
    for state in _states(mean, file):  # all are checked before the first one is added
        del state
    for parts, state in zip(mean.parts.values(), _states(mean, file), strict=True):
        for part in parts:
            part.sum.merge(state.within(part.blocks))
    mean.updates += updates


def _states(mean: ExactMean, file: StoredFile) -> Iterator[SumState]:
    for name, parts in mean.parts.items():
        yield _state(file, name, parts[-1].blocks.stop, parts[0].sum.dtype)


def _state(file: StoredFile, name: str, blocks: int, dtype: Dtype) -> SumState:
    """Read and check the sums of one tensor."""
    rows = len(_read(file, f"planes:{name}", (-1,)))
    shapes = (
        (0 if dtype.code == "F64" else blocks, BLOCK_VALUES),
        (blocks,),
        (rows,),
        (rows,),
        (rows, BLOCK_VALUES),
        (-1,),
    )
    state = SumState(
        *(
            _read(file, f"{kind}:{name}", shape)
            for kind, shape in zip(SumState._fields, shapes, strict=True)
        )
    )
    unit, plane = (_LARGEST_UNIT, _LARGEST_PLANE) if dtype.kind is DtypeKind.FLOAT else (0, 0)
    limits = [
        (state.units, -unit, unit),
        (state.planes, -plane, _LARGEST_PLANE),
        (state.blocks, 0, blocks - 1),
        (state.constants, 0, blocks * BLOCK_VALUES - 1),
    ]
    if any(
        array.size and not low <= array.min() <= array.max() <= high for array, low, high in limits
    ):
        raise UpdateRefusedError(f"the partial sum of tensor {name!r} has a number out of range")
    if len(np.unique(state.planes * blocks + state.blocks)) < rows:
        raise UpdateRefusedError(
            f"the partial sum of tensor {name!r} has a block twice in the same plane"
        )
    return state


def _read(file: StoredFile, name: str, shape: tuple[int, ...]) -> Integers:
    """Read an array; a size of -1 allows any."""
    layout = file.checked.layout
    tensor = layout.tensors[layout.indices[name]] if name in layout.indices else None
    fits = tensor is not None and tensor.dtype == "I64" and len(tensor.shape) == len(shape)
    if (
        tensor is None
        or not fits
        or any(size not in {-1, own} for size, own in zip(shape, tensor.shape, strict=True))
    ):
        raise UpdateRefusedError(
            f"in a partial sum of this model, {name!r} is I64 {list(shape)}, not {tensor}"
        )
    values = np.empty(tensor.shape, "<i8")
    file.read(layout.indices[name], 0, values.reshape(-1).view(np.uint8).data)
    return values
