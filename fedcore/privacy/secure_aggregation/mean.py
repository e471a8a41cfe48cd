"""Add up masked updates at the coordinator, and compute their mean once the sums are unmasked.

An upload is a sequence of integer *words*, with one *section* for each tensor. A tensor is either
*exact* (``section.scale`` is None), and each weighted value takes several 32-bit digits, or
*scaled*, and each weighted delta is rounded to one word. See
`fedcore.privacy.secure_aggregation.encoding`.
"""

from __future__ import annotations

import heapq
import math
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import numpy as np

from fedcore.aggregation.exact_mean import ExactMean, MeanPiece
from fedcore.aggregation.exact_sum import ExactSum, SumState
from fedcore.aggregation.tensors.dtypes import (
    BLOCK_VALUES,
    DtypeKind,
    ceil_div,
    count_blocks,
    dtype_of,
)
from fedcore.aggregation.tensors.errors import InvalidResultError, NoUpdatesError
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.aggregation.tensors.model_file import (
    UpdateFile,
    read_exactly,
)
from fedcore.privacy.secure_aggregation.encoding import (
    COUNTER_BITS,
    UploadFormat,
    lowest_bit,
)
from fedcore.privacy.secure_aggregation.ring import (
    CHUNK_WORDS,
    DIGIT_BITS,
    add_packed,
    carry,
    signed,
)
from fedcore.protocol.cohort import NO_CHANGE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.exact_mean import Workspace
    from fedcore.aggregation.exact_sum import Part
    from fedcore.aggregation.tensors.dtypes import Dtype
    from fedcore.aggregation.tensors.model_file import BaseVersion, ReadAt
    from fedcore.privacy.secure_aggregation.encoding import UploadSection
    from fedcore.privacy.secure_aggregation.masks import Masks
    from fedcore.privacy.secure_aggregation.ring import Words
    from fedcore.protocol.groups import WorkerGroup
    from fedcore.protocol.messages import FixedPointEncoding

_Chunk: TypeAlias = "tuple[UploadSection, int, int]"
"""A section, the flat index of the chunk's first value, and its number of values."""

_MIN_CHUNKS = 4
"""Minimum number of chunks that justifies a thread."""
_MAX_SHORTCUT_BYTES = 16 * 2**20
"""Maximum size of all sums of int64 that are read off directly, as whole tensors."""
_PRECISE_BITS = 13
"""A sum that stays below this many bits is not accurate to four digits. The largest term has at
least 28 bits."""
_FEW_VALUES = 1024
"""In a smaller tensor, the members' compressed deltas may well cancel each other."""
_MAX_SAFE_EXPONENT = 1000
"""Powers of two with a smaller exponent, positive or negative, are normal float64 numbers."""


class _OpenedGroup(NamedTuple):
    """What it takes to read the sum of one group."""

    masks: Masks
    exponents: Sequence[int]
    members: int
    """Number of updates in the sum."""


