"""The inner loops of float32 means, masks and boosted trees in C (``kernels.c``), if the package was installed with a C compiler.

Each function makes one pass over the values and releases the GIL. Without the library, numpy computes the same bits in
several passes.
"""

from __future__ import annotations

import ctypes
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray


LIBRARY = "_kernels.so"
"""Built beside this file by ``hatch_build.py`` when the package is installed."""
Array: TypeAlias = "NDArray[Any]"

_ADDRESS, _COUNT, _DOUBLE = ctypes.c_void_p, ctypes.c_int64, ctypes.c_double


class Kernels:
    """The functions of the library. Arrays must be contiguous; only those that hold tensor values may be unaligned.

    Raises
    ------
    OSError
        The library was built for another machine.
    """

    def __init__(self, path: Path) -> None:
        library = ctypes.CDLL(str(path))
        self._add, self._mean, self._exponents = (library[f"fedcore_{name}_f32"] for name in ("add", "mean", "exponents"))
        self._add.argtypes = [*[_ADDRESS] * 6, _COUNT, _DOUBLE, _ADDRESS]
        self._mean.argtypes = [*[_ADDRESS] * 3, _COUNT, _DOUBLE]
        self._exponents.argtypes = [_ADDRESS, _COUNT, _COUNT, _ADDRESS, _ADDRESS]
        self._add.restype = _COUNT
        self._mean.restype = self._exponents.restype = None
        self._add_elements, self._pack, self._terms = library.fedcore_add_words40, library.fedcore_pack_words40, library.fedcore_terms_f32
        self._add_elements.argtypes = [_ADDRESS, _ADDRESS, _COUNT, _COUNT]
        self._pack.argtypes = [_ADDRESS, _ADDRESS, _COUNT]
        self._terms.argtypes = [*[_ADDRESS] * 3, _COUNT, _DOUBLE, _DOUBLE]
        self._terms.restype = _COUNT
        self._descend, self._add_histogram = library.fedcore_descend, library.fedcore_add_histogram
        self._descend.argtypes = [_ADDRESS, _ADDRESS, _COUNT, *[_ADDRESS] * 6, _COUNT]
        self._add_histogram.argtypes = [_ADDRESS, _ADDRESS, _COUNT, *[_ADDRESS] * 3, _COUNT]
        self._add_elements.restype = self._pack.restype = self._descend.restype = self._add_histogram.restype = None

    def add(self, sums: Array, units: Array, loads: Array, values: Array, exponents: Array, samples: int) -> Array:
        """Add ``samples * values`` to the sums of an `ExactSum`, and return the indices of the blocks that do not fit in 64 bits.

        ``sums`` is int64, of shape (blocks, 64). ``units`` and ``loads`` have shape (blocks,) and ``exponents`` (2, blocks). ``values``
        holds float32 bits, of shape (n,). The result is an integer array of shape (k,).
        """
        left = np.empty(units.size, np.int32)
        low, high = exponents
        arrays = map(_address, (sums, units, loads, values, low, high))
        return left[: self._add(*arrays, values.size, samples, _address(left))]

    def mean(self, sums: Array, units: Array, means: Array, samples: int) -> None:
        """Write ``sums / samples`` to ``means``.

        ``sums`` is int64, of shape (blocks, 64), and ``units`` has shape (blocks,). ``means`` receives float32 bits, of shape (n,).
        """
        self._mean(_address(sums), _address(units), _address(means), means.size, samples)

    def exponents(self, bits: Array, first: int, exponents: Array) -> None:
        """Update ``exponents`` (int16, shape (2, blocks)) with float32 ``bits`` of shape (n,). The first block gets ``first`` of them."""
        low, high = exponents
        self._exponents(_address(bits), bits.size, first, _address(low), _address(high))

    def add_elements(self, elements: Array, packed: Array, *, subtract: bool) -> None:
        """Add packed 40-bit ring elements (uint8, shape (5 n,)) to uint64 ``elements`` of shape (n,) in place, or subtract them."""
        self._add_elements(_address(elements), _address(packed), elements.size, subtract)

    def pack_elements(self, elements: Array, packed: Array) -> None:
        """Pack the low 40 bits of uint64 ``elements`` of shape (n,) into ``packed``, a uint8 array of shape (5 n,)."""
        self._pack(_address(elements), _address(packed), elements.size)

    def terms(self, old: Array, new: Array, factor: float, maximum: float) -> Array | None:
        """Return ``(new - old) * factor`` as uint64 ring elements of shape (n,), given float32 bits of shape (n,).

        Return None unless every delta is within ``maximum`` and ``maximum * factor`` is below 2**51.
        """
        elements = np.empty(old.size, np.uint64)
        return (
            elements
            if maximum * factor < 2**51 and self._terms(*map(_address, (elements, old, new)), elements.size, factor, maximum)
            else None
        )

    def descend(self, at: Array, columns: Array, nodes: Mapping[str, Array]) -> None:
        """Move rows from the nodes ``at``, int32 of shape (n,), to their leaves. ``columns`` is float32 of shape (features, n).

        ``nodes`` must be valid for these features, as `fedcore.models.boosting.trees.is_valid` checks.
        """
        fields = nodes["left"], nodes["feature"], nodes["threshold"], nodes["default_left"], nodes["subset"].any(axis=1), nodes["subset"]
        arrays = [np.array(field, order="C") for field in fields]  # the copies are aligned
        self._descend(_address(at), _address(columns), at.size, *map(_address, arrays), nodes["subset"].shape[1])

    def add_histogram(self, sums: Array, members: Array, derivatives: Array, bins: Array, firsts: Array) -> None:
        """Add the ``derivatives`` of the rows ``members`` to ``sums`` at ``firsts + bins``.

        ``bins`` is uint16 of shape (n, features). The others are int64, of shapes (cells, 2), (k,), (n, 2) and (features,).
        """
        self._add_histogram(_address(sums), _address(members), members.size, *map(_address, (derivatives, bins, firsts)), firsts.size)


def load(folder: Path) -> Kernels | None:
    """Load the library from a folder, or return None if it is missing or cannot be used."""
    if sys.byteorder != "little":  # safetensors files are little-endian, and only numpy converts them
        return None
    try:
        return Kernels(folder / LIBRARY)
    except (OSError, AttributeError):  # not built, built for another machine, or of another version
        return None


def _address(array: Array) -> int:
    if array.size and array.flags.carray:  # several times faster, but only for writable arrays
        return ctypes.addressof(ctypes.c_char.from_buffer(array.data))
    # Not `__array_interface__`: each call would intern the keys of its dict, and the interpreter rebuild its table of strings.
    return int(array.ctypes.data)


kernels = load(Path(__file__).parent)
"""The functions in this installation, or None."""
