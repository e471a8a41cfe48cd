"""Add up masked updates at the coordinator, and compute their mean once the sums are unmasked."""

from __future__ import annotations

import heapq
import math
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.exact_mean import ExactMean, MeanPiece
from fedcore.aggregation.exact_sum import SumState
from fedcore.aggregation.similarity import compare_updates
from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, DtypeKind, dtype_of
from fedcore.aggregation.tensors.errors import InvalidResultError, NoUpdatesError
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.aggregation.tensors.model_file import (
    SafetensorsWriter,
    UpdateFile,
    memory_reader,
    read_exactly,
)
from fedcore.privacy.secure_aggregation.encoding import (
    CHUNK_WORDS,
    COUNTER_BITS,
    SCALED_HEADROOM_BITS,
    UploadFormat,
    lowest_bit,
    step_exponent,
)
from fedcore.privacy.secure_aggregation.ring import DIGIT_BITS, add_packed, carry, signed
from fedcore.protocol.cohort import NO_CHANGE

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.exact_mean import Workspace
    from fedcore.aggregation.similarity import Comparison
    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, ReadAt
    from fedcore.privacy.secure_aggregation.encoding import UploadSection
    from fedcore.privacy.secure_aggregation.masks import Masks
    from fedcore.privacy.secure_aggregation.ring import Words
    from fedcore.protocol.groups import WorkerGroup
    from fedcore.protocol.messages import FixedPointEncoding

_MIN_CHUNKS = 4
"""Minimum number of chunks that justifies a thread."""
_PRECISE_BITS = 13
"""A sum that stays below this many bits is not accurate to four digits. The largest term has at
least 20 bits."""