class MaskedMean:
    """Weighted mean of masked updates, or their sum, with the methods of `ExactMean`.

    Each group has its own exponents, and so its own sum. A round has these steps, of which only
    `add`, `dump` and `pieces` pass over the model:

    1. `add` keeps running sums of the early updates, with 8 bytes per word of an upload.
    2. `dump` adds the last updates, and yields the sums for the caller to save.
    3. `load` takes the saved sums. A restarted coordinator begins here.
    4. `open` takes the masks of each group.
    5. `pieces` reads the saved sums, removes the masks and yields the mean.

    Parameters
    ----------
    base : BaseVersion
        The global model from which the workers trained. It must stay readable.
    encoding : FixedPointEncoding
        The job's encoding.
    groups : iterable of WorkerGroup
        The groups of the round.
    workspace : Workspace
        Threads, memory and disk space. Only one mean at a time may compute in it.

    Attributes
    ----------
    updates : list of (int, int)
        Index of the worker and samples of each update that was added.
    imprecise : set of str
        Names of the tensors whose change is too small for the scale that a group agreed on.
        It is complete once `pieces` has been exhausted.
    """

    def __init__(
        self,
        base: BaseVersion,
        encoding: FixedPointEncoding,
        groups: Iterable[WorkerGroup],
        workspace: Workspace,
    ) -> None:
        """Lay out the upload, and start without any sum."""
        self.updates: list[tuple[int, int]] = []
        self.imprecise: set[str] = set()
        self._base = base
        self._workspace = workspace
        self._format = UploadFormat(base.layout, encoding)
        self._chunks = list(self._format.chunks())
        self._group_of: dict[int, int] = {}
        """The number of each worker's group, by its index."""
        for group in groups:
            worker_indexes = group.organisations.keys()
            self._group_of |= dict.fromkeys(worker_indexes, group.number)
        self._store = workspace.create_store()
        self._read_saved: ReadAt | None = None
        self._saved_offsets: dict[int, int] = {}
        """Where each group's sum begins among the saved bytes."""
        self._opened: dict[int, _OpenedGroup] = {}

    @property
    def _groups(self) -> list[int]:
        """The groups that have updates so far, in the order of their saved sums."""
        return sorted({self._group_of[index] for index, _ in self.updates})

    # -- masked sums -------------------------------------------------------------------------------

    def add(self, *updates: UpdateFile) -> None:
        """Add masked updates to the running sums of their groups, on the workspace's threads."""
        updates_by_group = self._split_by_group(updates)

        # Each lane adds all updates to its own share of the chunks.
        lanes = len(self._workspace.buffers)
        chunks_per_lane = max(ceil_div(len(self._chunks), lanes), _MIN_CHUNKS)
        jobs = [
            partial(
                self._add_chunks, updates_by_group, self._chunks[first : first + chunks_per_lane]
            )
            for first in range(0, max(len(self._chunks), 1), chunks_per_lane)
        ]
        wait = self._workspace.start_all(jobs)
        wait()
        self.updates += [(update.index, update.samples) for update in updates]

    def _split_by_group(self, updates: Sequence[UpdateFile]) -> dict[int, list[UpdateFile]]:
        updates_by_group: dict[int, list[UpdateFile]] = {}
        for update in updates:
            updates_by_group.setdefault(self._group_of[update.index], []).append(update)
        return updates_by_group

    def _add_chunks(
        self, updates_by_group: Mapping[int, Sequence[UpdateFile]], chunks: Sequence[_Chunk]
    ) -> None:
        memory = np.empty(8 * CHUNK_WORDS, np.uint8).data
        for chunk in chunks:
            section, start, _ = chunk
            for group, updates in updates_by_group.items():
                words = self._sum_with(group, chunk, updates, memory)
                self._store.put((group, section.position, start), [words])

    def _sum_with(
        self, group: int, chunk: _Chunk, updates: Sequence[UpdateFile], memory: memoryview
    ) -> Words:
        """Return a group's running sum of one chunk plus these updates, of shape (count * digits,).

        The updates are read into ``memory``.
        """
        section, start, count = chunk
        arrays = self._store.get((group, section.position, start))
        words = np.zeros(count * section.digits, np.uint64) if arrays is None else arrays[0]
        packed = memory[: section.packed_bytes(count)]
        for update in updates:
            read_exactly(update.readinto_at, section.byte_offset(start), packed)
            add_packed(words, packed, section.width)
        return words

    def dump(self, *last: UpdateFile) -> Iterator[memoryview]:
        """Add the last updates, and yield the sum of each group in the format of an upload.

        The memory of a piece is reused. The running sums cannot be used afterwards.
        """
        self.updates += [(update.index, update.samples) for update in last]
        last_by_group = self._split_by_group(last)
        memory = np.empty(8 * CHUNK_WORDS, np.uint8).data
        for group in self._groups:
            for chunk in self._chunks:
                section, _, count = chunk
                words = self._sum_with(group, chunk, last_by_group.get(group, ()), memory)
                section.pack(words, memory)
                yield memory[: section.packed_bytes(count)]

    def load(self, read_at: ReadAt, updates: Sequence[tuple[int, int]]) -> None:
        """Continue with the bytes of `dump`, which must stay readable.

        ``updates`` has the index and weight of each worker in them.
        """
        self.updates = list(updates)
        self._read_saved = read_at
        self._saved_offsets = {
            group: position * self._format.size_bytes for position, group in enumerate(self._groups)
        }

    def open(self, group: int, masks: Masks, exponents: Sequence[int]) -> None:
        """Take the masks that open a group's sum, and the exponents that its members agreed on.

        Raises
        ------
        InvalidResultError
            The exponents do not fit the model.
        """
        if len(exponents) != self._format.scales:
            raise InvalidResultError(
                f"the members agreed on {len(exponents)} exponents, but {self._format.scales} "
                "tensors are scaled"
            )
        members = sum(self._group_of[index] == group for index, _ in self.updates)
        self._opened[group] = _OpenedGroup(masks, exponents, members)

    def _read_unmasked(self, group: int, section: UploadSection, start: int, count: int) -> Words:
        """Return a group's saved sum of some values, without masks, of shape (count * digits,)."""
        assert self._read_saved is not None
        offset = section.byte_offset(start)
        packed = np.empty(section.packed_bytes(count), np.uint8).data
        read_exactly(self._read_saved, self._saved_offsets[group] + offset, packed)
        words = np.zeros(count * section.digits, np.uint64)
        add_packed(words, packed, section.width)

        # The tensors are not read in the order of the upload, and some are read twice.
        masks = self._opened[group].masks
        masks.seek(offset)
        masks.apply(words, section.width)
        return words

    # -- the mean ----------------------------------------------------------------------------------

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        """Yield the mean in the order of the global model, rounded to each tensor's dtype.

        Call `open` for each group first. Each tensor is computed by one of three methods. Any piece
        may reveal that the sum is invalid, so publish none before the last.

        Raises
        ------
        NoUpdatesError
            There are no updates.
        InvalidResultError
            The result overflows its dtype, or is not a sum of valid updates.
        """
        assert not last, "updates cannot be added to a sum that has been saved"
        if not self.updates:
            raise NoUpdatesError("cannot compute a mean without updates")
        groups = self._groups

        # 1. Sums of int64 can often be read off directly.
        integer_sums = self._integer_sums(groups)

        # 2. The other exact tensors go through `ExactMean`, which gives them the same bits as
        # without secure aggregation. It never sees single updates, so fill in its sums directly,
        # and then tell it which updates they contain.
        exact_sections = [
            section
            for section in self._format.sections
            if section.is_exact and section.position not in integer_sums
        ]
        exact_positions = {section.position for section in exact_sections}
        exact_mean = ExactMean(self._base, self._workspace, only=exact_positions)
        for section in exact_sections:
            for part in exact_mean.parts[section.tensor.name]:
                exact_mean.store_sum(part, self._sum_of_groups(part, section, groups))
        exact_mean.updates = list(self.updates)

        # 3. The scaled tensors are sums of deltas, whose mean is added to the global model.
        scaled_pieces = self._scaled_pieces(groups, exact_mean.samples)

        # Each of the three yields its tensors in the order of the global model, which the merge
        # keeps.
        return heapq.merge(
            exact_mean.pieces(), integer_sums.values(), scaled_pieces, key=lambda piece: piece.index
        )

    def _sum_of_groups(self, part: Part, section: UploadSection, groups: Sequence[int]) -> ExactSum:
        """Return the total of these groups' unmasked sums, for one part of an exact tensor."""
        total = ExactSum(part.dtype, part.stop - part.start)
        for group in groups:
            words = self._read_unmasked(group, section, part.start, part.stop - part.start)
            state = _to_sum_state(part.dtype, words.reshape(-1, section.digits))
            # A valid update has an infinity or NaN only where the global model has it.
            if state.constants.size and not self._has_constants(
                section, part.start, state.constants
            ):
                raise _invalid_sum(section)
            total.merge(state)
        return total

    def _integer_sums(self, groups: Sequence[int]) -> dict[int, MeanPiece]:
        """Return the tensors that need neither a division nor rounding, by position.

        This shortcut needs the kernels and a single group. It leaves out a tensor that overflows,
        so that `ExactMean` reports the error, and those beyond `_MAX_SHORTCUT_BYTES`.
        """
        if kernels is None or len(groups) > 1:
            return {}
        pieces = {}
        free_bytes = _MAX_SHORTCUT_BYTES
        for section in self._format.sections:
            if not section.is_integer_sum or section.tensor.nbytes > free_bytes:
                continue
            free_bytes -= section.tensor.nbytes
            words = self._read_unmasked(groups[0], section, 0, section.tensor.values)
            raw = kernels.summed_values(words)
            if raw is not None:
                pieces[section.position] = MeanPiece(section.position, 0, raw)
        return pieces

    def _has_constants(self, section: UploadSection, start: int, places: NDArray[np.int64]) -> bool:
        """Return whether the global model has an infinity or NaN at each of these places.

        ``places`` are ascending offsets from the tensor's flat index ``start``.
        """
        dtype = dtype_of(section.tensor)
        if dtype.kind is not DtypeKind.FLOAT:
            return False
        base = self._base.copy_values(section.tensor, start, int(places[-1]) + 1)
        return bool(dtype.not_finite(base[places]).all())

    def _scaled_pieces(self, groups: Sequence[int], samples: int) -> Iterator[MeanPiece]:
        """Yield the global model plus the mean delta, for each chunk of the scaled tensors."""
        for section in self._format.sections:
            if section.is_exact:
                continue
            largest_sums = dict.fromkeys(groups, 0)
            for start, count in section.chunks():
                steps_by_group = {}
                for group in groups:
                    words = self._read_unmasked(group, section, start, count)
                    steps = signed(words, section.width)
                    largest_sum = max(int(steps.max()), -int(steps.min()))
                    self._check_sum(group, section, largest_sum)
                    largest_sums[group] = max(largest_sums[group], largest_sum)
                    steps_by_group[group] = steps
                yield self._add_mean_delta((section, start, count), steps_by_group, samples)

            # Only a whole tensor shows whether its scale was too coarse.
            for group, largest_sum in largest_sums.items():
                is_changed = self._exponent(group, section) != NO_CHANGE
                if is_changed and _is_imprecise(section, largest_sum):
                    self.imprecise.add(section.tensor.name)

    def _exponent(self, group: int, section: UploadSection) -> int:
        """Return the exponent that a group has agreed on for a scaled tensor."""
        assert section.scale is not None
        return self._opened[group].exponents[section.scale]

    def _check_sum(self, group: int, section: UploadSection, largest_sum: int) -> None:
        """Raise `InvalidResultError` if a group's valid terms cannot add up to so many steps."""
        # Wrong masks leave random words, which almost surely exceed what valid terms add up to.
        is_changed = self._exponent(group, section) != NO_CHANGE
        largest_term = 1 << section.term_bits if is_changed else 0
        if largest_sum > self._opened[group].members * largest_term:
            raise _invalid_sum(section)

    def _add_mean_delta(
        self, chunk: _Chunk, steps_by_group: Mapping[int, NDArray[np.int64]], samples: int
    ) -> MeanPiece:
        """Return a chunk of the global model plus the mean of its deltas.

        Each group's sum of weighted deltas is int64, of shape (count,).
        """
        section, start, count = chunk
        dtype = dtype_of(section.tensor)
        divisor = 1 if self._base.layout.is_summed(section.tensor) else samples
        raw = self._base.copy_values(section.tensor, start, count)
        delta = np.zeros(count)
        updated_raw = np.empty_like(raw)
        try:
            with np.errstate(over="raise", invalid="ignore"):
                # Each group has counted its deltas in steps of its own size.
                for group, steps in steps_by_group.items():
                    exponent = section.step_exponent(self._exponent(group, section))
                    delta += _times_power_of_two(steps / divisor, exponent)
                base_values = dtype.doubles(raw)[0]  # a float dtype gives a single array
                dtype.store(base_values + delta, updated_raw)
        except FloatingPointError:
            raise InvalidResultError(
                f"the aggregate of tensor {section.tensor.name!r} overflows {dtype.native}"
            ) from None
        # A value that no worker changes stays bit-identical.
        np.copyto(raw, updated_raw, where=delta != 0)
        return MeanPiece(section.position, start, raw)


