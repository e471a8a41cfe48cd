"""The dtypes that can be averaged, and the exponent ranges that their exact sums need.

Values are handled as integers, because NaN would disturb comparisons. Without their sign bit, IEEE
754 numbers are ordered like the integers with the same bits, and infinity and NaN come after all
finite numbers.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from functools import reduce
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import ml_dtypes
import numpy as np

from fedcore._util.files.scratch import note_read
from fedcore.aggregation.tensors.errors import UnsupportedTensorError
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.aggregation.tensors.safetensors_header import NUMPY_DTYPES

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor


Raw: TypeAlias = "NDArray[Any]"
"""One-dimensional array with the bits of values, as unsigned integers: of dtype
`Dtype.unsigned`."""
Exponents: TypeAlias = "NDArray[np.int16]"
"""The exponent range of each block of a tensor, as rows (low, high) of an array of shape (2,
blocks). A block's values are multiples of 2**low, and smaller than 2**high in magnitude.

A block of zeros has low = `NO_EXPONENT` and high = -`NO_EXPONENT`; one with infinity or NaN has
high = `NO_EXPONENT`.
"""
_Integral = TypeVar("_Integral", int, "NDArray[np.int16]")

BLOCK_VALUES = 64
"""Number of consecutive values whose sums share a unit. With 256, a block's range of magnitudes
would exceed 64 bits more often."""
PLANE_BITS = 32
"""Width of a digit of a sum that does not fit in 64 bits; see `fedcore.aggregation.exact_sum`."""
NO_EXPONENT = 2047
"""Stands for an infinite exponent. It is beyond those of all dtypes."""
_EXPONENTS_OF_ZEROS = np.array([[NO_EXPONENT], [-NO_EXPONENT]], np.int16)


def ceil_div(dividend: _Integral, divisor: int) -> _Integral:
    """Divide an integer, or each entry of an array of them, and round up."""
    return -(-dividend // divisor)


def count_blocks(values: int) -> int:
    """Return the number of blocks that hold this many values. The last may be incomplete."""
    return ceil_div(values, BLOCK_VALUES)


class DtypeKind(Enum):
    """How the values of a dtype are summed and averaged; see `fedcore.aggregation.exact_sum`."""

    FLOAT = "float"  # float32, float16, bfloat16, float64
    INTEGER = "integer"
    BOOL = "bool"


@dataclass(frozen=True, slots=True)
class Dtype:
    """A dtype that can be averaged.

    Attributes
    ----------
    code : str
        Name in safetensors.
    kind : DtypeKind
    numpy : numpy.dtype
        Dtype of an array that holds a tensor's bytes. bfloat16 comes from ml_dtypes.
    mantissa_bits : int
        Stored bits of the mantissa; 0 for integers and bool.
    """

    code: str
    kind: DtypeKind
    numpy: np.dtype[Any]
    mantissa_bits: int = 0

    @property
    def native(self) -> np.dtype[Any]:
        """Numpy dtype for arithmetic: `numpy`, except that booleans are counted as uint8."""
        return NUMPY_DTYPES["U8"] if self.kind is DtypeKind.BOOL else self.numpy

    @property
    def size(self) -> int:
        """Bytes per value."""
        return self.numpy.itemsize

    @property
    def unsigned(self) -> str:
        """Numpy dtype of the same size, unsigned."""
        return f"<u{self.size}"

    @property
    def sign(self) -> int:
        """The sign bit."""
        return 1 << (8 * self.size - 1)

    @property
    def infinity(self) -> int:
        """Bits of positive infinity."""
        return self.sign - (1 << self.mantissa_bits)

    @property
    def bias(self) -> int:
        """The exponent bias."""
        return (self.infinity >> self.mantissa_bits) // 2

    def magnitudes(self, raw: Raw) -> Any:
        """Return the magnitudes of ``raw``: as bits for floats, and as values for integers.

        The result has the shape and the unsigned dtype of ``raw``.
        """
        if self.kind is DtypeKind.FLOAT:
            return raw & raw.dtype.type(self.sign - 1)
        return np.abs(raw.view(self.native)).view(raw.dtype)

    def exponents(self, raw: Raw) -> Exponents:
        """Return the exponent range of each block, as int16 of shape (2, blocks).

        ``raw`` holds the bits of values, of shape (n,), and begins at the start of a block.
        """
        exponents = _EXPONENTS_OF_ZEROS.repeat(count_blocks(raw.size), axis=1)
        if self.code in {"F32", "I64"} and kernels is not None:
            kernels.exponents(raw, exponents)
            return exponents

        # 1. Find the largest magnitude of each block.
        block_starts = np.arange(0, raw.size, BLOCK_VALUES)
        magnitudes = self.magnitudes(raw)
        largest = np.maximum.reduceat(magnitudes, block_starts)

        # 2. Derive its exponent range.
        if self.kind is DtypeKind.FLOAT:
            # Subtracting 1 wraps a zero around to the largest number, so the minimum ignores zeros.
            last_bit = raw.dtype.type(1)
            smallest = np.minimum.reduceat(magnitudes - last_bit, block_starts) + last_bit
            low = self._leading_exponents(smallest) - self.mantissa_bits
            high = self._leading_exponents(largest) + 1
            # A block with infinity or NaN has no upper bound. `NO_EXPONENT` stands for infinity.
            high = np.where(largest >= self.infinity, NO_EXPONENT, high)
        else:
            low = np.zeros(largest.size, np.int16)
            _, high = np.frexp(largest.astype(np.float64))

        # 3. A block of zeros keeps the empty range, from `NO_EXPONENT` down to its negative.
        np.copyto(exponents, np.stack([low, high]), where=largest != 0, casting="same_kind")
        return exponents

    def _leading_exponents(self, magnitudes: Raw) -> Any:
        """Return the unbiased exponents of floats that are given as bits without a sign."""
        # A subnormal number stores 0, but is scaled like the numbers that store 1.
        biased = np.maximum(magnitudes >> self.mantissa_bits, magnitudes.dtype.type(1))
        return biased.astype(np.int16) - self.bias

    def not_finite(self, raw: Raw) -> Any:
        """Return a bool array with the shape of ``raw`` that marks infinity and NaN.

        Only floats can be either.
        """
        return self.magnitudes(raw) >= raw.dtype.type(self.infinity)

    def doubles(self, raw: Raw) -> list[NDArray[np.float64]]:
        """Return float64 arrays with the shape of ``raw`` whose sum is exactly the values.

        A 64-bit integer does not fit in a float64, so it takes two arrays. Other dtypes take one.
        """
        values = raw.view(self.native)
        if self.kind is DtypeKind.INTEGER and self.size == 8:
            upper_half = (values >> 32).astype(np.float64) * 2.0**32
            lower_half = (raw & raw.dtype.type(2**32 - 1)).astype(np.float64)
            return [upper_half, lower_half]
        return [values.astype(np.float64)]

    def subtract(self, new: Raw, old: Raw) -> NDArray[np.float64]:
        """Return ``new - old`` as a new float64 array of their common shape.

        Equal bits give 0, even for infinity and NaN.
        """
        before = reduce(np.add, self.doubles(old))
        change = reduce(np.add, self.doubles(new))
        with np.errstate(invalid="ignore", over="ignore"):
            change -= before
        change[old == new] = 0.0
        return change

    def store(self, values: NDArray[Any], out: Raw) -> None:
        """Round float64 values half to even, and write their bits to ``out`` of the same shape.

        Integers are only converted.
        """
        if self.code == "BF16":
            # As PyTorch does; explicit, so that results do not depend on the version of ml_dtypes.
            values = values.astype(np.float32)
        np.copyto(out.view(self.native), values, casting="unsafe")


def _describe(code: str) -> Dtype:
    dtype = NUMPY_DTYPES[code]
    if dtype.kind == "b":
        return Dtype(code, DtypeKind.BOOL, dtype)
    if dtype.kind in "iu":
        return Dtype(code, DtypeKind.INTEGER, dtype)
    mantissa_bits = int(ml_dtypes.finfo(dtype).nmant)  # type: ignore[no-untyped-call]
    return Dtype(code, DtypeKind.FLOAT, dtype, mantissa_bits)


DTYPES = {
    code: _describe(code)
    for code in (
        "F32",
        "F16",
        "BF16",
        "F64",
        "I8",
        "I16",
        "I32",
        "I64",
        "U8",
        "U16",
        "U32",
        "U64",
        "BOOL",
    )
}
"""The supported dtypes, by their name in safetensors."""


def dtype_of(tensor: Tensor) -> Dtype:
    """Return the dtype of a tensor.

    Raises
    ------
    UnsupportedTensorError
        It cannot be averaged.
    """
    try:
        return DTYPES[tensor.dtype]
    except KeyError:
        raise UnsupportedTensorError(
            f"tensor {tensor.name!r} has dtype {tensor.dtype}, which cannot be averaged; use one "
            f"of {', '.join(DTYPES)}"
        ) from None


def view_values(layout: Layout, file: memoryview, tensor: Tensor, start: int, count: int) -> Raw:
    """Return a view of ``count`` values of a tensor, from its flat index ``start``.

    ``file`` is a complete file with this layout. The tensor is looked up by its name, so it may
    come from another layout. The result holds bits, as unsigned integers of shape (count,).
    """
    dtype = dtype_of(tensor)
    stored = layout.tensors[layout.indices[tensor.name]]
    offset = layout.header_bytes + stored.offset + start * dtype.size
    note_read(file, count * dtype.size)
    return np.frombuffer(file, dtype.unsigned, count, offset)


CODES = {dtype.numpy: code for code, dtype in DTYPES.items()}
"""The safetensors code of each supported numpy dtype."""
