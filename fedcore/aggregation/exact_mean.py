"""Exact weighted mean of updates that are stored in files.

See `fedcore.aggregation` for the units: block, part, stripe and lane.

For trained weights, the accumulators take 8 bytes per model value (about 24 for float64), plus 2 MB
of scratch memory per lane, regardless of the number of updates. This memory is reused across
rounds, because allocating fresh pages costs more than all the arithmetic on them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import accumulate, chain, pairwise
from typing import TYPE_CHECKING, Protocol, TypeAlias

import numpy as np

from fedcore.aggregation.exact_sum import ExactSum
from fedcore.aggregation.partial_sum import merge_partial_sum
from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, DtypeKind, dtype_of
from fedcore.aggregation.tensors.errors import (
    InvalidResultError,
    NoUpdatesError,
    UpdateRefusedError,
)
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.aggregation.tensors.model_file import PartialSumFile
from fedcore.protocol.messages import MAX_SAMPLES

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from fedcore.aggregation.exact_sum import Integers
    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, UpdateFile


StartAll: TypeAlias = "Callable[[Sequence[Callable[[], None]]], Callable[[], None]]"
"""Starts all functions, in any order or concurrently. Returns a function that waits for them and
re-raises one of their errors."""

STRIPE_BYTES = 2**20
"""Maximum total size in bytes of the parts that a lane passes to the caller at once."""
_PART_VALUES = 2**16
"""Maximum number of values in a part that numpy computes. It makes several passes, so they must fit
in the CPU cache."""
_MIN_STRIPES = 2
"""Minimum number of stripes (2 MiB) that justifies a thread."""


def run_in_turn(functions: Sequence[Callable[[], None]]) -> Callable[[], None]:
    """Implement `StartAll` without threads: the functions run when the caller waits for them."""

    def wait() -> None:
        for function in functions:
            function()

    return wait


class Workspace:
    """Memory and threads for the mean of one round at a time.

    Parameters
    ----------
    lanes : int
        How many functions ``start_all`` may run at the same time.
    start_all : callable
        See `StartAll`.
    begin_mean : callable (base, workspace) -> Mean, optional
        Creates the accumulator of a round, if the job has one of its own. By default, `ExactMean`.
    """

    def __init__(
        self,
        lanes: int = 1,
        start_all: StartAll = run_in_turn,
        begin_mean: Callable[..., Mean] | None = None,
    ) -> None:
        self.buffers = [np.empty(2 * STRIPE_BYTES, np.uint8) for _ in range(lanes)]
        """One buffer per lane, with room for two stripes."""
        self.start_all = start_all
        self._begin_mean = begin_mean or ExactMean
        self._sums: Integers = np.empty((0, BLOCK_VALUES), np.int64)

    def begin_mean(self, base: BaseVersion) -> Mean:
        """Begin the weighted mean of a round."""
        return self._begin_mean(base, self)

    def sums(self, blocks: Sequence[int]) -> list[Integers]:
        """Return uninitialized int64 arrays of shape (blocks, 64), one per block count, in the
        memory of the previous call if they fit.
        """
        ends = [0, *accumulate(blocks)]
        if len(self._sums) < ends[-1]:
            del self._sums  # frees the old array before the new one is allocated
            self._sums = np.empty((ends[-1], BLOCK_VALUES), np.int64)
        return [self._sums[start:stop] for start, stop in pairwise(ends)]


@dataclass(frozen=True, slots=True)
class MeanPiece:
    """Consecutive values of the mean.

    Attributes
    ----------
    index : int
        Index of the tensor in the global model.
    start : int
        Index of the first value in the flattened tensor.
    raw : ndarray
        The raw bits of the values, of shape (n,). The array is reused for later pieces.
    """

    index: int
    start: int
    raw: Raw


class Mean(Protocol):
    """Accumulates the updates of one round. `ExactMean` documents the methods."""

    def add(self, *updates: UpdateFile) -> None:
        """Add updates."""

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        """Add the last updates and yield the result."""


class ExactMean:
    """Weighted mean of updates, or the sum of tensors with the role ``sum``.

    Its bytes do not depend on the order of the updates.

    Parameters
    ----------
    base : BaseVersion
        The global model from which the workers trained. It must stay readable.
    workspace : Workspace, optional
        Memory and threads. An earlier mean with the same workspace must not be used anymore.
    only : collection of int, optional
        Indices of the tensors to average, if not all.
    """

    def __init__(
        self,
        base: BaseVersion,
        workspace: Workspace | None = None,
        *,
        only: Collection[int] | None = None,
    ) -> None:
        self.updates: list[tuple[int, int]] = []
        """Index of the worker and samples of each update that was added."""
        self._base = base
        self._summed = [base.layout.is_summed(tensor) for tensor in base.layout.tensors]
        self._workspace = workspace or Workspace()
        self._dtypes = [dtype_of(tensor) for tensor in base.layout.tensors]
        tensors = {
            index: one
            for index, one in enumerate(base.layout.tensors)
            if one.values and (only is None or index in only)
        }
        blocks = [
            0 if tensor.dtype == "F64" else -(-tensor.values // BLOCK_VALUES)
            for tensor in tensors.values()
        ]
        self.parts = {
            tensor.name: list(self._parts(index, sums))
            for (index, tensor), sums in zip(
                tensors.items(), self._workspace.sums(blocks), strict=True
            )
        }
        """The parts of each tensor that has values, by its name."""
        self._stripes = list(_stripes(chain.from_iterable(self.parts.values()), self._dtypes))
        self._broken = False

    @property
    def count(self) -> int:
        """Number of updates that were added."""
        return len(self.updates)

    @property
    def samples(self) -> int:
        """Sum of their samples."""
        return sum(samples for _, samples in self.updates)

    def add(self, *updates: UpdateFile) -> None:
        """Add updates or partial sums.

        Several at once cost less, because the sums pass through the cache only once.

        Raises
        ------
        UpdateRefusedError
            An update's tensors differ from the global model's, or its sample count is invalid; none
            of them was added.
        EOFError, OSError
            A file could not be read. The sums are then incomplete and can no longer be used.
        """
        updates = self._merge(updates)
        self._broken = True
        share = max(-(-len(self._stripes) // len(self._workspace.buffers)), _MIN_STRIPES)
        shares = _grouped(self._stripes, share)
        self._workspace.start_all(
            [
                partial(self._add, memory, stripes, updates)
                for memory, stripes in zip(self._workspace.buffers, shares, strict=False)
            ]
        )()
        self._broken = False
        self._count(updates)

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        """Add the last updates and yield the mean, tensor by tensor in the order of the global
        model, rounded to each tensor's dtype.

        This takes one pass over the sums. After the last piece more updates can be added.

        Raises
        ------
        NoUpdatesError
            There are no updates.
        UpdateRefusedError, EOFError, OSError
            As for `add`.
        InvalidResultError
            A sum overflows its dtype.
        """
        last = self._merge(last)
        if not self.count + len(last):
            raise NoUpdatesError("cannot compute a mean without updates")
        return self._pieces(last)

    def _merge(self, given: Sequence[UpdateFile]) -> tuple[UpdateFile, ...]:
        """Check the updates, merge those that are partial sums, and return the others."""
        updates = tuple(update for update in given if not isinstance(update, PartialSumFile))
        self._check(updates)
        for update in given:
            if isinstance(update, PartialSumFile):
                merge_partial_sum(self, update)
        return updates

    def _check(self, updates: Sequence[UpdateFile]) -> None:
        if self._broken:
            raise RuntimeError(
                "the sums are incomplete, because an earlier update could not be read completely"
            )
        for update in updates:
            if not 1 <= update.samples <= MAX_SAMPLES:
                raise UpdateRefusedError(
                    f"update of {update.worker}: samples must be 1 to {MAX_SAMPLES}, not "
                    f"{update.samples}"
                )
            update.check_layout(self._base.layout)

    def _count(self, updates: Sequence[UpdateFile]) -> None:
        self.updates += [(update.index, update.samples) for update in updates]

    def _parts(self, index: int, sums: Integers) -> Iterator[Part]:
        dtype, values = self._dtypes[index], self._base.layout.tensors[index].values
        size = STRIPE_BYTES // 4 if dtype.code == "F32" and kernels is not None else _PART_VALUES
        for start in range(0, values, size):
            stop = min(start + size, values)
            blocks = slice(start // BLOCK_VALUES, -(-stop // BLOCK_VALUES))
            yield Part(index, start, stop, blocks, ExactSum(dtype, stop - start, sums[blocks]))

    def _add(
        self, memory: Raw, stripes: Sequence[Sequence[Part]], updates: Sequence[UpdateFile]
    ) -> None:
        indices = [update.checked.layout.indices for update in updates]
        for stripe in stripes:
            for part, buffer in zip(stripe, self._buffers(memory, stripe), strict=True):
                self._add_part(part, buffer, updates, indices)

    def _add_part(
        self,
        part: Part,
        buffer: Raw,
        updates: Sequence[UpdateFile],
        indices: Sequence[Mapping[str, int]],
    ) -> None:
        name = self._base.layout.tensors[part.index].name
        for update, index_of in zip(updates, indices, strict=True):
            index = index_of[name]
            values = update.values(index, part.start * buffer.itemsize, buffer)
            part.sum.add(
                values,
                update.checked.exponents[index][:, part.blocks],
                1 if self._summed[part.index] else update.samples,
            )

    def _mean_part(self, part: Part, raw: Raw, samples: int) -> None:
        dtype, constants = self._dtypes[part.index], part.sum.constants
        try:
            with np.errstate(over="raise"):
                part.sum.mean(raw, 1 if self._summed[part.index] else samples)
        except (OverflowError, FloatingPointError):
            name = self._base.layout.tensors[part.index].name
            raise InvalidResultError(
                f"the sum of tensor {name!r} overflows {dtype.native}"
            ) from None
        # The mean is also still 0 wherever the model has an infinity.
        if dtype.kind is DtypeKind.FLOAT and np.count_nonzero(raw) < raw.size:
            # Preserve infinities and the sign of zeros, so that a value that no worker changes
            # stays bit-identical.
            base = np.empty_like(raw)
            self._base.read(part.index, part.start * raw.itemsize, base.view(np.uint8).data)
            same = (raw == 0) & (base == dtype.sign)
            if constants is not None:
                same |= constants.ravel()[: raw.size]
            np.copyto(raw, base, where=same)

    def _buffers(self, memory: Raw, stripe: Sequence[Part], half: int = 0) -> Iterator[Raw]:
        """Yield memory for the values of each part of a stripe, from the first or second ``half``
        of a lane's memory.
        """
        start = half * STRIPE_BYTES
        for part in stripe:
            dtype = self._dtypes[part.index]
            size = (part.stop - part.start) * dtype.size
            yield memory[start : start + size].view(dtype.unsigned)
            start += _aligned(size)

    def _pieces(self, last: Sequence[UpdateFile]) -> Iterator[MeanPiece]:
        self._broken = bool(last)
        indices = [update.checked.layout.indices for update in last]
        samples = self.samples + sum(update.samples for update in last)

        def compute(memory: Raw, stripe: Sequence[Part], half: int) -> None:
            for part, raw in zip(stripe, self._buffers(memory, stripe, half), strict=True):
                self._add_part(part, raw, last, indices)
                self._mean_part(part, raw, samples)

        def computed(group: Sequence[tuple[Raw, Sequence[Part]]], half: int) -> Iterator[MeanPiece]:
            for memory, stripe in group:
                for part, raw in zip(stripe, self._buffers(memory, stripe, half), strict=True):
                    yield MeanPiece(part.index, part.start, raw)

        # Each lane computes a stripe. While the caller writes these, the lanes compute the next
        # ones in the other half of their memory.
        previous: Sequence[tuple[Raw, Sequence[Part]]] = ()
        half = 0
        for stripes in _grouped(self._stripes, len(self._workspace.buffers)):
            group = list(zip(self._workspace.buffers, stripes, strict=False))
            wait = self._workspace.start_all(
                [partial(compute, memory, stripe, half) for memory, stripe in group]
            )
            try:
                yield from computed(previous, 1 - half)
            finally:
                wait()
            previous, half = group, 1 - half
        yield from computed(previous, 1 - half)
        self._broken = False
        self._count(last)


@dataclass(frozen=True, slots=True)
class Part:
    """The values from ``start`` to ``stop`` of the tensor at ``index``, with the ``blocks`` that
    they span and their running ``sum``.
    """

    index: int
    start: int
    stop: int
    blocks: slice
    sum: ExactSum


def _stripes(parts: Iterable[Part], dtypes: Sequence[Dtype]) -> Iterator[list[Part]]:
    """Group consecutive parts into stripes, so that many small tensors are passed on together."""
    stripe: list[Part] = []
    free = STRIPE_BYTES
    for part in parts:
        size = _aligned((part.stop - part.start) * dtypes[part.index].size)
        if size > free:
            yield stripe
            stripe, free = [], STRIPE_BYTES
        stripe.append(part)
        free -= size
    if stripe:
        yield stripe


def _aligned(size: int) -> int:
    """Round up to a multiple of 8, so that each part starts at an aligned address."""
    return -(-size // 8) * 8


def _grouped(stripes: Sequence[list[Part]], count: int) -> Iterator[Sequence[list[Part]]]:
    for first in range(0, len(stripes), count):
        yield stripes[first : first + count]
