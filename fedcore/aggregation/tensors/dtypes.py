"""The dtypes that can be averaged, and the exponent range of each block of values, which exact sums
need.

Values are handled as integers, because NaN would disturb comparisons. Without their sign bit, IEEE
754 numbers are ordered like the integers with the same bits, and infinity and NaN come after all
finite numbers.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from functools import reduce
from typing import TYPE_CHECKING, Any, TypeAlias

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
BLOCK_VALUES = 64
"""Number of consecutive values whose sums share a unit. With 256, a block's range of magnitudes
would exceed 64 bits more often."""
NO_EXPONENT = 2047
_OF_ZEROS = np.array([[NO_EXPONENT], [-NO_EXPONENT]], np.int16)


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
        """Return the magnitudes of ``raw``, with the same shape and unsigned dtype: as bits for
        floats, and as values for integers.
        """
        if self.kind is DtypeKind.FLOAT:
            return raw & raw.dtype.type(self.sign - 1)
        return np.abs(raw.view(self.native)).view(raw.dtype)

    def exponents(self, values: int) -> Exponents:
        """Return the exponents of an all-zero tensor with this many values, as int16 of shape (2,
        blocks).
        """
        return _OF_ZEROS.repeat(-(-values // BLOCK_VALUES), axis=1)

    def include(self, raw: Raw, start: int, exponents: Exponents) -> Exponents:
        """Update a tensor's exponents with the values from index ``start``, and return a view of
        the affected blocks.

        ``raw`` holds the values' bits, of shape (n,). ``exponents`` is int16, of shape (2, blocks),
        and is updated in place.
        """
        block, offset = divmod(start, BLOCK_VALUES)
        first = BLOCK_VALUES - offset
        own = exponents[:, block : -(-(start + raw.size) // BLOCK_VALUES)]
        if self.code in {"F32", "I64"} and kernels is not None:
            kernels.exponents(raw, first, own)
            return own
        starts = np.maximum(np.arange(-offset, raw.size, BLOCK_VALUES), 0)
        magnitudes, one = self.magnitudes(raw), raw.dtype.type(1)
        maximum = np.maximum.reduceat(magnitudes, starts)
        if self.kind is DtypeKind.FLOAT:
            # 0 - 1 is the largest number, so zeros do not count
            minimum = np.minimum.reduceat(magnitudes - one, starts) + one
            low, high = (
                np.maximum(extreme >> self.mantissa_bits, one).astype(np.int16) - self.bias
                for extreme in (minimum, maximum)
            )
            low -= self.mantissa_bits
            high = np.where(maximum >= self.infinity, NO_EXPONENT, high + 1)
        else:
            low, high = np.zeros(maximum.size, np.int16), np.frexp(maximum.astype(np.float64))[1]
        np.minimum(
            own[0], np.where(maximum == 0, NO_EXPONENT, low), out=own[0], casting="same_kind"
        )
        np.maximum(
            own[1], np.where(maximum == 0, -NO_EXPONENT, high), out=own[1], casting="same_kind"
        )
        return own

    def not_finite(self, raw: Raw) -> Any:
        """Return a bool array with the shape of ``raw`` that marks infinity and NaN.

        Only floats can be either.
        """
        return self.magnitudes(raw) >= raw.dtype.type(self.infinity)

    def doubles(self, raw: Raw) -> list[NDArray[np.float64]]:
        """Return float64 arrays with the shape of ``raw`` whose sum is exactly the values: two for
        64-bit integers, otherwise one.
        """
        values = raw.view(self.native)
        if self.kind is DtypeKind.INTEGER and self.size == 8:
            return [
                (values >> 32).astype(np.float64) * 2.0**32,
                (raw & raw.dtype.type(2**32 - 1)).astype(np.float64),
            ]
        return [values.astype(np.float64)]

    def subtract(self, new: Raw, old: Raw) -> NDArray[np.float64]:
        """Return ``new - old`` as a new float64 array of their common shape.

        Equal bits give 0, even for infinity and NaN.
        """
        before, change = (reduce(np.add, self.doubles(values)) for values in (old, new))
        with np.errstate(invalid="ignore", over="ignore"):
            change -= before
        change[old == new] = 0.0
        return change

    def store(self, values: NDArray[Any], out: Raw) -> None:
        """Round float64 values half to even and write their bits to ``out``, which has the same
        shape.

        Integers are only converted.
        """
        if self.code == "BF16":
            # As PyTorch does; explicit, so that results do not depend on the version of ml_dtypes.
            values = values.astype(np.float32)
        np.copyto(out.view(self.native), values, casting="unsafe")


def _describe(code: str) -> Dtype:
    dtype = NUMPY_DTYPES[code]
    if dtype.kind in "biu":
        return Dtype(code, DtypeKind.BOOL if dtype.kind == "b" else DtypeKind.INTEGER, dtype)
    return Dtype(code, DtypeKind.FLOAT, dtype, int(ml_dtypes.finfo(dtype).nmant))  # type: ignore[no-untyped-call]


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
    """Return a view of ``count`` values from index ``start`` of the same-named tensor in a complete
    file with this layout.

    The result holds the values' bits as unsigned integers of shape (count,).
    """
    dtype, offset = (
        dtype_of(tensor),
        layout.header_bytes + layout.tensors[layout.indices[tensor.name]].offset,
    )
    note_read(file, count * dtype.size)
    return np.frombuffer(file, dtype.unsigned, count, offset + start * dtype.size)


CODES = {dtype.numpy: code for code, dtype in DTYPES.items()}
"""The safetensors code of each supported numpy dtype."""
