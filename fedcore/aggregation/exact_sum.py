"""Exact sums of ``samples * value`` for consecutive values of a tensor, and their means.

Nothing is rounded before the division, so neither the order of the updates nor their grouping
changes a bit of the mean, and any finite value can be added.

Each block of values has one 64-bit integer accumulator per value, in units of the largest power of
two that divides all values so far. That is almost always enough for trained weights. Overflow goes
to *planes*: plane p holds integers in units of 2**(32 p), only for the blocks that need it. float64
values have 53 significant bits, so their sums use planes only. A value's sum is the total of its
accumulator and all planes.

References
----------
Kulisch, Computer Arithmetic and Validity, 2nd edition 2013, chapter 8: exact sums in long
fixed-point accumulators.
Demmel and Nguyen, Parallel Reproducible Summation, IEEE Transactions on Computers 64(7), 2015.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np

from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, NO_EXPONENT, DtypeKind
from fedcore.aggregation.tensors.kernels import kernels

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.dtypes import Dtype, Exponents, Raw


Integers: TypeAlias = "NDArray[np.int64]"
Doubles: TypeAlias = "NDArray[np.float64]"

_FULL = 2.0**62
"""Accumulators stay below this bound. One bit is left unused to allow for rounding in
`ExactSum._loads`."""
PLANE_BITS = 32
_DIGIT = 2**PLANE_BITS - 1
_BLOCKS_AT_ONCE = 512
"""Number of blocks whose planes are combined at once, which bounds the memory needed."""


class SumState(NamedTuple):
    """The serializable state of the sums of some blocks. All arrays have the dtype int64.

    The sum of value i of block b is ``integers[b, i] * 2**units[b]``, plus
    ``digits[r, i] * 2**(32 * planes[r])`` for each row r with ``blocks[r] == b``.
    """

    integers: Integers
    """Shape (blocks, 64), or (0, 64) for float64. The last block is padded with zeros."""
    units: Integers
    planes: Integers
    blocks: Integers
    digits: Integers
    """Shape (rows, 64)."""
    constants: Integers
    """Indices of the values that are infinity or NaN, in all updates or in some."""

    def within(self, blocks: slice) -> SumState:
        """Return the state of a range of blocks, renumbered from 0."""
        rows = (blocks.start <= self.blocks) & (self.blocks < blocks.stop)
        constants = self.constants - blocks.start * BLOCK_VALUES
        inside = (constants >= 0) & (constants < (blocks.stop - blocks.start) * BLOCK_VALUES)
        moved = self.blocks[rows] - blocks.start
        return SumState(
            self.integers[blocks],
            self.units[blocks],
            self.planes[rows],
            moved,
            self.digits[rows],
            constants[inside],
        )


class ExactSum:
    """Sums of consecutive values of a tensor.

    Parameters
    ----------
    dtype : Dtype
        Dtype of the values.
    size : int
        Number of values.
    sums : ndarray of int64
        Memory for the integers, of shape (blocks, 64), or (0, 64) for float64. It need not be
        initialized.

    Attributes
    ----------
    dtype : Dtype
    constants : ndarray of bool or None
        Which values were infinity or NaN in an update, of shape (blocks, 64).
    """

    def __init__(self, dtype: Dtype, size: int, sums: Integers) -> None:
        blocks = -(-size // BLOCK_VALUES)
        self.constants: NDArray[np.bool_] | None = None
        self.dtype = dtype
        self._size = size
        self._sums = sums
        if self.has_integers:
            sums.reshape(-1)[size:] = 0
        self._units = np.full(blocks, NO_EXPONENT, np.int16)
        """Base-2 logarithms of the units; `NO_EXPONENT` while a sum is 0 and its memory has not
        been used."""
        self._loads = np.zeros(blocks)
        """For each block, an upper bound on the magnitude of its sums."""
        self._planes: dict[int, _Plane] = {}

    def add(self, raw: Raw, exponents: Exponents, samples: int) -> None:
        """Add ``samples`` times the values.

        ``raw`` holds their bits as unsigned integers of shape (size,). ``exponents`` is int16, of
        shape (2, blocks).
        """
        if not self.has_integers:
            left = np.arange(self._units.size)
        elif self.dtype.code == "F32" and kernels is not None:
            left = kernels.add(self._sums, self._units, self._loads, raw, exponents, samples)
        else:
            left = self._add_in_numpy(raw, exponents, samples)
        if left.size:
            self._empty(left)
            values = _blocks_of(raw, left)
            if np.any(exponents[1, left] == NO_EXPONENT):
                values = self._without_constants(values, left)
            for part in self.dtype.doubles(values):
                self._add_to_planes(left, part, samples)

    def mean(self, out: Raw, samples: int) -> None:
        """Write the sums divided by ``samples`` to ``out``, as the bits of values rounded to the
        dtype.

        ``out`` has shape (size,).
        """
        if self.dtype.code == "F32" and kernels is not None:
            kernels.mean(self._sums, self._units, out, samples)
        elif self.has_integers:
            self.dtype.store(self._quotients(samples).ravel()[: self._size], out)
        else:
            out.fill(0)
        wide = (
            np.flatnonzero(np.any([plane.slots >= 0 for plane in self._planes.values()], axis=0))
            if self._planes
            else np.empty(0, int)
        )
        rest = out.size % BLOCK_VALUES
        rows = out[: out.size - rest].reshape(-1, BLOCK_VALUES)
        for start in range(0, wide.size, _BLOCKS_AT_ONCE):
            blocks = wide[start : start + _BLOCKS_AT_ONCE]
            self._empty(blocks)
            means = np.empty((blocks.size, BLOCK_VALUES), out.dtype)
            self.dtype.store(self._wide_quotients(blocks, samples), means)
            if blocks[-1] == len(rows):
                out[out.size - rest :] = means[-1, :rest]
                blocks, means = blocks[:-1], means[:-1]
            rows[blocks] = means

    @property
    def has_integers(self) -> bool:
        """Whether the sums have 64-bit accumulators. Those of float64 values use only planes."""
        return len(self._sums) > 0

    def state(self, first: int) -> SumState:
        """Return the state of the sums, with the blocks numbered from ``first``."""
        units = np.where(self._units == NO_EXPONENT, 0, self._units).astype(np.int64)
        rows = [
            (number, np.flatnonzero(plane.slots >= 0), plane)
            for number, plane in sorted(self._planes.items())
        ]
        return SumState(
            self._sums,
            units,
            np.concatenate(
                [
                    np.empty(0, np.int64),
                    *(np.full(blocks.size, number) for number, blocks, _ in rows),
                ]
            ),
            np.concatenate([np.empty(0, np.int64), *(blocks + first for _, blocks, _ in rows)]),
            np.concatenate(
                [
                    np.empty((0, BLOCK_VALUES), np.int64),
                    *(plane.digits[plane.slots[blocks]] for _, blocks, plane in rows),
                ]
            ),
            np.flatnonzero([] if self.constants is None else self.constants) + first * BLOCK_VALUES,
        )

    def merge(self, state: SumState) -> None:
        """Add sums that were accumulated elsewhere for the same positions of the tensor."""
        if self.has_integers:
            load = np.abs(state.integers.astype(np.float64)).max(axis=1) * np.ldexp(
                1.0, state.units
            )
            low = np.where(load == 0, NO_EXPONENT, state.units).astype(np.int16)
            left = self._make_room(low, load)
            integers = state.integers.copy()
            integers[left] = 0
            self._sums += integers << (low - self._units)[:, None]
            self._empty(left)
            self._add_integers_to_planes(left, state.integers[left], low[left])
        for number in np.unique(state.planes):
            rows = state.planes == number
            self._add_to_plane(int(number), state.blocks[rows], state.digits[rows])
        if state.constants.size:
            self._constants().reshape(-1)[state.constants] = True

    def _add_in_numpy(self, raw: Raw, exponents: Exponents, samples: int) -> NDArray[Any]:
        """Do what `Kernels.add` does, for all dtypes."""
        low, high = exponents
        with np.errstate(over="ignore"):  # infinity does not fit either
            left = self._make_room(low, samples * np.ldexp(1.0, high))
        values = _blocks_of(raw, np.arange(low.size))
        values[left] = 0
        if self.dtype.kind is DtypeKind.FLOAT:
            terms = self.dtype.doubles(values)[0]
            terms *= samples * np.ldexp(1.0, -self._units)[:, None]  # exact: 24 bits times 29 bits
            self._sums += terms.astype(np.int64)
        else:
            self._sums += values.view(self.dtype.native).astype(np.int64) * samples
        return left

    def _make_room(self, low: NDArray[np.int16], load: Doubles) -> NDArray[Any]:
        """Rescale the accumulators for terms in units of ``2**low``.

        Return the indices of the blocks that would overflow 64 bits.
        """
        units, loads = np.minimum(self._units, low), self._loads + load
        left = loads * np.ldexp(1.0, -units) >= _FULL
        units[left], loads[left] = self._units[left], self._loads[left]
        unused = self._units == NO_EXPONENT
        self._sums[unused] = 0
        finer = np.flatnonzero((units < self._units) & ~unused)
        self._sums[finer] <<= (self._units - units)[finer, None]
        self._units, self._loads = units, loads
        return np.flatnonzero(left)

    def _empty(self, blocks: NDArray[Any]) -> None:
        """Move the integers of these blocks to planes."""
        if self.has_integers:
            used = blocks[self._units[blocks] != NO_EXPONENT]
            self._add_integers_to_planes(used, self._sums[used], self._units[used])
            self._sums[blocks] = 0
            self._units[used], self._loads[used] = NO_EXPONENT, 0.0

    def _add_integers_to_planes(
        self, blocks: NDArray[Any], integers: Integers, units: NDArray[np.int16]
    ) -> None:
        scale = np.ldexp(1.0, units)[:, None]
        self._add_to_planes(
            blocks, (integers >> PLANE_BITS).astype(np.float64) * scale * 2.0**PLANE_BITS, 1
        )
        self._add_to_planes(blocks, (integers & _DIGIT).astype(np.float64) * scale, 1)

    def _add_to_planes(self, blocks: NDArray[Any], values: Doubles, samples: int) -> None:
        """Add ``samples * values``; ``values`` has the shape (blocks, 64)."""
        while largest := np.abs(values).max(initial=0.0):
            number = (int(np.frexp(largest)[1]) - 1) // PLANE_BITS
            # The unit itself may not be representable as a float64.
            half = 2.0 ** (number * PLANE_BITS // 2)
            integers = np.trunc(values / half / half)
            values = values - integers * half * half
            self._add_to_plane(number, blocks, integers.astype(np.int64) * samples)

    def _add_to_plane(self, number: int, blocks: NDArray[Any], terms: Integers) -> None:
        """Add integers to a plane, and their upper bits to the next one."""
        above = (terms + (terms >> 63 & _DIGIT)) >> PLANE_BITS  # rounded towards 0
        for plane_number, digits in ((number + 1, above), (number, terms - (above << PLANE_BITS))):
            used = digits.any(axis=1)
            if used.any():
                plane = self._planes.setdefault(plane_number, _Plane(self._units.size))
                plane.add(*((blocks, digits) if used.all() else (blocks[used], digits[used])))

    def _constants(self) -> NDArray[np.bool_]:
        if self.constants is None:
            self.constants = np.zeros((self._units.size, BLOCK_VALUES), np.bool_)
        return self.constants

    def _without_constants(self, values: Raw, blocks: NDArray[Any]) -> Raw:
        infinite = self.dtype.not_finite(values)
        self._constants()[blocks] |= infinite
        return np.where(infinite, values.dtype.type(0), values)

    def _quotients(self, samples: int) -> Any:
        """Return the means of all integers."""
        match self.dtype.kind:
            case DtypeKind.FLOAT:
                return (
                    self._sums
                    / (
                        samples
                        * np.ldexp(1.0, np.where(self._units == NO_EXPONENT, 0, -self._units))
                    )[:, None]
                )
            case DtypeKind.INTEGER:
                return self._sums if samples == 1 else _rounded_quotients(self._sums, samples)
            case DtypeKind.BOOL:
                return 2 * self._sums > samples

    def _wide_quotients(self, blocks: NDArray[Any], samples: int) -> Any:
        """Return the means of these blocks, whose sums are in planes."""
        lowest = min(self._planes) - 3  # so that each digit has three below it
        digits = np.zeros((max(self._planes) + 2 - lowest, blocks.size, BLOCK_VALUES), np.int64)
        for number, plane in self._planes.items():
            slots = plane.slots[blocks]
            digits[number - lowest] = np.where((slots < 0)[:, None], 0, plane.digits[slots])
        _carry(digits[3:])
        signs = np.where(digits[-1] < 0, -1, 1)
        digits[3:] *= signs
        _carry(digits[3:])
        if self.dtype.kind is not DtypeKind.FLOAT:
            sums = sum(
                digit.astype(object) << PLANE_BITS * number
                for number, digit in enumerate(digits, lowest)
                if number >= 0
            )
            return _rounded_quotients(sums * signs, samples)
        heads, exponents = _leading_bits(digits)
        divide = _precise_quotients if self.dtype.code == "F64" else np.divide
        exponents += PLANE_BITS * lowest
        means = np.ldexp(divide(heads, float(samples)), exponents)
        # Ldexp has rounded these again.
        for place in map(tuple, np.argwhere((means <= np.finfo(np.float64).tiny) & (heads > 0))):
            means[place] = int(heads[place]) / (int(samples) << -int(exponents[place]))
        return means * signs


class _Plane:
    """A sparse array of 32-bit digits, one for each value of the blocks that need this plane.

    Digits are stored in 64 bits, which leaves room for the carries of 2**31 updates.
    """

    def __init__(self, blocks: int) -> None:
        self.slots = np.full(blocks, -1, np.int32)
        """The row of ``digits`` for each block, or -1 if the block has none."""
        self.digits: Integers = np.empty((0, BLOCK_VALUES), np.int64)

    def add(self, blocks: NDArray[Any], digits: Integers) -> None:
        new = blocks[self.slots[blocks] < 0]
        if new.size:
            self.slots[new] = np.arange(len(self.digits), len(self.digits) + new.size)
            self.digits = np.concatenate(
                [self.digits, np.zeros((new.size, BLOCK_VALUES), np.int64)]
            )
        slots = self.slots[blocks]
        # All blocks of a part: faster as a slice.
        if np.array_equal(slots, np.arange(slots[0], slots[0] + slots.size)):
            self.digits[slots[0] : slots[0] + slots.size] += digits
        else:
            self.digits[slots] += digits


def _blocks_of(raw: Raw, blocks: NDArray[Any]) -> Raw:
    """Return the values of these blocks in an array of shape (blocks, 64); the last block may be
    padded with zeros.
    """
    rest = raw.size % BLOCK_VALUES
    rows = raw[: raw.size - rest].reshape(-1, BLOCK_VALUES)
    if not blocks.size or blocks[-1] < len(rows):
        return np.take(rows, blocks, axis=0)
    last = np.zeros((1, BLOCK_VALUES), raw.dtype)
    last[0, :rest] = raw[raw.size - rest :]
    return np.concatenate([rows[blocks[:-1]], last])


def _carry(digits: Integers) -> None:
    """Propagate carries along the first axis, so that all digits except the last are in [0, 2**32 -
    1].
    """
    for plane_number in range(len(digits) - 1):
        digits[plane_number + 1] += digits[plane_number] >> PLANE_BITS
        digits[plane_number] &= _DIGIT


def _leading_bits(digits: Integers) -> tuple[NDArray[np.uint64], NDArray[np.int64]]:
    """Return the first 64 bits of each number, and the exponent of the last of them.

    The lowest three digits must be 0.

    The last bit is sticky: it is set if any later bit is. Converting to float64 therefore rounds as
    the full number would.
    """
    words = digits.view(np.uint64)
    heads, exponents = np.zeros(words.shape[1:], np.uint64), np.zeros(words.shape[1:], np.int64)
    for plane_number in range(len(words) - 1, 2, -1):
        leading = (words[plane_number] != 0) & (heads == 0)
        if leading.any():
            one, two, three = words[plane_number], words[plane_number - 1], words[plane_number - 2]
            shift = (PLANE_BITS - np.frexp(one.astype(np.float64))[1]).astype(np.uint64)
            head = (one << np.uint64(32) | two) << shift | three >> (np.uint64(32) - shift)
            rest = three << shift & np.uint64(_DIGIT)
            for lower in words[3 : plane_number - 2]:
                rest |= lower
            np.copyto(heads, head | (rest != 0), where=leading)
            np.copyto(
                exponents, PLANE_BITS * (plane_number - 1) - shift.astype(np.int64), where=leading
            )
    return heads, exponents


def _precise_quotients(heads: NDArray[np.uint64], samples: float) -> Doubles:
    """Divide with an error of barely more than half a unit in the last place; a quotient that is a
    float64 is exact.
    """
    tail = heads & np.uint64(2**11 - 1)
    high = (heads - tail).astype(np.float64)
    quotients = high / samples
    return quotients + (_remainders(high, quotients, samples) + tail) / samples


def _remainders(dividends: Doubles, quotients: Doubles, divisor: float) -> Doubles:
    """Return ``dividends - quotients * divisor`` exactly.

    References
    ----------
    Dekker, A floating-point technique for extending the available precision, Numerische Mathematik
    18, 1971.
    """
    products = quotients * divisor
    (high, low), (divisor_high, divisor_low) = _halves(quotients), _halves(divisor)
    errors = (
        high * divisor_high - products + high * divisor_low + low * divisor_high + low * divisor_low
    )
    remainders: Doubles = dividends - products - errors
    return remainders


def _halves(number: Any) -> tuple[Any, Any]:
    """Return two numbers of 26 bits whose sum is ``number``."""
    scaled = number * (2.0**27 + 1)
    high = scaled - (scaled - number)
    return high, number - high


def _rounded_quotients(sums: Any, samples: int) -> Any:
    """Divide integers, including Python ints in an object array, and round half to even."""
    quotients = sums // samples
    remainders = 2 * (sums - quotients * samples) + (quotients & 1)
    return quotients + (remainders > samples)
