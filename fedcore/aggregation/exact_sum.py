"""Exact sums of ``samples * value`` for consecutive values of a tensor, and their means.

Nothing is rounded before the division, so neither the order of the updates nor their grouping
changes a bit of the mean, and any finite value can be added.

Each block of values has one 64-bit integer accumulator per value, in units of the largest power of
two that divides all values so far. That is almost always enough for trained weights. Overflow goes
to *planes*: plane p holds integers in units of 2**(32 p), only for the blocks that need it. float64
values have 53 significant bits, so their sums use planes only. A value's sum is the total of its
accumulator and all planes.

A *block* is 64 consecutive values. Its *load* is an upper bound on the magnitude of its sums, and
it is *wide* if they do not fit in its accumulators. A *constant* is an infinity or NaN.

References
----------
Kulisch, Computer Arithmetic and Validity, 2nd edition 2013, chapter 8: exact sums in long
fixed-point accumulators.
Demmel and Nguyen, Parallel Reproducible Summation, IEEE Transactions on Computers 64(7), 2015.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np

from fedcore.aggregation.tensors.dtypes import (
    BLOCK_VALUES,
    NO_EXPONENT,
    PLANE_BITS,
    DtypeKind,
    count_blocks,
)
from fedcore.aggregation.tensors.kernels import kernels

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore._util.files.array_store import Arrays
    from fedcore.aggregation.tensors.dtypes import Dtype, Exponents, Raw


Integers: TypeAlias = "NDArray[np.int64]"
Doubles: TypeAlias = "NDArray[np.float64]"

_ACCUMULATOR_LIMIT = 2.0**62
"""Accumulators stay below this bound. One bit is left unused to allow for rounding in
`ExactSum._loads`."""
_DIGIT_MASK = 2**PLANE_BITS - 1
_PADDING_DIGITS = 3
"""Number of zero digits below the lowest plane, so that `_leading_bits` can always look down."""
_TAIL_MASK = 2**11 - 1
"""The low bits of a 64-bit integer that do not fit in the 53 bits of a float64."""
_BLOCKS_AT_ONCE = 512
"""Number of blocks whose planes are combined at once, which bounds the memory needed."""
_ARRAYS_PER_PLANE = 3
_NO_CONSTANTS = np.empty(0, np.bool_)


class SumState(NamedTuple):
    """The serializable state of the sums of some blocks. All arrays have the dtype int64.

    The sum of value i of block b is ``integers[b, i] * 2**units[b]``, plus
    ``digits[r, i] * 2**(32 * planes[r])`` for each row r with ``blocks[r] == b``.
    """

    integers: Integers
    """Shape (blocks, 64), or (0, 64) for float64. The last block is padded with zeros."""
    units: Integers
    """Shape (blocks,)."""
    planes: Integers
    """Shape (rows,)."""
    blocks: Integers
    """Shape (rows,)."""
    digits: Integers
    """Shape (rows, 64)."""
    constants: Integers
    """Indices of the values that are infinity or NaN, in all updates or in some."""

    def within(self, blocks: slice) -> SumState:
        """Return the state of a range of blocks, renumbered from 0."""
        rows = (blocks.start <= self.blocks) & (self.blocks < blocks.stop)
        constants = self.constants - blocks.start * BLOCK_VALUES
        value_count = (blocks.stop - blocks.start) * BLOCK_VALUES
        return SumState(
            integers=self.integers[blocks],
            units=self.units[blocks],
            planes=self.planes[rows],
            blocks=self.blocks[rows] - blocks.start,
            digits=self.digits[rows],
            constants=constants[(constants >= 0) & (constants < value_count)],
        )


class ExactSum:
    """Sums of consecutive values of a tensor.

    Parameters
    ----------
    dtype : Dtype
        Dtype of the values.
    size : int
        Number of values.
    arrays : sequence of ndarray, optional
        What `to_arrays` has returned, to go on from there. By default, the sums are 0.

    Attributes
    ----------
    dtype : Dtype
    constants : ndarray of bool or None
        Which values were infinity or NaN in an update, of shape (blocks, 64).
    """

    def __init__(self, dtype: Dtype, size: int, arrays: Arrays | None = None) -> None:
        self.dtype = dtype
        self._size = size
        sums, unit_exponents, loads, constants, *planes = arrays or _zero_arrays(dtype, size)
        self._sums: Integers = sums
        """The accumulators, of shape (blocks, 64), or (0, 64) for float64."""
        self._unit_exponents: NDArray[np.int16] = unit_exponents
        """Base-2 logarithms of the units; `NO_EXPONENT` while a sum is 0 and its memory has not
        been used."""
        self._loads: Doubles = loads
        """For each block, an upper bound on the magnitude of its sums."""
        self.constants: NDArray[np.bool_] | None = constants if constants.size else None
        self._planes: dict[int, _Plane] = {}
        for first in range(0, len(planes), _ARRAYS_PER_PLANE):
            number, row_of_block, digits = planes[first : first + _ARRAYS_PER_PLANE]
            self._planes[number.item()] = _Plane(row_of_block, digits)

    def to_arrays(self) -> Arrays:
        """Return the arrays that hold the sums, without copying them."""
        constants = _NO_CONSTANTS if self.constants is None else self.constants
        arrays: list[NDArray[Any]] = [self._sums, self._unit_exponents, self._loads, constants]
        for number, plane in self._planes.items():
            arrays += [np.array([number]), plane.row_of_block, plane.digits]
        return arrays

    def add(self, raw: Raw, samples: int) -> None:
        """Add ``samples`` times the values.

        ``raw`` holds their bits as unsigned integers of shape (size,).
        """
        exponents = self.dtype.exponents(raw)

        # 1. Add the blocks that fit to the 64-bit accumulators. The others are called wide.
        if not self.has_accumulators:
            wide = np.arange(self._unit_exponents.size)  # all blocks
        elif self.dtype.code == "F32" and kernels is not None:
            wide = kernels.add(
                self._sums, self._unit_exponents, self._loads, raw, exponents, samples
            )
        else:
            wide = self._add_in_numpy(raw, exponents, samples)
        if not wide.size:
            return

        # 2. Empty the accumulators of the wide blocks, so that later updates may fit again.
        self._move_to_planes(wide)

        # 3. Add the wide blocks to the planes. Infinity and NaN are only marked, and count as 0.
        values = _blocks_of(raw, wide)
        _, high = exponents
        has_constants = np.any(high[wide] == NO_EXPONENT)  # such a block has no upper bound
        if has_constants:
            values = self._extract_constants(values, wide)
        # A 64-bit integer is split into two float64 summands. Other dtypes give one.
        for summand in self.dtype.doubles(values):
            self._add_to_planes(wide, summand, samples)

    def mean(self, out: Raw, samples: int) -> None:
        """Divide the sums by ``samples``, round them to the dtype, and write their bits to ``out``.

        ``out`` has shape (size,).
        """
        # 1. Divide the accumulators. That is the result for all blocks without planes.
        if self.dtype.code == "F32" and kernels is not None:
            kernels.mean(self._sums, self._unit_exponents, out, samples)
        elif self.has_accumulators:
            self.dtype.store(self._quotients(samples).ravel()[: self._size], out)
        else:
            out.fill(0)  # a float64 block without planes has sums of 0
        if not self._planes:
            return

        # 2. Overwrite the blocks that have planes with the quotients of their complete sums.
        is_in_plane = [plane.has_blocks() for plane in self._planes.values()]  # (planes, blocks)
        wide = np.flatnonzero(np.any(is_in_plane, axis=0))
        for start in range(0, wide.size, _BLOCKS_AT_ONCE):
            blocks = wide[start : start + _BLOCKS_AT_ONCE]
            self._move_to_planes(blocks)
            means = np.empty((blocks.size, BLOCK_VALUES), out.dtype)
            self.dtype.store(self._wide_quotients(blocks, samples), means)
            _store_blocks(out, blocks, means)

    @property
    def has_accumulators(self) -> bool:
        """Whether the sums have 64-bit accumulators. Those of float64 values use only planes."""
        return len(self._sums) > 0

    def state(self, first_block: int) -> SumState:
        """Return the state of the sums, with the blocks numbered from ``first_block``."""
        # Each list starts with an empty array, because there may be no planes to concatenate.
        planes = [np.empty(0, np.int64)]
        blocks = [np.empty(0, np.int64)]
        digits = [np.empty((0, BLOCK_VALUES), np.int64)]
        for number, plane in sorted(self._planes.items()):
            used_blocks = np.flatnonzero(plane.has_blocks())
            planes.append(np.full(used_blocks.size, number))
            blocks.append(used_blocks + first_block)
            digits.append(plane.digits[plane.row_of_block[used_blocks]])

        constants = np.empty(0, np.int64)
        if self.constants is not None:
            constants = np.flatnonzero(self.constants) + first_block * BLOCK_VALUES
        is_unused = self._unit_exponents == NO_EXPONENT
        return SumState(
            integers=self._sums,
            units=np.where(is_unused, 0, self._unit_exponents).astype(np.int64),
            planes=np.concatenate(planes),
            blocks=np.concatenate(blocks),
            digits=np.concatenate(digits),
            constants=constants,
        )

    def merge(self, state: SumState) -> None:
        """Add sums that were accumulated elsewhere for the same positions of the tensor."""
        if self.has_accumulators:
            self._merge_integers(state)
        for number in np.unique(state.planes):
            rows = state.planes == number
            self._add_to_plane(int(number), state.blocks[rows], state.digits[rows])
        if state.constants.size:
            self._constant_flags().reshape(-1)[state.constants] = True

    def _merge_integers(self, state: SumState) -> None:
        """Add the 64-bit accumulators of ``state`` to these."""
        # 1. Rescale the accumulators to a unit that suits both summands. An incoming block of zeros
        # gets `NO_EXPONENT`, so that it does not make the unit finer.
        largest = np.abs(state.integers.astype(np.float64)).max(axis=1)
        load = largest * np.ldexp(1.0, state.units)
        low = np.where(load == 0, NO_EXPONENT, state.units).astype(np.int16)
        wide = self._make_room(low, load)

        # 2. Add the blocks that fit, shifted to that unit.
        integers = state.integers.copy()
        integers[wide] = 0
        self._sums += integers << (low - self._unit_exponents)[:, None]

        # 3. For the other blocks, both summands go to the planes.
        self._move_to_planes(wide)
        self._add_integers_to_planes(wide, state.integers[wide], low[wide])

    def _add_in_numpy(self, raw: Raw, exponents: Exponents, samples: int) -> NDArray[Any]:
        """Add the blocks that fit to the accumulators, and return the indices of the others.

        This does what `Kernels.add` does, but for all dtypes.
        """
        low, high = exponents
        with np.errstate(over="ignore"):  # a load that overflows to infinity does not fit either
            wide = self._make_room(low, samples * np.ldexp(1.0, high))
        values = _blocks_of(raw, np.arange(low.size))
        values[wide] = 0
        if self.dtype.kind is DtypeKind.FLOAT:
            # Count in each block's unit. The product is exact: 24 bits of a value times 29 bits of
            # samples fit in the 53 bits of a float64.
            terms = self.dtype.doubles(values)[0]
            terms *= samples * np.ldexp(1.0, -self._unit_exponents)[:, None]
            self._sums += terms.astype(np.int64)
        else:
            self._sums += values.view(self.dtype.native).astype(np.int64) * samples
        return wide

    def _make_room(self, low: NDArray[np.int16], load: Doubles) -> NDArray[Any]:
        """Prepare the accumulators for terms that are multiples of ``2**low``, up to ``load``.

        Both arguments have shape (blocks,). Return the indices of the blocks that would overflow 64
        bits. Their sums, units and loads stay as they are.
        """
        # 1. Find the unit and the bound that each block would have after the addition.
        unit_exponents = np.minimum(self._unit_exponents, low)
        loads = self._loads + load
        # The accumulators count in units, so the limit applies to ``load / 2**unit_exponent``.
        overflows = loads * np.ldexp(1.0, -unit_exponents) >= _ACCUMULATOR_LIMIT
        unit_exponents[overflows] = self._unit_exponents[overflows]
        loads[overflows] = self._loads[overflows]

        # 2. Clear the memory of unused blocks, which has not been initialized.
        unused = self._unit_exponents == NO_EXPONENT
        self._sums[unused] = 0

        # 3. Where the unit has become finer, the same sum counts more units.
        finer = np.flatnonzero((unit_exponents < self._unit_exponents) & ~unused)
        self._sums[finer] <<= (self._unit_exponents - unit_exponents)[finer, None]
        self._unit_exponents = unit_exponents
        self._loads = loads
        return np.flatnonzero(overflows)

    def _move_to_planes(self, blocks: NDArray[Any]) -> None:
        """Add the accumulators of these blocks to the planes, and reset them."""
        if not self.has_accumulators:
            return
        used = blocks[self._unit_exponents[blocks] != NO_EXPONENT]
        self._add_integers_to_planes(used, self._sums[used], self._unit_exponents[used])
        self._sums[blocks] = 0
        self._unit_exponents[used] = NO_EXPONENT
        self._loads[used] = 0.0

    def _add_integers_to_planes(
        self, blocks: NDArray[Any], integers: Integers, units: NDArray[np.int16]
    ) -> None:
        """Add ``integers * 2**units``. Their shapes are (blocks, 64) and (blocks,)."""
        scale = np.ldexp(1.0, units)[:, None]
        # An int64 does not fit in a float64, so its upper and lower halves are added separately.
        self._add_to_planes(
            blocks, (integers >> PLANE_BITS).astype(np.float64) * scale * 2.0**PLANE_BITS, samples=1
        )
        self._add_to_planes(blocks, (integers & _DIGIT_MASK).astype(np.float64) * scale, samples=1)

    def _add_to_planes(self, blocks: NDArray[Any], values: Doubles, samples: int) -> None:
        """Add ``samples * values`` to the planes; ``values`` has the shape (blocks, 64).

        Each pass takes the most significant 32-bit digit off the values, until nothing is left.
        """
        while largest := np.abs(values).max(initial=0.0):
            leading_bit = int(np.frexp(largest)[1]) - 1
            number = leading_bit // PLANE_BITS
            # The unit of the plane may not fit in a float64, so its square root is applied twice.
            unit_root = 2.0 ** (number * PLANE_BITS // 2)
            digits = np.trunc(values / unit_root / unit_root)
            values = values - digits * unit_root * unit_root
            self._add_to_plane(number, blocks, digits.astype(np.int64) * samples)

    def _add_to_plane(self, number: int, blocks: NDArray[Any], terms: Integers) -> None:
        """Add integers of shape (blocks, 64) to a plane, and their upper bits to the next plane."""
        # A shift rounds down. Adding 2**32 - 1 to the negative terms makes it round towards 0, so
        # that a small negative term needs no digit in the next plane.
        upper = (terms + ((terms >> 63) & _DIGIT_MASK)) >> PLANE_BITS
        lower = terms - (upper << PLANE_BITS)
        for plane_number, digits in ((number + 1, upper), (number, lower)):
            # Planes are sparse, so blocks of zeros are left out.
            is_used = digits.any(axis=1)
            if not is_used.any():
                continue
            if plane_number not in self._planes:
                self._planes[plane_number] = _Plane.empty(self._unit_exponents.size)
            plane = self._planes[plane_number]
            if is_used.all():
                plane.add(blocks, digits)  # saves a copy
            else:
                plane.add(blocks[is_used], digits[is_used])

    def _constant_flags(self) -> NDArray[np.bool_]:
        """Return `constants`, which is allocated when it is first needed."""
        if self.constants is None:
            self.constants = np.zeros((self._unit_exponents.size, BLOCK_VALUES), np.bool_)
        return self.constants

    def _extract_constants(self, values: Raw, blocks: NDArray[Any]) -> Raw:
        """Mark infinity and NaN in `constants`, and return the values with zeros in their place."""
        is_constant = self.dtype.not_finite(values)
        self._constant_flags()[blocks] |= is_constant
        return np.where(is_constant, values.dtype.type(0), values)

    def _quotients(self, samples: int) -> Any:
        """Return the accumulators divided by ``samples``, of shape (blocks, 64)."""
        match self.dtype.kind:
            case DtypeKind.FLOAT:
                # The sums count in units, so the divisor must too. An unused block has no unit.
                shifts = np.where(self._unit_exponents == NO_EXPONENT, 0, -self._unit_exponents)
                divisors = samples * np.ldexp(1.0, shifts)
                return self._sums / divisors[:, None]
            case DtypeKind.INTEGER:
                return self._sums if samples == 1 else _rounded_quotients(self._sums, samples)
            case DtypeKind.BOOL:
                return 2 * self._sums > samples  # a majority vote

    def _wide_quotients(self, blocks: NDArray[Any], samples: int) -> Any:
        """Return the means of blocks whose sums are entirely in planes, of shape (blocks, 64)."""
        # 1. Gather each sum as one long number, with its digits along the first axis. An extra
        # digit at the top takes the carries.
        # Zero digits at the bottom are padding for `_leading_bits`.
        lowest_plane = min(self._planes) - _PADDING_DIGITS
        highest_plane = max(self._planes) + 1
        digits = np.zeros((highest_plane + 1 - lowest_plane, blocks.size, BLOCK_VALUES), np.int64)
        for number, plane in self._planes.items():
            rows = plane.row_of_block[blocks]
            is_absent = rows < 0
            digits[number - lowest_plane] = np.where(is_absent[:, None], 0, plane.digits[rows])

        # 2. Split it into sign and magnitude. After carrying, only the top digit can be negative.
        unpadded = digits[_PADDING_DIGITS:]
        _carry(unpadded)
        signs = np.where(digits[-1] < 0, -1, 1)
        unpadded *= signs
        _carry(unpadded)

        # 3. Divide. Integers are assembled as Python ints, which have no size limit.
        if self.dtype.kind is not DtypeKind.FLOAT:
            magnitudes = sum(
                digit.astype(object) << (PLANE_BITS * number)
                for number, digit in enumerate(digits, lowest_plane)
                if number >= 0  # an integer has no fractional digits
            )
            return _rounded_quotients(magnitudes * signs, samples)
        return self._float_quotients(digits, lowest_plane, samples) * signs

    def _float_quotients(self, digits: Integers, lowest_plane: int, samples: int) -> Any:
        """Divide non-negative long numbers of shape (digits, blocks, 64), and round to float64."""
        # The leading 64 bits of a number are enough to round its quotient.
        heads, exponents = _leading_bits(digits)
        exponents += PLANE_BITS * lowest_plane
        divide = _precise_quotients if self.dtype.code == "F64" else np.divide
        means = np.ldexp(divide(heads, float(samples)), exponents)

        # Where a result is subnormal, `ldexp` has rounded it a second time. Python's division of
        # integers rounds only once.
        is_subnormal = (means <= np.finfo(np.float64).tiny) & (heads > 0)
        for place in map(tuple, np.argwhere(is_subnormal)):
            means[place] = int(heads[place]) / (int(samples) << -int(exponents[place]))
        return means


@dataclass(frozen=True, slots=True)
class Part:
    """Consecutive values of one tensor that are computed at once.

    Attributes
    ----------
    index : int
        Index of the tensor in the global model.
    start, stop : int
        Range of the values in the flattened tensor.
    blocks : slice
        The blocks of the tensor that they span.
    dtype : Dtype
    """

    index: int
    start: int
    stop: int
    blocks: slice
    dtype: Dtype


@dataclass(slots=True)
class _Plane:
    """A sparse array of 32-bit digits, one for each value of the blocks that need this plane.

    Digits are stored in 64 bits, which leaves room for the carries of 2**31 updates.
    """

    row_of_block: NDArray[np.int32]
    """The row of ``digits`` for each block, or -1 if the block has none."""
    digits: Integers
    """Shape (rows, 64)."""

    @classmethod
    def empty(cls, blocks: int) -> _Plane:
        """Return a plane in which none of the blocks has digits."""
        return cls(np.full(blocks, -1, np.int32), np.empty((0, BLOCK_VALUES), np.int64))

    def has_blocks(self) -> NDArray[np.bool_]:
        """Return for each block whether it has digits in this plane."""
        return self.row_of_block >= 0

    def add(self, blocks: NDArray[Any], digits: Integers) -> None:
        """Add digits of shape (blocks, 64), and append rows for the blocks that have none yet."""
        new_blocks = blocks[self.row_of_block[blocks] < 0]
        if new_blocks.size:
            row_count = len(self.digits)
            self.row_of_block[new_blocks] = np.arange(row_count, row_count + new_blocks.size)
            self.digits = np.concatenate(
                [self.digits, np.zeros((new_blocks.size, BLOCK_VALUES), np.int64)]
            )
        rows = self.row_of_block[blocks]
        first = rows[0]
        # The rows are often consecutive, and a slice is faster than an array of indices.
        if np.array_equal(rows, np.arange(first, first + rows.size)):
            self.digits[first : first + rows.size] += digits
        else:
            self.digits[rows] += digits


def _zero_arrays(dtype: Dtype, size: int) -> Arrays:
    """Return what `ExactSum.to_arrays` does for sums of 0."""
    blocks = count_blocks(size)
    accumulator_blocks = 0 if dtype.code == "F64" else blocks
    # A block is cleared when it is first used. Only the padding of the last one is cleared here.
    sums = np.empty((accumulator_blocks, BLOCK_VALUES), np.int64)
    sums.reshape(-1)[size:] = 0
    return [sums, np.full(blocks, NO_EXPONENT, np.int16), np.zeros(blocks), _NO_CONSTANTS]


def _split_blocks(raw: Raw) -> tuple[Raw, Raw]:
    """Return views of the complete blocks, of shape (blocks, 64), and of the remaining values."""
    end = raw.size - raw.size % BLOCK_VALUES
    return raw[:end].reshape(-1, BLOCK_VALUES), raw[end:]


def _blocks_of(raw: Raw, blocks: NDArray[Any]) -> Raw:
    """Return a copy of the blocks with these ascending indices, of shape (blocks, 64).

    An incomplete last block is padded with zeros.
    """
    complete, remainder = _split_blocks(raw)
    if not blocks.size or blocks[-1] < len(complete):
        taken: Raw = np.take(complete, blocks, axis=0)
        return taken
    padded = np.zeros((1, BLOCK_VALUES), raw.dtype)
    padded[0, : remainder.size] = remainder
    return np.concatenate([complete[blocks[:-1]], padded])


def _store_blocks(out: Raw, blocks: NDArray[Any], values: Raw) -> None:
    """Write ``values`` of shape (blocks, 64) to these blocks of ``out``; see `_blocks_of`."""
    complete, remainder = _split_blocks(out)
    if blocks[-1] < len(complete):
        complete[blocks] = values
    else:
        complete[blocks[:-1]] = values[:-1]
        remainder[:] = values[-1, : remainder.size]


def _carry(digits: Integers) -> None:
    """Propagate carries along the first axis, so that all digits but the last are in [0, 2**32)."""
    for position in range(len(digits) - 1):
        digits[position + 1] += digits[position] >> PLANE_BITS
        digits[position] &= _DIGIT_MASK


def _leading_bits(digits: Integers) -> tuple[NDArray[np.uint64], NDArray[np.int64]]:
    """Round long numbers to their leading 64 bits, as ``heads * 2**exponents``.

    ``digits`` has the 32-bit digits of each number along its first axis, the least significant
    first. The lowest three must be 0.

    The last bit of a head is sticky: it is set if any later bit is. Converting a head to float64
    therefore rounds as the full number would.
    """
    words = digits.view(np.uint64)
    digit_bits = np.uint64(PLANE_BITS)
    heads = np.zeros(words.shape[1:], np.uint64)
    exponents = np.zeros(words.shape[1:], np.int64)
    for position in reversed(range(_PADDING_DIGITS, len(words))):
        # 1. Going down from the top, find the numbers whose first nonzero digit is here.
        starts_here = (words[position] != 0) & (heads == 0)
        if not starts_here.any():
            continue

        # 2. Take 64 bits from the three leading digits, beginning at the first bit that is set.
        third, second, first = words[position - 2 : position + 1]
        # The exponent that `frexp` returns for a positive integer is its number of bits.
        _, bit_length = np.frexp(first.astype(np.float64))
        leading_zeros = (PLANE_BITS - bit_length).astype(np.uint64)
        two_digits = (first << digit_bits) | second
        top_of_third = third >> (digit_bits - leading_zeros)
        head = (two_digits << leading_zeros) | top_of_third

        # 3. Collect all bits below the head for the sticky bit.
        dropped = (third << leading_zeros) & np.uint64(_DIGIT_MASK)
        for lower_digit in words[_PADDING_DIGITS : position - 2]:
            dropped |= lower_digit
        np.copyto(heads, head | (dropped != 0), where=starts_here)
        # The head ends `leading_zeros` bits below the last bit of the digit `second`.
        exponent = PLANE_BITS * (position - 1) - leading_zeros.astype(np.int64)
        np.copyto(exponents, exponent, where=starts_here)
    return heads, exponents


def _precise_quotients(heads: NDArray[np.uint64], samples: float) -> Doubles:
    """Divide 64-bit integers without first rounding them to float64.

    The error is barely more than half a unit in the last place, and a quotient that is a float64
    is exact.
    """
    # Divide the upper 53 bits, which are exact as a float64.
    tail = heads & np.uint64(_TAIL_MASK)
    upper = (heads - tail).astype(np.float64)
    quotients = upper / samples
    # Correct that by the quotient of what is left: the remainder and the lower 11 bits.
    return quotients + (_remainders(upper, quotients, samples) + tail) / samples


def _remainders(dividends: Doubles, quotients: Doubles, divisor: float) -> Doubles:
    """Return ``dividends - quotients * divisor`` exactly.

    References
    ----------
    Dekker, A floating-point technique for extending the available precision, Numerische Mathematik
    18, 1971.
    """
    products = quotients * divisor
    # The products of halves are exact, so together they give the rounding error of `products`.
    high, low = _halves(quotients)
    divisor_high, divisor_low = _halves(divisor)
    errors = (
        high * divisor_high - products + high * divisor_low + low * divisor_high + low * divisor_low
    )
    remainders: Doubles = dividends - products - errors
    return remainders


def _halves(number: Any) -> tuple[Any, Any]:
    """Return two numbers of 26 bits whose sum is ``number`` (Veltkamp's splitting)."""
    scaled = number * (2.0**27 + 1)
    high = scaled - (scaled - number)
    return high, number - high


def _rounded_quotients(sums: Any, samples: int) -> Any:
    """Divide integers, including Python ints in an object array, and round half to even."""
    quotients = sums // samples
    # Round up if twice the remainder exceeds the divisor. Adding 1 for an odd quotient makes a tie
    # round up too.
    doubled_remainders = 2 * (sums - quotients * samples) + (quotients & 1)
    return quotients + (doubled_remainders > samples)
