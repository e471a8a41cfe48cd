"""The inner loops of float32 means, masks and boosted trees in C (``kernels.c``), if the package
was installed with a C compiler.

Each function makes one pass over the values and releases the GIL. Without the library, numpy
computes the same bits in several passes.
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

_ADDRESS, _COUNT, _DOUBLE = ctypes.c_void_p, ctypes.c_int64, ctypes.c_double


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

        def bind(name: str, *parameters: Any, returns: Any = None) -> Any:
            function = library[f"fedcore_{name}"]
            function.argtypes, function.restype = parameters, returns
            return function

        self._add = bind("add_f32", *[_ADDRESS] * 6, _COUNT, _DOUBLE, _ADDRESS, returns=_COUNT)
        self._mean = bind("mean_f32", *[_ADDRESS] * 3, _COUNT, _DOUBLE)
        self._exponents = {
            size: bind(f"exponents_{name}", _ADDRESS, _COUNT, _COUNT, _ADDRESS, _ADDRESS)
            for size, name in ((4, "f32"), (8, "i64"))
        }
        self._add_elements = {
            size: bind(f"add_words{8 * size}", _ADDRESS, _ADDRESS, _COUNT, _COUNT)
            for size in (4, 5)
        }
        self._pack = bind("pack_words40", _ADDRESS, _ADDRESS, _COUNT)
        self._terms = bind("terms_f32", *[_ADDRESS] * 3, _COUNT, _DOUBLE, _DOUBLE, returns=_COUNT)
        self._exact_terms = bind("exact_terms", _ADDRESS, _ADDRESS, *[_COUNT] * 6)
        self._pack_digits = bind("pack_digits", _ADDRESS, _ADDRESS, _COUNT, _COUNT)
        self._summed_terms = bind("summed_terms", _ADDRESS, _ADDRESS, _COUNT)
        self._summed_values = bind("summed_values", _ADDRESS, _ADDRESS, _COUNT, returns=_COUNT)
        self._quantize = bind("quantize", _ADDRESS, _ADDRESS, _COUNT, _DOUBLE)
        self._narrow = bind("narrow", _ADDRESS, *[_COUNT] * 4, *[_ADDRESS] * 3, returns=_COUNT)
        self._split_rows = bind(
            "split_rows",
            _ADDRESS,
            _COUNT,
            _ADDRESS,
            ctypes.c_float,
            _COUNT,
            _ADDRESS,
            returns=_COUNT,
        )
        self._find_bins = bind(
            "find_bins",
            _ADDRESS,
            _COUNT,
            _ADDRESS,
            _COUNT,
            _ADDRESS,
            ctypes.c_int32,
            ctypes.c_int32,
        )
        self._best_split = bind("best_split", *[_ADDRESS] * 6, _COUNT, _COUNT, returns=_COUNT)
        self._add_histogram = bind(
            "add_histogram", _ADDRESS, _ADDRESS, _COUNT, *[_ADDRESS] * 3, _COUNT
        )

    def add(
        self, sums: Array, units: Array, loads: Array, values: Array, exponents: Array, samples: int
    ) -> Array:
        """Add ``samples * values`` to the sums of an `ExactSum`, and return the indices of the
        blocks that do not fit in 64 bits.

        ``sums`` is int64, of shape (blocks, 64). ``units`` and ``loads`` have shape (blocks,) and
        ``exponents`` (2, blocks). ``values`` holds float32 bits, of shape (n,). The result is an
        integer array of shape (k,).
        """
        left = np.empty(units.size, np.int32)
        low, high = exponents
        arrays = map(_address, (sums, units, loads, values, low, high))
        return left[: self._add(*arrays, values.size, samples, _address(left))]

    def mean(self, sums: Array, units: Array, means: Array, samples: int) -> None:
        """Write ``sums / samples`` to ``means``.

        ``sums`` is int64, of shape (blocks, 64), and ``units`` has shape (blocks,). ``means``
        receives float32 bits, of shape (n,).
        """
        self._mean(_address(sums), _address(units), _address(means), means.size, samples)

    def exponents(self, bits: Array, first: int, exponents: Array) -> None:
        """Update ``exponents`` (int16, shape (2, blocks)) with float32 or int64 ``bits`` of shape
        (n,).

        The first block gets ``first``.
        """
        low, high = exponents
        self._exponents[bits.itemsize](
            _address(bits), bits.size, first, _address(low), _address(high)
        )

    def add_elements(self, elements: Array, packed: Array, *, subtract: bool) -> None:
        """Add packed words (uint8, shape (4 n,) or (5 n,)) to uint64 ``elements`` of shape (n,) in
        place, or subtract them.
        """
        if elements.size:
            self._add_elements[packed.size // elements.size](
                _address(elements), _address(packed), elements.size, subtract
            )

    def pack_elements(self, elements: Array, packed: Array) -> None:
        """Pack the low 40 bits of uint64 ``elements`` of shape (n,) into ``packed``, a uint8 array
        of shape (5 n,).
        """
        self._pack(_address(elements), _address(packed), elements.size)

    def terms(self, old: Array, new: Array, factor: float, maximum: float) -> Array | None:
        """Return ``(new - old) * factor`` as uint64 ring elements of shape (n,), given float32 bits
        of shape (n,).

        Return None unless every delta is within ``maximum`` and ``maximum * factor`` is below
        2**51.
        """
        elements = np.empty(old.size, np.uint64)
        return (
            elements
            if maximum * factor < 2**51
            and self._terms(*map(_address, (elements, old, new)), elements.size, factor, maximum)
            else None
        )

    def exact_terms(
        self, raw: Array, mantissa_bits: int, weight: int, digits: int, constant: int
    ) -> Array:
        """Return ``weight`` times the floats whose bits are ``raw``, of shape (n,), as uint64
        digits of shape (n * digits,).

        The digits are signed, and their carries are not propagated. Infinity and NaN become
        ``constant`` in the last digit.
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
        """Propagate the carries of uint64 ``words`` of shape (n * digits,), and write them to
        ``packed``, uint32 of the same shape.
        """
        self._pack_digits(_address(words), _address(packed), words.size, digits)

    def summed_terms(self, raw: Array) -> Array:
        """Return the int64 whose bits are ``raw``, of shape (n,), as uint64 digits of shape (3 n,),
        like `exact_terms`.
        """
        words = np.empty(3 * raw.size, np.uint64)
        self._summed_terms(_address(words), _address(raw), raw.size)
        return words

    def summed_values(self, words: Array) -> Array | None:
        """Return the bits of int64 of shape (n,), given a sum of `summed_terms`, uint64 of shape (3
        n,).

        Return None if one overflows.
        """
        raw = np.empty(words.size // 3, np.uint64)
        return raw if self._summed_values(_address(raw), _address(words), raw.size) else None

    def narrow(
        self, words: Array, max_shift: int, max_bits: int, integers: Array, shifts: Array
    ) -> Array:
        """Express exact elements, uint64 ``words`` of shape (n, digits), as ``integers << shifts``.

        Return the blocks that do not fit.

        ``integers`` and ``shifts`` are int64 of shapes (blocks, 64) and (blocks,). The result is an
        integer array of shape (k,), and includes blocks with a magnitude above ``2**max_bits``,
        which must leave the last digit unused.
        """
        left = np.empty(shifts.size, np.int32)
        return left[
            : self._narrow(
                _address(words),
                *words.shape,
                max_shift,
                max_bits,
                *map(_address, (integers, shifts, left)),
            )
        ]

    def split_rows(
        self, rows: Array, values: Array, threshold: float, *, missing_right: bool
    ) -> tuple[Array, Array]:
        """Return the ``rows`` whose ``values`` are below a threshold, and the others.

        Rows are int32 of shape (k,), and values float32 of shape (n,).
        """
        sides = np.empty_like(rows)
        left = self._split_rows(
            _address(rows), rows.size, _address(values), threshold, missing_right, _address(sides)
        )
        return sides[:left], sides[left:]

    def find_bins(self, bins: Array, values: Array, edges: Array) -> None:
        """Write how many ``edges`` each value has reached, or one more than all for NaN, to
        ``bins``, which may be strided.

        ``bins`` is uint16 and ``values`` float32, both of shape (n,). ``edges`` is ascending
        float32 of shape (k,).
        """
        padded = np.full(1 << edges.size.bit_length(), np.nan, np.float32)
        padded[: edges.size] = edges
        self._find_bins(
            _address(bins),
            bins.strides[0] // 2,
            _address(values),
            values.size,
            _address(padded),
            edges.size,
            padded.size,
        )

    def quantize(self, steps: Array, values: Array, unit: float) -> None:
        """Round ``values / unit``, float64 of shape (n,), into ``steps``, a column of int64 of
        shape (n, 2).

        NaN becomes 0.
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
        ``limits`` is float64 of shape (4,). `fedcore.analyses.boosting.splits.SplitFinder`
        describes them.
        """
        gain, arrays = (
            _DOUBLE(min_gain),
            map(_address, (below, histogram, total, candidates, limits)),
        )
        return self._best_split(
            ctypes.byref(gain), *arrays, len(histogram), candidates.shape[1]
        ), gain.value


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
    # Not `__array_interface__`: each call would intern the keys of its dict, and the interpreter
    # rebuild its table of strings.
    return int(array.ctypes.data)


kernels = load(Path(__file__).parent)
"""The functions in this installation, or None."""