def _is_imprecise(section: UploadSection, largest_sum: int) -> bool:
    """Return whether rounding has cost a changed tensor more precision than the job expects."""
    # Compression is meant to be coarse, so only the loss of the whole change counts.
    if section.is_compressed:
        return largest_sum == 0 and section.tensor.values >= _FEW_VALUES
    return largest_sum.bit_length() <= _PRECISE_BITS


def _times_power_of_two(values: NDArray[np.float64], exponent: int) -> NDArray[np.float64]:
    if abs(exponent) < _MAX_SAFE_EXPONENT:
        return values * math.ldexp(1.0, exponent)  # faster than `np.ldexp`
    return np.ldexp(values, exponent)


def _to_sum_state(dtype: Dtype, words: Words) -> SumState:
    """Convert unmasked exact elements, given as digits of shape (values, digits).

    A `SumState` holds the values in blocks of `BLOCK_VALUES`. A block that is too wide for 64-bit
    integers is split into *planes*: plane p has the digits that count in units of ``2**(32 * p)``.
    """
    # 1. Convert the blocks that fit in 64-bit integers. `wide` has the indices of the others.
    integers, units, wide = _narrow(dtype, words)
    if not wide.size:
        empty = np.empty(0, np.int64)
        return SumState(
            integers, units, planes=empty, blocks=empty, digits=integers[:0], constants=empty
        )

    # 2. Copy the elements of the wide blocks, with zeros as the padding of the last block.
    value_indices = (wide[:, None] * BLOCK_VALUES + np.arange(BLOCK_VALUES)).ravel()
    digits = words.view(np.int64).take(value_indices, axis=0, mode="clip")
    digits[value_indices >= len(words)] = 0
    carry(digits)

    # 3. Split the last digit into the counter of infinities and the signed top of the number. The
    # bias keeps a negative number from borrowing from the counter.
    bias = 1 << (DIGIT_BITS - COUNTER_BITS - 1)
    counters, biased_tops = np.divmod(digits[:, -1] + bias, 2 * bias)
    digits[:, -1] = biased_tops - bias
    non_finite_indices = value_indices[counters % 2**COUNTER_BITS != 0]

    # 4. Give all digits the sign of their number. In two's complement, a small negative number has
    # ones in all its high digits, and each would take a plane.
    signs = np.where(biased_tops < bias, -1, 1)[:, None]
    digits *= signs
    carry(digits)
    digits *= signs

    # 5. Turn each digit position that is in use into a plane, with one row for each wide block. The
    # elements count in the dtype's lowest bit, which lies `shift` bits above the unit of a plane.
    used = np.flatnonzero(digits.any(axis=0))
    first_plane, shift = divmod(lowest_bit(dtype), DIGIT_BITS)
    plane_digits = (digits[:, used] << shift).T  # of shape (planes, values of the wide blocks)
    return SumState(
        integers,
        units,
        planes=np.repeat(used + first_plane, wide.size),
        blocks=np.tile(wide, used.size),
        digits=plane_digits.reshape(-1, BLOCK_VALUES),
        constants=non_finite_indices,
    )


