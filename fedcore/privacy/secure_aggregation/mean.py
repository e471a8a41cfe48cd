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
from typing import TYPE_CHECKING, NamedTuple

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
    from collections.abc import Iterable, Iterator, Sequence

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


class _Upload(NamedTuple):
    """Where to read a masked update or a saved sum, and the group whose sum it is added to."""

    group: int
    read_at: ReadAt
    offset: int


class MaskedMean:
    """Weighted mean of masked updates, or their sum, with the methods of `ExactMean`.

    Each group has its own exponents, and so its own sums. They take 8 bytes per word of an upload,
    and are stored chunk by chunk.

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
        `unmask` finds them.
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
        self._groups: set[int] = set()
        """The groups that have updates so far."""
        self._exponents: dict[int, Sequence[int]] = {}
        """The exponents of each group whose sum has been unmasked."""

    # -- masked sums -------------------------------------------------------------------------------

    def add(self, *updates: UpdateFile) -> None:
        """Add masked updates to the sums of their groups."""
        uploads = [
            _Upload(self._group_of[update.index], update.readinto_at, offset=0)
            for update in updates
        ]
        self._add(uploads)
        self.updates += [(update.index, update.samples) for update in updates]

    def _add(self, uploads: Sequence[_Upload]) -> None:
        """Add the words of each upload to the sum of its group, on the workspace's threads."""
        self._groups |= {upload.group for upload in uploads}

        # Each lane adds all uploads to its own share of the chunks.
        lanes = len(self._workspace.buffers)
        chunks_per_lane = max(ceil_div(len(self._chunks), lanes), _MIN_CHUNKS)
        jobs = [
            partial(self._add_chunks, uploads, self._chunks[first : first + chunks_per_lane])
            for first in range(0, max(len(self._chunks), 1), chunks_per_lane)
        ]
        wait = self._workspace.start_all(jobs)
        wait()

    def _add_chunks(
        self, uploads: Sequence[_Upload], chunks: Sequence[tuple[UploadSection, int, int]]
    ) -> None:
        memory = np.empty(8 * CHUNK_WORDS, np.uint8).data
        uploads_by_group: dict[int, list[_Upload]] = {}
        for upload in uploads:
            uploads_by_group.setdefault(upload.group, []).append(upload)
        for section, start, count in chunks:
            packed = memory[: section.packed_bytes(count)]
            for group, group_uploads in uploads_by_group.items():
                words = self._load_chunk(group, section, start, count)
                for upload in group_uploads:
                    read_exactly(upload.read_at, upload.offset + section.byte_offset(start), packed)
                    add_packed(words, packed, section.width)
                self._store_chunk(group, section, start, words)

    def _load_chunk(self, group: int, section: UploadSection, start: int, count: int) -> Words:
        """Return a group's sum of one chunk, of shape (count * digits,)."""
        arrays = self._store.get((group, section.position, start))
        return np.zeros(count * section.digits, np.uint64) if arrays is None else arrays[0]

    def _store_chunk(self, group: int, section: UploadSection, start: int, words: Words) -> None:
        self._store.put((group, section.position, start), [words])

    def _load_words(self, group: int, section: UploadSection, start: int, stop: int) -> Words:
        """Return a copy of a group's sum of the values from flat index ``start`` to ``stop``."""
        first_start = start - start % section.chunk_values
        chunks = []
        for chunk_start in range(first_start, stop, section.chunk_values):
            count = min(section.chunk_values, section.tensor.values - chunk_start)
            chunks.append(self._load_chunk(group, section, chunk_start, count))
        first_word = (start - first_start) * section.digits
        word_count = (stop - start) * section.digits
        return np.concatenate(chunks)[first_word : first_word + word_count]

    def dump(self) -> Iterator[memoryview]:
        """Yield the sum of each group in the format of an upload, piece by piece.

        The memory of a piece is reused.
        """
        memory = np.empty(8 * CHUNK_WORDS, np.uint8).data
        for group in sorted(self._groups):
            for section, start, count in self._chunks:
                section.pack(self._load_chunk(group, section, start, count), memory)
                yield memory[: section.packed_bytes(count)]

    def load(self, read_at: ReadAt, updates: Sequence[tuple[int, int]]) -> None:
        """Restore the sums from the bytes of `dump`.

        ``updates`` has the index and weight of each worker in them.
        """
        groups = sorted({self._group_of[index] for index, _ in updates})
        saved_sums = [
            _Upload(group, read_at, offset=position * self._format.size_bytes)
            for position, group in enumerate(groups)
        ]
        self._add(saved_sums)
        self.updates += updates

    def unmask(self, group: int, masks: Masks, exponents: Sequence[int]) -> None:
        """Remove the masks from the sum of a group whose members have agreed on these exponents.

        Raises
        ------
        InvalidResultError
            The result is not a sum of valid updates.
        """
        if len(exponents) != self._format.scales:
            raise InvalidResultError(
                f"the members agreed on {len(exponents)} exponents, but {self._format.scales} "
                "tensors are scaled"
            )
        self._exponents[group] = exponents
        members = sum(self._group_of[index] == group for index, _ in self.updates)
        for section in self._format.sections:
            largest_sum = self._unmask_section(group, section, masks)
            if section.scale is None:
                continue  # `pieces` checks the exact tensors

            # Wrong masks leave random words, which almost surely exceed what valid terms add up to.
            is_changed = exponents[section.scale] != NO_CHANGE
            largest_term = 1 << section.term_bits if is_changed else 0
            if largest_sum > members * largest_term:
                raise _invalid_sum(section)
            if is_changed and _is_imprecise(section, largest_sum):
                self.imprecise.add(section.tensor.name)

    def _unmask_section(self, group: int, section: UploadSection, masks: Masks) -> int:
        """Remove the masks from the sum of one tensor, in place.

        If the tensor is scaled, also convert its words to int64, and return their largest
        magnitude. Otherwise return 0.
        """
        peak = 0
        for start, count in section.chunks():
            words = self._load_chunk(group, section, start, count)
            masks.apply(words, section.width)
            if section.scale is not None:
                sums = words.view(np.int64)
                sums[:] = signed(words, section.width)
                peak = max(peak, int(sums.max()), -int(sums.min()))
            self._store_chunk(group, section, start, words)
        return peak

    # -- the mean ----------------------------------------------------------------------------------

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        """Yield the mean in the order of the global model, rounded to each tensor's dtype.

        Call `unmask` first. Each tensor is computed by one of three methods.

        Raises
        ------
        NoUpdatesError
            There are no updates.
        InvalidResultError
            The result overflows its dtype, or is not a sum of valid updates.
        """
        assert not last, "updates cannot be added to a sum that has been unmasked"
        if not self.updates:
            raise NoUpdatesError("cannot compute a mean without updates")
        groups = sorted(self._groups)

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
            words = self._load_words(group, section, part.start, part.stop)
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
            words = self._load_words(groups[0], section, 0, section.tensor.values)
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
        for section, start, count in self._chunks:
            if section.scale is None:
                continue
            dtype = dtype_of(section.tensor)
            divisor = 1 if self._base.layout.is_summed(section.tensor) else samples
            raw = self._base.copy_values(section.tensor, start, count)
            delta = np.zeros(count)
            updated_raw = np.empty_like(raw)
            try:
                with np.errstate(over="raise", invalid="ignore"):
                    # Each group has counted its deltas in steps of its own size.
                    for group in groups:
                        steps = self._load_chunk(group, section, start, count).view(np.int64)
                        exponent = section.step_exponent(self._exponents[group][section.scale])
                        delta += _times_power_of_two(steps / divisor, exponent)
                    base_values = dtype.doubles(raw)[0]  # a float dtype gives a single array
                    dtype.store(base_values + delta, updated_raw)
            except FloatingPointError:
                raise InvalidResultError(
                    f"the aggregate of tensor {section.tensor.name!r} overflows {dtype.native}"
                ) from None
            # A value that no worker changes stays bit-identical.
            np.copyto(raw, updated_raw, where=delta != 0)
            yield MeanPiece(section.position, start, raw)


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
