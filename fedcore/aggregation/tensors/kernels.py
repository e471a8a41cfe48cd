"""The inner loops of float32 means, masks and boosted trees, compiled from ``kernels.c``.

They are available if the package was installed with a C compiler. Each function makes one pass over
the values and releases the GIL. Without the library, numpy computes the same bits in several
passes.
"""

from __future__ import annotations

import ctypes
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray


LIBRARY = "_kernels.so"
"""Built beside this file by ``hatch_build.py`` when the package is installed."""
Array: TypeAlias = "NDArray[Any]"

_C_TYPES: dict[str, Any] = {
    "ptr": ctypes.c_void_p,
    "i32": ctypes.c_int32,
    "i64": ctypes.c_int64,
    "f32": ctypes.c_float,
    "f64": ctypes.c_double,
    "void": None,
}
"""The types in the signatures of the C functions."""
_MAX_TERM = 2**51
"""The C code converts a float64 to an integer with a shortcut that holds only below this bound."""
_SUM_DIGITS = 3
"""Number of 32-bit digits of an element in an unweighted sum of int64."""


class Kernels:
    """The functions of the library.

    Arrays must be contiguous; only those that hold tensor values may be unaligned.

    Raises
    ------
    OSError
        The library was built for another machine.
    """

    def __init__(self, path: Path) -> None:
        library = ctypes.CDLL(str(path))

        def bind(name: str, parameters: str, returns: str = "void") -> Any:
            function = library[f"fedcore_{name}"]
            function.argtypes = [_C_TYPES[parameter] for parameter in parameters.split()]
            function.restype = _C_TYPES[returns]
            return function

        # Exact means.
        self._add = bind("add_f32", "ptr ptr ptr ptr ptr ptr i64 f64 ptr", returns="i64")
        self._mean = bind("mean_f32", "ptr ptr ptr i64 f64")
        self._exponents_by_value_bytes = {
            4: bind("exponents_f32", "ptr i64 ptr ptr"),
            8: bind("exponents_i64", "ptr i64 ptr ptr"),
        }

        # Secure aggregation.
        self._add_by_word_bytes = {
            4: bind("add_words32", "ptr ptr i64 i64"),
            5: bind("add_words40", "ptr ptr i64 i64"),
        }
        self._pack = bind("pack_words40", "ptr ptr i64")
        self._terms = bind("terms_f32", "ptr ptr ptr i64 f64 f64", returns="i64")
        self._exact_terms = bind("exact_terms", "ptr ptr i64 i64 i64 i64 i64 i64")
        self._pack_digits = bind("pack_digits", "ptr ptr i64 i64")
        self._summed_terms = bind("summed_terms", "ptr ptr i64")
        self._summed_values = bind("summed_values", "ptr ptr i64", returns="i64")
        self._narrow = bind("narrow", "ptr i64 i64 i64 i64 ptr ptr ptr", returns="i64")

        # Boosted trees.
        self._split_rows = bind("split_rows", "ptr i64 ptr f32 i64 ptr", returns="i64")
        self._find_bins = bind("find_bins", "ptr i64 ptr i64 ptr i32 i32")
        self._quantize = bind("quantize", "ptr ptr i64 f64")
        self._add_histogram = bind("add_histogram", "ptr ptr i64 ptr ptr ptr i64")
        self._best_split = bind("best_split", "ptr ptr ptr ptr ptr ptr i64 i64", returns="i64")

    def add(
        self, sums: Array, units: Array, loads: Array, values: Array, exponents: Array, samples: int
    ) -> Array:
        """Add ``samples * values`` to the sums of an `ExactSum`, except where they would overflow.

        ``sums`` is int64, of shape (blocks, 64). ``units`` and ``loads`` have shape (blocks,) and
        ``exponents`` (2, blocks). ``values`` holds float32 bits, of shape (n,). The result has the
        indices of the blocks that do not fit in 64 bits, as integers of shape (k,).
        """
        wide_blocks = np.empty(units.size, np.int32)
        low, high = exponents
        addresses = map(_address, (sums, units, loads, values, low, high))
        wide_count = self._add(*addresses, values.size, samples, _address(wide_blocks))
        return wide_blocks[:wide_count]

    def mean(self, sums: Array, units: Array, means: Array, samples: int) -> None:
        """Write ``sums / samples`` to ``means``.

        ``sums`` is int64, of shape (blocks, 64), and ``units`` has shape (blocks,). ``means``
        receives float32 bits, of shape (n,).
        """
        self._mean(_address(sums), _address(units), _address(means), means.size, samples)

    def exponents(self, bits: Array, exponents: Array) -> None:
        """Widen ``exponents``, int16 of shape (2, blocks), so that they cover the values.

        ``bits`` holds float32 or int64 values, of shape (n,).
        """
        low, high = exponents
        kernel = self._exponents_by_value_bytes[bits.itemsize]
        kernel(_address(bits), bits.size, _address(low), _address(high))

    def add_elements(self, elements: Array, packed: Array, *, subtract: bool) -> None:
        """Add packed words to ``elements`` in place, or subtract them.

        ``elements`` is uint64, of shape (n,). ``packed`` is uint8, of shape (4 n,) or (5 n,).
        """
        if elements.size:
            kernel = self._add_by_word_bytes[packed.size // elements.size]
            kernel(_address(elements), _address(packed), elements.size, subtract)

    def pack_elements(self, elements: Array, packed: Array) -> None:
        """Write the low 40 bits of each element to ``packed``.

        ``elements`` is uint64, of shape (n,). ``packed`` is uint8, of shape (5 n,).
        """
        self._pack(_address(elements), _address(packed), elements.size)

    def terms(self, old: Array, new: Array, factor: float, maximum: float) -> Array | None:
        """Return ``(new - old) * factor``, rounded, as uint64 ring elements of shape (n,).

        ``old`` and ``new`` hold float32 bits, of shape (n,). Return None unless every delta is
        within ``maximum`` and ``maximum * factor`` is below 2**51.
        """
        if maximum * factor >= _MAX_TERM:
            return None
        elements = np.empty(old.size, np.uint64)
        addresses = map(_address, (elements, old, new))
        all_fit = self._terms(*addresses, elements.size, factor, maximum)
        return elements if all_fit else None

    def exact_terms(
        self, raw: Array, mantissa_bits: int, weight: int, digits: int, constant: int
    ) -> Array:
        """Return ``weight`` times the floats in ``raw``, as uint64 digits of shape (n * digits,).

        ``raw`` holds their bits, of shape (n,). The digits are signed, and their carries are not
        propagated. Infinity and NaN become ``constant`` in the last digit.
        """
        words = np.empty(raw.size * digits, np.uint64)
        self._exact_terms(
            _address(words),
            _address(raw),
            raw.size,
            raw.itemsize,
            mantissa_bits,
            weight,
            digits,
            constant,
        )
        return words

    def pack_digits(self, words: Array, digits: int, packed: Array) -> None:
        """Propagate the carries of ``words``, and write the digits to ``packed``.

        ``words`` is uint64 and ``packed`` is uint32, both of shape (n * digits,).
        """
        self._pack_digits(_address(words), _address(packed), words.size, digits)

    def summed_terms(self, raw: Array) -> Array:
        """Split int64 values into uint64 digits of shape (3 n,), like `exact_terms`.

        ``raw`` holds their bits, of shape (n,).
        """
        words = np.empty(_SUM_DIGITS * raw.size, np.uint64)
        self._summed_terms(_address(words), _address(raw), raw.size)
        return words

    def summed_values(self, words: Array) -> Array | None:
        """Convert a sum of `summed_terms` back to int64, or return None if a value overflows.

        ``words`` is uint64, of shape (3 n,). The result holds the values' bits, of shape (n,).
        """
        raw = np.empty(words.size // _SUM_DIGITS, np.uint64)
        all_fit = self._summed_values(_address(raw), _address(words), raw.size)
        return raw if all_fit else None

    def narrow(
        self, words: Array, max_shift: int, max_bits: int, integers: Array, shifts: Array
    ) -> Array:
        """Express exact elements, uint64 ``words`` of shape (n, digits), as ``integers << shifts``.

        Return the blocks that do not fit.

        ``integers`` and ``shifts`` are int64 of shapes (blocks, 64) and (blocks,). The result is an
        integer array of shape (k,), and includes blocks with a magnitude above ``2**max_bits``,
        which must leave the last digit unused.
        """
        count, digits = words.shape
        wide_blocks = np.empty(shifts.size, np.int32)
        outputs = map(_address, (integers, shifts, wide_blocks))
        wide_count = self._narrow(_address(words), count, digits, max_shift, max_bits, *outputs)
        return wide_blocks[:wide_count]

    def split_rows(
        self, rows: Array, values: Array, threshold: float, *, missing_right: bool
    ) -> tuple[Array, Array]:
        """Return the ``rows`` whose ``values`` are below a threshold, and the others.

        Rows are int32 of shape (k,), and values float32 of shape (n,).
        """
        sides = np.empty_like(rows)
        left_count = self._split_rows(
            _address(rows), rows.size, _address(values), threshold, missing_right, _address(sides)
        )
        return sides[:left_count], sides[left_count:]

    def find_bins(self, bins: Array, values: Array, edges: Array) -> None:
        """Write to ``bins`` how many ``edges`` each value has reached, or k + 1 for NaN.

        ``bins`` is uint16 and may be strided. ``values`` is float32. Both have the shape (n,).
        ``edges`` is ascending float32 of shape (k,).
        """
        # The binary search needs a power of two as the length. No value reaches an edge of NaN.
        padded = np.full(1 << edges.size.bit_length(), np.nan, np.float32)
        padded[: edges.size] = edges
        self._find_bins(
            _address(bins),
            bins.strides[0] // bins.itemsize,
            _address(values),
            values.size,
            _address(padded),
            edges.size,
            padded.size,
        )

    def quantize(self, steps: Array, values: Array, unit: float) -> None:
        """Round ``values / unit`` into ``steps``. NaN becomes 0.

        ``values`` is float64, of shape (n,). ``steps`` is one column of int64 of shape (n, 2).
        """
        self._quantize(_address(steps), _address(values), values.size, unit)

    def add_histogram(
        self, sums: Array, members: Array, derivatives: Array, bins: Array, firsts: Array
    ) -> None:
        """Add the ``derivatives`` of the rows ``members`` to ``sums`` at ``firsts + bins``.

        ``bins`` is uint16 of shape (n, features). ``members`` is int32 of shape (k,). The others
        are int64, of shapes (cells, 2), (n, 2) and (features,).
        """
        self._add_histogram(
            _address(sums),
            _address(members),
            members.size,
            *map(_address, (derivatives, bins, firsts)),
            firsts.size,
        )

    def best_split(
        self,
        below: Array,
        histogram: Array,
        total: Array,
        candidates: Array,
        limits: Array,
        min_gain: float,
    ) -> tuple[int, float]:
        """Return the index and gain of the best candidate, and fill ``below``.

        The index is -1 if no gain exceeds ``min_gain``.

        The first four arrays are int64 of shapes (bins + 2, 2), (bins, 2), (2,) and (3, k), and
        ``limits`` is float64 of shape (4,).
        `SplitFinder`, in the boosting of the studies, describes them.
        """
        gain = ctypes.c_double(min_gain)  # the kernel overwrites it with the best gain
        addresses = map(_address, (below, histogram, total, candidates, limits))
        best = self._best_split(ctypes.byref(gain), *addresses, len(histogram), candidates.shape[1])
        return best, gain.value


def load(folder: Path) -> Kernels | None:
    """Load the library from a folder, or return None if it is missing or cannot be used."""
    # Safetensors files are little-endian, and only numpy converts them.
    if sys.byteorder != "little":
        return None
    try:
        return Kernels(folder / LIBRARY)
    except (OSError, AttributeError):  # not built, built for another machine, or of another version
        return None


def _address(array: Array) -> int:
    if array.size and array.flags.carray:  # several times faster, but only for writable arrays
        return ctypes.addressof(ctypes.c_char.from_buffer(array.data))
    # `__array_interface__` would intern the keys of its dict on each call, which makes the
    # interpreter rebuild its table of strings again and again.
    return int(array.ctypes.data)


kernels = load(Path(__file__).parent)
"""The functions in this installation, or None."""