def _narrow(
    dtype: Dtype, words: Words
) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64]]:
    """Convert the blocks of exact elements that fit in 64 bits.

    Return the ``integers`` and ``units`` of a `SumState`, and the indices of the blocks that were
    not converted. Without the kernels, and for float64, that is all of them. Value i of a converted
    block b is ``integers[b, i] * 2**units[b]``.
    """
    value_count, digit_count = words.shape
    blocks = count_blocks(value_count)
    # For float64, a `SumState` has no rows in `integers`, and holds everything in planes.
    integer_blocks = 0 if dtype.code == "F64" else blocks
    integers = np.zeros((integer_blocks, BLOCK_VALUES), np.int64)
    shifts = np.zeros(blocks, np.int64)
    if kernels is None or dtype.code == "F64":
        return integers, shifts, np.arange(blocks)

    # The last digit has the counter of infinities, so a block that uses it is not converted.
    available_bits = DIGIT_BITS * (digit_count - 1)
    if dtype.kind is DtypeKind.FLOAT:
        # Larger floats stay unconverted, because only wide blocks notice a mean that overflows.
        max_bits = min(available_bits, dtype.bias - lowest_bit(dtype))
        max_shift = max_bits
    else:
        max_bits = min(available_bits, 64)
        max_shift = 0  # sums of integers always have the unit 1
    # The kernel fills `integers` and `shifts` in place.
    wide = kernels.narrow(words, max_shift, max_bits, integers, shifts)
    return integers, shifts + lowest_bit(dtype), wide.astype(np.int64)


def _invalid_sum(section: UploadSection) -> InvalidResultError:
    return InvalidResultError(
        f"no valid updates add up to the sum of tensor {section.tensor.name!r}: a worker sent "
        "wrong values or masks"
    )
