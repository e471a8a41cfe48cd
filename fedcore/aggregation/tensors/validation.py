"""Validate an update while its bytes arrive.

An invalid update is thus refused early, and a valid one need not be read again for that.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.tensors.dtypes import BLOCK_VALUES, NO_EXPONENT, DtypeKind, dtype_of
from fedcore.aggregation.tensors.errors import InvalidHeaderError, UnsupportedTensorError
from fedcore.aggregation.tensors.model_file import CheckedLayout, read_exactly
from fedcore.aggregation.tensors.roles import TensorRole
from fedcore.aggregation.tensors.safetensors_header import (
    MAX_HEADER_BYTES,
    PREFIX_BYTES,
    Layout,
    header_size,
)
from fedcore.aggregation.tensors.sum_growth import SumGrowth
from fedcore.aggregation.tensors.update import CHUNK_VALUES, is_trained
from fedcore.protocol.reasons import Rejection

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, ReadAt
    from fedcore.aggregation.tensors.safetensors_header import Tensor


PIECE_BYTES = 256 * 1024
"""Chunk size for transfers through a buffer: small enough for the CPU cache, and large enough to
amortize the calls."""
LONG_PIECE_BYTES = 4 * PIECE_BYTES
"""Chunk size when the whole body is in memory. It does not fit in the CPU cache anyway, so fewer
calls are better."""


@dataclass(frozen=True, slots=True)
class Rejected:
    """An invalid file: which check failed, and the details."""

    reason: Rejection
    detail: str


MAX_GROWTH_BITS = 100
"""A trained value counts as diverged if it exceeds both 1 and its tensor's largest value in the
global model by more than this many powers of two.