class MaskedMean:
    """Weighted mean of masked updates, or their sum, with the methods of `ExactMean`.

    Each group has its own exponents, and so its own sums. They take 8 bytes per word of an upload.

    Parameters
    ----------
    base : BaseVersion
        The global model from which the workers trained. It must stay readable.
    encoding : FixedPointEncoding
        The job's encoding.
    groups : iterable of WorkerGroup
        The groups of the round.
    workspace : Workspace
        Provides the threads and the memory. An earlier mean with the same workspace must not be
        used anymore.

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
        self.updates: list[tuple[int, int]] = []
        self.imprecise: set[str] = set()
        self._base = base
        self._upload = UploadFormat(base.layout, encoding)
        self._chunks = [
            (section, *chunk) for section in self._upload.sections for chunk in section.chunks()
        ]
        self._group_of = {index: group.number for group in groups for index in group.organisations}
        self._workspace = workspace
        numbers = sorted(set(self._group_of.values()))
        self._memory = dict(
            zip(
                numbers,
                workspace.sums([-(-self._upload.words // BLOCK_VALUES)] * len(numbers)),
                strict=True,
            )
        )
        self._sums: dict[int, Words] = {}
        self._exponents: dict[int, Sequence[int]] = {}
        self._names: dict[int, str] = {}

    # -- masked sums -------------------------------------------------------------------------------

    def add(self, *updates: UpdateFile) -> None:
        """Add masked updates to the sums of their groups."""
        self._add([(self._group_of[update.index], update.readinto_at, 0) for update in updates])
        self.updates += [(update.index, update.samples) for update in updates]
        self._names |= {update.index: update.worker for update in updates}

    def _add(self, sources: Sequence[tuple[int, ReadAt, int]]) -> None:
        """Add uploads, each given by its group, its file and its offset in that file."""
        for group, _, _ in sources:
            if group not in self._sums:
                self._sums[group] = (
                    self._memory[group].reshape(-1)[: self._upload.words].view(np.uint64)
                )
                self._sums[group].fill(0)

        def add_chunks(chunks: Sequence[tuple[UploadSection, int, int]]) -> None:
            memory = np.empty(8 * CHUNK_WORDS, np.uint8).data
            for section, start, count in chunks:
                piece = memory[: section.byte_offset(start + count) - section.byte_offset(start)]
                for group, read_at, offset in sources:
                    read_exactly(read_at, offset + section.byte_offset(start), piece)
                    add_packed(
                        self._sums[group][section.word_range(start, count)], piece, section.width
                    )

        share = max(-(-len(self._chunks) // len(self._workspace.buffers)), _MIN_CHUNKS)
        starts = range(0, max(len(self._chunks), 1), share)
        self._workspace.start_all(
            [partial(add_chunks, self._chunks[first : first + share]) for first in starts]
        )()

    def dump(self) -> Iterator[memoryview]:
        """Yield the sum of each group in the format of an upload, piece by piece.

        The memory of a piece is reused.
        """
        memory = np.empty(8 * CHUNK_WORDS, np.uint8).data
        for _, words in sorted(self._sums.items()):
            for section, start, count in self._chunks:
                section.pack(words[section.word_range(start, count)], memory)
                yield memory[: section.byte_offset(start + count) - section.byte_offset(start)]

    def load(self, read_at: ReadAt, updates: Sequence[tuple[int, str, int]]) -> None:
        """Restore the sums from the bytes of `dump`.

        ``updates`` has the index, name and sample count of each worker in them.
        """
        groups = sorted({self._group_of[index] for index, _, _ in updates})
        self._add(
            [
                (group, read_at, position * self._upload.size_bytes)
                for position, group in enumerate(groups)
            ]
        )
        self.updates += [(index, samples) for index, _, samples in updates]
        self._names |= {index: name for index, name, _ in updates}

    def unmask(self, group: int, masks: Masks, exponents: Sequence[int]) -> None:
        """Remove the masks from the sum of a group whose members have agreed on these exponents.

        Raises
        ------
        InvalidResultError
            The result is not a sum of valid updates.
        """
        if len(exponents) != self._upload.scales:
            raise InvalidResultError(
                f"the members agreed on {len(exponents)} exponents, but {self._upload.scales} "
                "tensors are scaled"
            )
        self._exponents[group], members = exponents, len(self._updates_of([group]))
        for section in self._upload.sections:
            peak = 0
            for start, count in section.chunks():
                words = self._sums[group][section.word_range(start, count)]
                masks.apply(words, section.width)
                if section.scale is not None:
                    sums = words.view(np.int64)
                    sums[:] = signed(words, section.width)
                    peak = max(peak, int(sums.max()), -int(sums.min()))
            if section.scale is not None:
                is_changed = exponents[section.scale] != NO_CHANGE
                if peak > is_changed * members << (section.width - SCALED_HEADROOM_BITS):
                    raise _invalid(section)
                if is_changed and peak < 2**_PRECISE_BITS:
                    self.imprecise.add(section.tensor.name)

    # -- the mean ----------------------------------------------------------------------------------

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        """Yield the mean, tensor by tensor in the order of the global model, rounded to each
        tensor's dtype.

        Call `unmask` first.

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
        return self._pieces(sorted(self._sums))

    def compare(self) -> list[Comparison]:
        """Compare the mean of each group with that of the others.

        Every worker is reported with its group's result.
        """
        means = []
        for group in sorted(self._sums):
            body = bytearray()
            writer = SafetensorsWriter(self._base.layout, body.extend)
            for piece in self._pieces([group]):
                writer.append(piece.index, piece.raw)
            samples = sum(samples for _, samples in self._updates_of([group]))
            means.append(
                UpdateFile(writer.finish(), memory_reader(memoryview(body)), "", samples, group)
            )
        return [
            compared._replace(worker=self._names[index], group=mean.index)
            for mean, compared in zip(means, compare_updates(self._base, means), strict=True)
            for index, _ in sorted(self._updates_of([mean.index]))
        ]

    def _updates_of(self, groups: Collection[int]) -> list[tuple[int, int]]:
        return [
            (index, samples) for index, samples in self.updates if self._group_of[index] in groups
        ]

    def _pieces(self, groups: Sequence[int]) -> Iterator[MeanPiece]:
        summed = self._integer_sums(groups)
        exact = [
            section
            for section in self._upload.sections
            if section.scale is None and section.position not in summed
        ]
        mean = ExactMean(self._base, only={section.position for section in exact})
        for section in exact:
            dtype = dtype_of(section.tensor)
            for part in mean.parts[section.tensor.name]:
                for group in groups:
                    words = self._sums[group][
                        section.word_range(part.start, part.stop - part.start)
                    ]
                    state = _exact_sums(dtype, words.reshape(-1, section.digits))
                    if state.constants.size and not self._has_constants(
                        section, part.start, state.constants
                    ):
                        raise _invalid(section)
                    part.sum.merge(state)
        mean.updates = self._updates_of(groups)
        return heapq.merge(
            mean.pieces(),
            summed.values(),
            self._scaled_pieces(groups, mean.samples),
            key=lambda piece: piece.index,
        )

    def _integer_sums(self, groups: Sequence[int]) -> dict[int, MeanPiece]:
        """Return the tensors that need neither a division nor rounding, by position.

        `ExactMean` reports those that overflow.
        """
        if kernels is None or len(groups) > 1:
            return {}
        words, sections = (
            self._sums[groups[0]],
            (one for one in self._upload.sections if one.is_integer_sum and one.tensor.values),
        )
        found = {
            one.position: kernels.summed_values(words[one.word_range(0, one.tensor.values)])
            for one in sections
        }
        return {
            position: MeanPiece(position, 0, raw)
            for position, raw in found.items()
            if raw is not None
        }

    def _has_constants(self, section: UploadSection, start: int, places: NDArray[np.int64]) -> bool:
        """Return whether the global model has an infinity or NaN at each of these ascending offsets
        from ``start``.
        """
        dtype = dtype_of(section.tensor)
        return dtype.kind is DtypeKind.FLOAT and bool(
            dtype.not_finite(self._read(section, start, int(places[-1]) + 1)[places]).all()
        )

    def _scaled_pieces(self, groups: Sequence[int], samples: int) -> Iterator[MeanPiece]:
        for section, start, count in self._chunks:
            if section.scale is None:
                continue
            dtype, delta = dtype_of(section.tensor), np.zeros(count)
            raw = self._read(section, start, count)
            divisor = 1 if self._base.layout.is_summed(section.tensor) else samples
            moved = np.empty_like(raw)
            try:
                with np.errstate(over="raise", invalid="ignore"):
                    for group in groups:
                        sums = self._sums[group][section.word_range(start, count)].view(np.int64)
                        delta += _times_power_of_two(
                            sums / divisor,
                            step_exponent(self._exponents[group][section.scale], section.width),
                        )
                    dtype.store(dtype.doubles(raw)[0] + delta, moved)
            except FloatingPointError:
                raise InvalidResultError(
                    f"the aggregate of tensor {section.tensor.name!r} overflows {dtype.native}"
                ) from None
            # A value that no worker changes stays bit-identical.
            np.copyto(raw, moved, where=delta != 0)
            yield MeanPiece(section.position, start, raw)

    def _read(self, section: UploadSection, start: int, count: int) -> Raw:
        raw = np.empty(count, dtype_of(section.tensor).unsigned)
        self._base.read(section.position, start * raw.itemsize, raw.view(np.uint8).data)
        return raw


