"""Exact weighted mean of updates that are stored in files.

A *block* is 64 consecutive values of a tensor, and a *part* is a run of blocks that is computed at
once. A *stripe* is a run of parts of up to 1 MiB. A *lane* is the memory of one thread.

The sums of a part are needed only while updates are added to it. In between, they are kept in an
`ArrayStore`, where they take 8 bytes per value (about 24 for float64). The updates that are added
last go straight into the mean, so a round whose updates are all added then stores no sums at all.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Protocol, TypeAlias

import numpy as np

from fedcore._util.files.array_store import ArrayStore
from fedcore.aggregation.exact_sum import ExactSum, Part
from fedcore.aggregation.partial_sum import merge_partial_sum
from fedcore.aggregation.tensors.dtypes import (
    BLOCK_VALUES,
    DtypeKind,
    ceil_div,
    count_blocks,
    dtype_of,
)
from fedcore.aggregation.tensors.errors import (
    InvalidResultError,
    NoUpdatesError,
    UpdateRefusedError,
)
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.aggregation.tensors.model_file import PartialSumFile
from fedcore.protocol.messages import MAX_SAMPLES

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, UpdateFile


StartAll: TypeAlias = "Callable[[Sequence[Callable[[], None]]], Callable[[], None]]"
"""Starts all functions, in any order or concurrently. Returns a function that waits for them and
re-raises one of their errors."""
_Stripe: TypeAlias = "Sequence[Part]"

STRIPE_BYTES = 2**20
"""Maximum total size in bytes of the parts that a lane passes to the caller at once."""
_PART_VALUES = 2**16
"""Maximum number of values in a part that numpy computes. It makes several passes, so they must fit
in the CPU cache."""
_MIN_STRIPES = 2
"""Minimum number of stripes (2 MiB) that justifies a thread."""
_ALIGNMENT_BYTES = 8


def run_in_turn(functions: Sequence[Callable[[], None]]) -> Callable[[], None]:
    """Implement `StartAll` without threads: the functions run when the caller waits for them."""

    def wait() -> None:
        for function in functions:
            function()

    return wait


class Workspace:
    """Threads, memory and disk space for the mean of one round at a time.

    Parameters
    ----------
    lanes : int
        How many functions ``start_all`` may run at the same time.
    start_all : callable
        See `StartAll`.
    create_store : callable () -> ArrayStore, optional
        Returns an empty store for running sums. By default, they all stay in memory.
    """

    def __init__(
        self,
        lanes: int = 1,
        start_all: StartAll = run_in_turn,
        create_store: Callable[[], ArrayStore] = ArrayStore,
    ) -> None:
        self.buffers = [np.empty(2 * STRIPE_BYTES, np.uint8) for _ in range(lanes)]
        """One buffer per lane, with room for two stripes."""
        self.start_all = start_all
        self.create_store = create_store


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
        Threads, memory and disk space. Only one mean at a time may compute in it.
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
        """Split the selected tensors into parts, and group the parts into stripes."""
        self.updates: list[tuple[int, int]] = []
        """Index of the worker and samples of each update that was added."""
        self._base = base
        self._is_summed = [base.layout.is_summed(tensor) for tensor in base.layout.tensors]
        self._workspace = workspace or Workspace()
        self._store = self._workspace.create_store()
        self.parts: dict[str, list[Part]] = {}
        """The parts of each tensor that has values, by its name."""
        for index, tensor in enumerate(base.layout.tensors):
            dtype = dtype_of(tensor)
            is_selected = only is None or index in only
            if is_selected and tensor.values:
                self.parts[tensor.name] = list(_split_tensor(index, tensor.values, dtype))
        self._stripes = list(_group_into_stripes(chain.from_iterable(self.parts.values())))
        self._is_unusable = False
        """Set once the mean was taken, and while updates are being added, so that it stays set if
        that fails."""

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

        Several at once cost less, because the sums are read and stored only once.

        Raises
        ------
        UpdateRefusedError
            An update's tensors differ from the global model's, or its sample count is invalid; none
            of them was added.
        EOFError, OSError
            A file could not be read or written. The sums can then no longer be used.
        """
        # Partial sums are added by this call. Only the single updates remain to be added below.
        updates = self._check_and_merge(updates)

        # Each lane adds all updates to its own share of the stripes.
        lanes = self._workspace.buffers
        stripes_per_lane = max(ceil_div(len(self._stripes), len(lanes)), _MIN_STRIPES)
        shares = _batches(self._stripes, stripes_per_lane)
        jobs = [
            partial(self._add_stripes, memory, stripes, updates)
            for memory, stripes in zip(lanes, shares, strict=False)
        ]
        self._is_unusable = True
        wait = self._workspace.start_all(jobs)
        wait()
        self._is_unusable = False
        self._count_as_added(updates)

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        """Add the last updates and yield the mean, rounded to each tensor's dtype.

        The pieces come in the order of the global model. This takes one pass over the sums, which
        cannot be used afterwards.

        Raises
        ------
        NoUpdatesError
            There are no updates.
        UpdateRefusedError, EOFError, OSError
            As for `add`.
        InvalidResultError
            A sum overflows its dtype.
        """
        last = self._check_and_merge(last)
        if not self.updates and not last:
            raise NoUpdatesError("cannot compute a mean without updates")
        self._is_unusable = True
        self._count_as_added(last)
        return self._pieces(last)

    def load_sum(self, part: Part) -> ExactSum:
        """Return the sums of a part. After a change, pass them to `store_sum`."""
        arrays = self._store.get((part.index, part.start))
        return ExactSum(part.dtype, part.stop - part.start, arrays)

    def store_sum(self, part: Part, exact_sum: ExactSum) -> None:
        """Keep the changed sums of a part."""
        self._store.put((part.index, part.start), exact_sum.to_arrays())

    def _check_and_merge(self, uploads: Sequence[UpdateFile]) -> tuple[UpdateFile, ...]:
        """Check the uploads, merge those that are partial sums, and return the single updates."""
        updates = tuple(upload for upload in uploads if not isinstance(upload, PartialSumFile))
        self._check(updates)
        for upload in uploads:
            if isinstance(upload, PartialSumFile):
                merge_partial_sum(self, upload)
        return updates

    def _check(self, updates: Sequence[UpdateFile]) -> None:
        if self._is_unusable:
            raise RuntimeError("the mean has been taken, or the sums are incomplete after an error")
        for update in updates:
            if not 1 <= update.samples <= MAX_SAMPLES:
                raise UpdateRefusedError(
                    f"update of {update.worker}: samples must be 1 to {MAX_SAMPLES}, not "
                    f"{update.samples}"
                )
            update.check_layout(self._base.layout)

    def _count_as_added(self, updates: Sequence[UpdateFile]) -> None:
        self.updates += [(update.index, update.samples) for update in updates]

    def _add_stripes(
        self, memory: Raw, stripes: Sequence[_Stripe], updates: Sequence[UpdateFile]
    ) -> None:
        for stripe in stripes:
            for part, buffer in _assign_buffers(memory, stripe):
                self.store_sum(part, self._sum_with(part, buffer, updates))

    def _sum_with(self, part: Part, buffer: Raw, updates: Sequence[UpdateFile]) -> ExactSum:
        """Return the sums of a part plus these updates. ``buffer`` is memory for their values."""
        exact_sum = self.load_sum(part)
        name = self._base.layout.tensors[part.index].name
        for update in updates:
            # An update may store its tensors in a different order than the global model.
            index = update.checked.layout.indices[name]
            values = update.values(index, part.start * buffer.itemsize, buffer)
            weight = 1 if self._is_summed[part.index] else update.samples
            exact_sum.add(values, weight)
        return exact_sum

    def _write_mean(self, part: Part, exact_sum: ExactSum, out: Raw, samples: int) -> None:
        """Write the bits of a part's mean to ``out``."""
        dtype = part.dtype
        tensor = self._base.layout.tensors[part.index]
        divisor = 1 if self._is_summed[part.index] else samples
        try:
            with np.errstate(over="raise"):
                exact_sum.mean(out, divisor)
        except (OverflowError, FloatingPointError):
            raise InvalidResultError(
                f"the sum of tensor {tensor.name!r} overflows {dtype.native}"
            ) from None

        # A value that no worker changes must stay bit-identical, but the sums turn negative zero,
        # infinity and NaN into 0. So if the mean has zeros, restore these from the global model.
        if dtype.kind is DtypeKind.FLOAT and np.count_nonzero(out) < out.size:
            base_bits = self._base.copy_values(tensor, part.start, out.size)
            negative_zero = dtype.sign  # only the sign bit is set
            keeps_base = (out == 0) & (base_bits == negative_zero)
            # `constants` flags the values that were infinity or NaN in an update. Validation
            # accepts such a value only if it is unchanged from the global model.
            if exact_sum.constants is not None:
                keeps_base |= exact_sum.constants.ravel()[: out.size]
            np.copyto(out, base_bits, where=keeps_base)

    def _pieces(self, last: Sequence[UpdateFile]) -> Iterator[MeanPiece]:
        """Add the updates in ``last``, and yield the mean, with double buffering.

        Each lane computes one stripe in one half of its memory. Meanwhile the caller consumes the
        previous stripes, which are in the other halves.
        """
        samples = self.samples

        def compute(memory: Raw, stripe: _Stripe) -> None:
            for part, buffer in _assign_buffers(memory, stripe):
                exact_sum = self._sum_with(part, buffer, last)
                self._write_mean(part, exact_sum, buffer, samples)

        lanes = self._workspace.buffers
        finished: list[tuple[Raw, _Stripe]] = []  # the previous turn's stripes, with their memory
        for turn, stripes in enumerate(_batches(self._stripes, len(lanes))):
            offset = (turn % 2) * STRIPE_BYTES
            halves = [memory[offset:] for memory in lanes]
            running = list(zip(halves, stripes, strict=False))
            jobs = [partial(compute, memory, stripe) for memory, stripe in running]
            wait = self._workspace.start_all(jobs)
            try:
                yield from _pieces_of(finished)
            finally:
                wait()  # even if the caller stops early, no thread may go on using the memory
            finished = running
        yield from _pieces_of(finished)