Legitimate first values reach 2**80, for example fourth powers of counts. Diverging training does
not stop at 2**100.
"""
_HEADER_SLACK_BYTES = 65_536


class UpdateValidator:
    """Checks a safetensors file that arrives in pieces of any size.

    Parameters
    ----------
    base : BaseVersion or None
        The global model that the file is an update of. None for the initial weights of a job, which
        may have any tensors that can be averaged.
    size_bytes : int or None
        Length of the file, if known. A wrong length is then detected with the header.
    max_norm : float or None
        Maximum L2 norm of the delta from the global model, over all trained tensors. By default, a
        value is rejected only if it is 2**100 times larger than both 1 and every value of its
        tensor in the global model.
    any_values : bool
        Accept infinity and NaN everywhere. This is implied if the base allows any length.
    limits_sums : bool
        Reject an update that would make exact sums much larger; see `SumGrowth`.
    """

    def __init__(
        self,
        base: BaseVersion | None = None,
        *,
        size_bytes: int | None = None,
        max_norm: float | None = None,
        any_values: bool = False,
        limits_sums: bool = False,
    ) -> None:
        """Set the limits, and start in the state of waiting for the header."""
        self._base = base
        # Replies of any length are concatenated instead of averaged, so one worker's NaN does not
        # spoil the values of another.
        self._any_values = any_values or (base is not None and base.layout.any_length)
        self._size_bytes = size_bytes
        self._max_norm = None if base is None else max_norm
        self._measures_norm = base is not None and not self._any_values
        self._squared_norm: float | None = None
        """The squared L2 norm of the delta so far; None before the first trained value."""
        self._growth: SumGrowth | None = None
        if base is not None and limits_sums:
            growth = SumGrowth(base.layout)
            self._growth = growth if growth.can_exceed_limit else None
        self._base_exponents: dict[str, int] = {}
        """The highest exponent of each tensor of the global model, once it was needed."""
        # A parsed header takes several times the memory of its text, so it may not be much longer
        # than the global model's.
        self._max_header_bytes = MAX_HEADER_BYTES
        if base is not None:
            allowed_bytes = 2 * base.layout.header_bytes + _HEADER_SLACK_BYTES
            self._max_header_bytes = min(MAX_HEADER_BYTES, allowed_bytes)
        self._header = bytearray()
        self._header_bytes = PREFIX_BYTES
        """Length of the header, or just of its prefix until the prefix has arrived."""
        self._received = 0
        self._layout: Layout | None = None
        self._dtypes: list[Dtype] = []
        self._index = -1
        """Index of the tensor that is arriving."""
        self._tensor_bytes_left = 0
        """Bytes of that tensor that have not arrived."""
        self._partial_block = bytearray()
        """First bytes of a block whose other bytes are in the next piece."""
        self._rejected: Rejected | None = None

    def feed(self, piece: memoryview | bytes) -> Rejected | None:
        """Check the next bytes, and return the first problem that was found so far."""
        view = memoryview(piece).cast("B")
        self._received += len(view)
        if self._rejected is None and self._layout is None:
            view = self._feed_header(view)
        if self._rejected is None and len(view):
            self._feed_data(view)
        return self._rejected

    def finish(self) -> CheckedLayout | Rejected:
        """Return the result for the complete file."""
        if self._rejected is not None:
            return self._rejected
        if self._layout is None:
            return Rejected(
                Rejection.LENGTH,
                (
                    f"the file ends within its header, after {self._received} of "
                    f"{self._header_bytes} bytes"
                ),
            )
        if self._received != self._layout.file_bytes:
            return self._wrong_length(self._received, self._layout)
        norm = math.sqrt(self._squared_norm or 0.0)
        if self._max_norm is not None and norm > self._max_norm:
            return Rejected(
                Rejection.NORM,
                (
                    f"the L2 norm of its delta from the global model is {norm:.4g}; maxNorm is "
                    f"{self._max_norm:g}"
                ),
            )
        excess = None if self._growth is None else self._growth.excess()
        if excess is not None:
            return Rejected(Rejection.OUT_OF_RANGE, excess)
        has_norm = self._squared_norm is not None and math.isfinite(norm)
        return CheckedLayout(self._layout, norm if has_norm else None)

    def _feed_header(self, view: memoryview) -> memoryview:
        """Collect the header, parse it when it is complete, and return the bytes after it."""
        try:
            # The prefix says how long the header is.
            if len(self._header) < PREFIX_BYTES:
                view = self._collect_header(view)
                if len(self._header) < PREFIX_BYTES:
                    return view
                self._header_bytes = header_size(self._header, self._max_header_bytes)

            view = self._collect_header(view)
            if len(self._header) < self._header_bytes:
                return view
            layout = Layout.from_header(self._header)
        except InvalidHeaderError as error:
            self._rejected = Rejected(Rejection.HEADER, str(error))
            return view
        self._header = bytearray()
        self._rejected = self._begin_tensors(layout)
        return view

    def _collect_header(self, view: memoryview) -> memoryview:
        """Take as many bytes as the header still lacks, and return the others."""
        missing_bytes = self._header_bytes - len(self._header)
        self._header += view[:missing_bytes]
        return view[missing_bytes:]

    def _begin_tensors(self, layout: Layout) -> Rejected | None:
        """Prepare for the tensors, or return the problem that the header alone reveals."""
        if self._size_bytes is not None and self._size_bytes != layout.file_bytes:
            return self._wrong_length(self._size_bytes, layout)
        if self._base is not None:
            difference = layout.differs_from(self._base.layout)
            if difference is not None:
                return Rejected(Rejection.LAYOUT, difference)
        try:
            self._dtypes = [dtype_of(tensor) for tensor in layout.tensors]
        except UnsupportedTensorError as error:
            return Rejected(Rejection.LAYOUT, str(error))
        self._layout = layout
        return None

    def _feed_data(self, view: memoryview) -> None:
        """Divide bytes after the header among the tensors that they belong to."""
        assert self._layout is not None
        tensors = self._layout.tensors
        while len(view) and self._rejected is None:
            if self._tensor_bytes_left:
                part = view[: self._tensor_bytes_left]
                view = view[len(part) :]
                self._feed_tensor(
                    part, offset=tensors[self._index].nbytes - self._tensor_bytes_left
                )
                self._tensor_bytes_left -= len(part)
            elif self._index + 1 < len(tensors):
                self._index += 1
                self._tensor_bytes_left = tensors[self._index].nbytes
            else:  # there are bytes after the last tensor
                # Report the announced length, unless more than that has already arrived.
                size_bytes = max(self._received, self._size_bytes or 0)
                self._rejected = self._wrong_length(size_bytes, self._layout)

    def _feed_tensor(self, part: memoryview, offset: int) -> None:
        """Check bytes of the current tensor, beginning at its byte ``offset``.

        Values are checked in whole blocks, so the result does not depend on where pieces end.
        """
        block_bytes = BLOCK_VALUES * self._dtypes[self._index].size
        ends_tensor = offset + len(part) == self._tensor.nbytes

        # 1. Complete the block in which the previous piece has ended.
        if self._partial_block:
            block_offset = offset - len(self._partial_block)
            missing_bytes = block_bytes - len(self._partial_block)
            self._partial_block += part[:missing_bytes]
            if len(self._partial_block) < block_bytes and not ends_tensor:
                return
            self._check_values(memoryview(bytes(self._partial_block)), block_offset)
            self._partial_block.clear()
            part = part[missing_bytes:]
            offset += missing_bytes

        # 2. Check the complete blocks, in pieces that bound the size of the temporary arrays.
        end = len(part) if ends_tensor else len(part) - len(part) % block_bytes
        for start in range(0, end, LONG_PIECE_BYTES):
            stop = min(end, start + LONG_PIECE_BYTES)
            self._check_values(part[start:stop], offset + start)

        # 3. Keep the beginning of the next block.
        self._partial_block += part[end:]

    def _check_values(self, values: memoryview, offset: int) -> None:
        """Check complete blocks of the current tensor, beginning at its byte ``offset``."""
        dtype = self._dtypes[self._index]
        raw = np.frombuffer(values, dtype.unsigned)
        first = offset // dtype.size
        exponents = dtype.exponents(raw)
        # Every value is below ``2**high`` in magnitude.
        self._check_range(raw, first, high=int(exponents[1].max()))

        # The other checks compare with the global model.
        if self._base is None or self._rejected is not None:
            return
        is_in_norm = self._measures_norm and is_trained(self._base.layout, self._tensor)
        if self._growth is None and not is_in_norm:
            return
        old = self._base.copy_values(self._tensor, first, raw.size)
        if self._growth is not None:
            self._growth.add(self._tensor, exponents, old)
        if is_in_norm:
            self._add_squares(raw, old, first)

    def _check_range(self, raw: Raw, first: int, high: int) -> None:
        """Check values from flat index ``first``, whose highest exponent is ``high``."""
        dtype = self._dtypes[self._index]
        if dtype.kind is DtypeKind.BOOL and high > 1:  # some byte is 2 or more
            problem = f"has dtype bool and a byte {raw.max()}; allowed: 0 and 1"
            self._reject(Rejection.OUT_OF_RANGE, problem)
        if dtype.kind is not DtypeKind.FLOAT:
            return

        has_non_finite = high == NO_EXPONENT
        if has_non_finite and not self._any_values:
            self._reject_unexpected_non_finite(raw, first)
        # Reject values that have grown far beyond the global model's. The limit is never below
        # `MAX_GROWTH_BITS`, so comparing with that first usually saves computing the limit.
        elif high > MAX_GROWTH_BITS and high > self._exponent_limit():
            # The largest value is at least ``2**(high - 1)``.
            power_of_ten = int((high - 1) * math.log10(2))
            problem = (
                f"has a value above 1e{power_of_ten}, far from the global model; has training "
                "diverged?"
            )
            self._reject(Rejection.OUT_OF_RANGE, problem)

    def _exponent_limit(self) -> int:
        """Return the maximum exponent allowed in the current tensor; `NO_EXPONENT` allows any."""
        # A job that limits the norm needs no other guard against divergence.
        if self._base is None or self._max_norm is not None or self._any_values:
            return NO_EXPONENT
        # Only training diverges. A statistic may have any magnitude.
        if self._base.layout.role(self._tensor.name) is not TensorRole.TRAINED:
            return NO_EXPONENT
        name = self._tensor.name
        if name not in self._base_exponents:
            self._base_exponents[name] = _highest_exponent(self._base, self._tensor)
        return self._base_exponents[name] + MAX_GROWTH_BITS

    def _reject_unexpected_non_finite(self, raw: Raw, first: int) -> None:
        """Reject infinity and NaN, except where they are constants of the model."""
        assert self._layout is not None
        dtype = self._dtypes[self._index]
        is_invalid = dtype.not_finite(raw)
        if self._base is not None:
            # An update may have an infinity or NaN where the global model has the same bits.
            is_invalid &= raw != self._base.copy_values(self._tensor, first, raw.size)
        elif self._layout.roles is None:
            # Initial weights that declare no roles may have infinity anywhere, but not NaN.
            is_invalid &= dtype.magnitudes(raw) != dtype.infinity
        elif self._layout.role(self._tensor.name) is not TensorRole.TRAINED:
            return  # initial weights may have both in tensors that are not trained
        if is_invalid.any():
            position = first + int(is_invalid.argmax())
            self._reject(Rejection.NON_FINITE, f"has NaN or infinity at flat index {position}")

    def _add_squares(self, raw: Raw, old: Raw, first: int) -> None:
        """Accumulate the squared norm of the delta. This overwrites ``old``."""
        assert self._base is not None
        squares = math.nan
        with np.errstate(over="ignore", invalid="ignore"):
            # A norm that is only recorded needs few digits, and float32 is several times faster.
            if self._max_norm is None and self._tensor.dtype == "F32":
                squares = _float32_squares(raw, old)
                if not math.isfinite(squares):
                    old = self._base.copy_values(self._tensor, first, raw.size)
            if not math.isfinite(squares):
                squares = _float64_squares(self._dtypes[self._index], raw, old)
        self._squared_norm = (self._squared_norm or 0.0) + squares

    @property
    def _tensor(self) -> Tensor:
        """The tensor that is arriving."""
        assert self._layout is not None
        return self._layout.tensors[self._index]

    def _reject(self, reason: Rejection, problem: str) -> None:
        """Record a problem of the current tensor, unless an earlier one has been found."""
        if self._rejected is None:
            self._rejected = Rejected(reason, f"tensor {self._tensor.name!r} {problem}")

    @staticmethod
    def _wrong_length(size_bytes: int, layout: Layout) -> Rejected:
        return Rejected(
            Rejection.LENGTH,
            f"the file has {size_bytes} bytes, expected {layout.file_bytes} by its header",
        )


def _float32_squares(new: Raw, old: Raw) -> float:
    """Return the squared distance. It overwrites ``old``, which saves a temporary array."""
    delta = old.view(np.float32)
    delta -= new.view(np.float32)
    return float(delta @ delta)


def _float64_squares(dtype: Dtype, new: Raw, old: Raw) -> float:
    new_values = dtype.doubles(new)[0]
    old_values = dtype.doubles(old)[0]
    # Equal infinities would differ by NaN.
    delta = np.where(new == old, 0.0, new_values - old_values)
    return float(delta @ delta)


def _highest_exponent(file: BaseVersion, tensor: Tensor) -> int:
    """Return the lowest exponent, at least 0, such that a tensor's values are below its power."""
    highest = 0
    for start in range(0, tensor.values, CHUNK_VALUES):
        raw = file.copy_values(tensor, start, min(CHUNK_VALUES, tensor.values - start))
        _, highs = dtype_of(tensor).exponents(raw)
        highest = max(highest, int(highs.max()))
    return highest


def check_file(
    read_at: ReadAt, size_bytes: int, base: BaseVersion | None = None, *, any_values: bool = False
) -> CheckedLayout | Rejected:
    """Check a complete file, such as a version after a restart or the initial weights.

    See `UpdateValidator` for the parameters.
    """
    validator = UpdateValidator(base, size_bytes=size_bytes, any_values=any_values)
    buffer = memoryview(bytearray(min(PIECE_BYTES, size_bytes)))
    for offset in range(0, size_bytes, PIECE_BYTES):
        piece = buffer[: min(PIECE_BYTES, size_bytes - offset)]
        read_exactly(read_at, offset, piece)
        if rejected := validator.feed(piece):
            return rejected
    return validator.finish()