def _times_power_of_two(values: NDArray[np.float64], exponent: int) -> NDArray[np.float64]:
    # The first is faster.
    return (
        values * math.ldexp(1.0, exponent) if abs(exponent) < 1000 else np.ldexp(values, exponent)
    )


def _exact_sums(dtype: Dtype, words: Words) -> SumState:
    """Convert unmasked exact elements, given as digits of shape (values, digits)."""
    integers, units, wide = _narrow(dtype, words)
    if not wide.size:
        return SumState(integers, units, wide, wide, integers[:0], wide)
    rows = (wide[:, None] * BLOCK_VALUES + np.arange(BLOCK_VALUES)).ravel()
    digits = words.view(np.int64).take(rows, axis=0, mode="clip")
    digits[rows >= len(words)] = 0
    carry(digits)
    half = 1 << (DIGIT_BITS - COUNTER_BITS - 1)
    counter, top = np.divmod(digits[:, -1] + half, 2 * half)
    digits[:, -1] = top - half
    signs = np.where(top < half, -1, 1)[:, None]
    digits *= signs
    carry(digits)
    digits *= signs
    used = np.flatnonzero(digits.any(axis=0))
    first_plane, shift = divmod(lowest_bit(dtype), DIGIT_BITS)
    planes, blocks = np.repeat(used + first_plane, wide.size), np.tile(wide, used.size)
    constants = rows[counter % 2**COUNTER_BITS != 0]
    return SumState(
        integers,
        units,
        planes,
        blocks,
        (digits[:, used] << shift).T.reshape(-1, BLOCK_VALUES),
        constants,
    )


def _narrow(
    dtype: Dtype, words: Words
) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64]]:
    """Return the integers and units of `SumState` for the blocks that fit in 64 bits, and the
    indices of the others, which are slower.
    """
    blocks, is_float = -(-len(words) // BLOCK_VALUES), dtype.kind is DtypeKind.FLOAT
    integers, shifts = (
        np.zeros((0 if dtype.code == "F64" else blocks, BLOCK_VALUES), np.int64),
        np.zeros(blocks, np.int64),
    )
    if kernels is None or dtype.code == "F64":
        return integers, shifts, np.arange(blocks)
    # Larger floats take the other path, which notices a mean that overflows.
    max_bits = min(
        DIGIT_BITS * (words.shape[1] - 1), dtype.bias - lowest_bit(dtype) if is_float else 64
    )
    wide = kernels.narrow(words, max_bits if is_float else 0, max_bits, integers, shifts)
    return integers, shifts + lowest_bit(dtype), wide.astype(np.int64)


def _invalid(section: UploadSection) -> InvalidResultError:
    return InvalidResultError(
        f"no valid updates add up to the sum of tensor {section.tensor.name!r}: a worker sent "
        "wrong values or masks"
    )