def _split_tensor(index: int, values: int, dtype: Dtype) -> Iterator[Part]:
    """Yield the parts of the tensor at ``index``, which has this many values."""
    part_values = _PART_VALUES
    if dtype.code == "F32" and kernels is not None:
        # The kernels make few passes, so a part need not fit in the innermost caches.
        part_values = STRIPE_BYTES // dtype.size
    for start in range(0, values, part_values):
        stop = min(start + part_values, values)
        blocks = slice(start // BLOCK_VALUES, count_blocks(stop))
        yield Part(index, start, stop, blocks, dtype)


def _group_into_stripes(parts: Iterable[Part]) -> Iterator[_Stripe]:
    """Group consecutive parts into stripes, so that many small tensors are passed on together."""
    stripe: list[Part] = []
    free_bytes = STRIPE_BYTES
    for part in parts:
        size = _aligned((part.stop - part.start) * part.dtype.size)
        if size > free_bytes:
            yield stripe
            stripe = []
            free_bytes = STRIPE_BYTES
        stripe.append(part)
        free_bytes -= size
    if stripe:
        yield stripe


def _assign_buffers(memory: Raw, stripe: _Stripe) -> Iterator[tuple[Part, Raw]]:
    """Yield each part of a stripe with the slice of ``memory`` that holds its values."""
    offset = 0
    for part in stripe:
        dtype = part.dtype
        size = (part.stop - part.start) * dtype.size
        yield part, memory[offset : offset + size].view(dtype.unsigned)
        offset += _aligned(size)


def _pieces_of(finished: Sequence[tuple[Raw, _Stripe]]) -> Iterator[MeanPiece]:
    """Yield the pieces of stripes whose means have been written to their memory."""
    for memory, stripe in finished:
        for part, raw in _assign_buffers(memory, stripe):
            yield MeanPiece(part.index, part.start, raw)


def _aligned(size: int) -> int:
    """Round up a size in bytes, so that each part starts at an aligned address."""
    return ceil_div(size, _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES


def _batches(stripes: Sequence[_Stripe], size: int) -> Iterator[Sequence[_Stripe]]:
    for first in range(0, len(stripes), size):
        yield stripes[first : first + size]
