"""Validate an update while its bytes arrive, so that an invalid one is refused early and a valid
one is read only once.

The same pass finds the exponents of each block of values, which the exact sums need.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.tensors.dtypes import NO_EXPONENT, DtypeKind, dtype_of
from fedcore.aggregation.tensors.errors import InvalidHeaderError, UnsupportedTensorError
from fedcore.aggregation.tensors.model_file import CheckedLayout, read_exactly
from fedcore.aggregation.tensors.roles import TensorRole
from fedcore.aggregation.tensors.safetensors_header import (
    MAX_HEADER_BYTES,
    PREFIX_BYTES,
    Layout,
    header_size,
)
from fedcore.protocol.reasons import Rejection

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.dtypes import Dtype, Exponents, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, ReadAt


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
    """

    def __init__(
        self,
        base: BaseVersion | None = None,
        *,
        size_bytes: int | None = None,
        max_norm: float | None = None,
        any_values: bool = False,
    ) -> None:
        self._base = base
        # Concatenated values stay separate, so one worker's NaN harms no other.
        self._any_values = any_values or (base is not None and base.layout.any_length)
        self._size_bytes = size_bytes
        self._max_norm = None if base is None else max_norm
        self._squares = 0.0
        # Parsed JSON takes about fifty times the memory of its text, so the header may not be much
        # longer than the global model's.
        self._max_header_bytes = (
            MAX_HEADER_BYTES
            if base is None
            else min(MAX_HEADER_BYTES, 2 * base.layout.header_bytes + 65_536)
        )
        self._header = bytearray()
        self._header_bytes = PREFIX_BYTES
        self._received = 0
        self._layout: Layout | None = None
        self._dtypes: list[Dtype] = []
        self._exponents: tuple[Exponents, ...] = ()
        self._index = -1
        self._left = 0
        """Bytes of the tensor at ``_index`` that have not arrived."""
        self._split = bytearray()
        """First bytes of a value whose other bytes are in the next piece."""
        self._rejected: Rejected | None = None

    @property
    def layout(self) -> Layout | None:
        """Tensors of the file; None until its header has arrived."""
        return self._layout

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
        norm = math.sqrt(self._squares)
        if self._max_norm is not None and norm > self._max_norm:
            return Rejected(
                Rejection.NORM,
                (
                    f"the L2 norm of its delta from the global model is {norm:.4g}; maxNorm is "
                    f"{self._max_norm:g}"
                ),
            )
        return CheckedLayout(self._layout, self._exponents)

    def _feed_header(self, view: memoryview) -> memoryview:
        """Collect the header, parse it when it is complete, and return the bytes after it."""
        while self._rejected is None and self._layout is None and len(view):
            part = view[: self._header_bytes - len(self._header)]
            self._header += part
            view = view[len(part) :]
            if len(self._header) < self._header_bytes:
                break
            try:
                if (
                    self._header_bytes == PREFIX_BYTES
                    and (size := header_size(self._header, self._max_header_bytes)) > PREFIX_BYTES
                ):
                    self._header_bytes = size
                    continue
                layout = Layout.from_header(self._header)
            except InvalidHeaderError as error:
                self._rejected = Rejected(Rejection.HEADER, str(error))
            else:
                self._header = bytearray()
                self._begin(layout)
        return view

    def _begin(self, layout: Layout) -> None:
        if self._size_bytes not in {None, layout.file_bytes}:
            self._rejected = self._wrong_length(self._size_bytes or 0, layout)
            return
        difference = None if self._base is None else layout.differs_from(self._base.layout)
        if difference is None:
            try:
                self._dtypes = [dtype_of(tensor) for tensor in layout.tensors]
            except UnsupportedTensorError as error:
                difference = str(error)
        if difference is not None:
            self._rejected = Rejected(Rejection.LAYOUT, difference)
            return
        self._layout = layout
        self._exponents = tuple(
            dtype.exponents(tensor.values)
            for dtype, tensor in zip(self._dtypes, layout.tensors, strict=True)
        )

    def _feed_data(self, view: memoryview) -> None:
        assert self._layout is not None
        while len(view) and self._rejected is None:
            if not self._left:
                self._index += 1
                if self._index == len(self._layout.tensors):
                    self._rejected = self._wrong_length(
                        max(self._received, self._size_bytes or 0), self._layout
                    )
                    return
                self._left = self._layout.tensors[self._index].nbytes
                continue
            part = view[: self._left]
            view = view[len(part) :]
            self._feed_tensor(part, self._layout.tensors[self._index].nbytes - self._left)
            self._left -= len(part)

    def _feed_tensor(self, part: memoryview, offset: int) -> None:
        """Check bytes of one tensor, beginning at its byte ``offset``."""
        size = self._dtypes[self._index].size
        first = offset // size
        if self._split:
            missing = size - len(self._split)
            self._split += part[:missing]
            part = part[missing:]
            if len(self._split) < size:
                return
            self._check_values(memoryview(bytes(self._split)), first)
            self._split.clear()
            first += 1
        whole = len(part) - len(part) % size
        for start in range(0, whole, LONG_PIECE_BYTES):
            self._check_values(
                part[start : min(whole, start + LONG_PIECE_BYTES)], first + start // size
            )
        self._split += part[whole:]

    def _check_values(self, values: memoryview, first: int) -> None:
        if not len(values):
            return
        dtype = self._dtypes[self._index]
        raw = np.frombuffer(values, dtype.unsigned)
        high = int(dtype.include(raw, first, self._exponents[self._index])[1].max())
        if dtype.kind is DtypeKind.BOOL and high > 1:
            self._reject(
                Rejection.OUT_OF_RANGE, f"has dtype bool and a byte {raw.max()}; allowed: 0 and 1"
            )
        elif dtype.kind is DtypeKind.FLOAT:
            if high == NO_EXPONENT and not self._any_values:
                self._check_constants(raw, first)
            elif high > MAX_GROWTH_BITS and high > self._find_max_exponent():
                self._reject(
                    Rejection.OUT_OF_RANGE,
                    (
                        f"has a value above 1e{int((high - 1) * math.log10(2))}, far from the "
                        "global model; has training diverged?"
                    ),
                )
            if self._max_norm is not None and self._rejected is None:
                self._add_squares(raw, first)

    def _find_max_exponent(self) -> int:
        """Return the maximum exponent allowed for this tensor's values."""
        if (
            self._base is None
            or self._max_norm is not None
            or self._any_values
            or self._base.layout.role(self._name) is not TensorRole.TRAINED
        ):
            return NO_EXPONENT
        largest = self._base.checked.exponents[self._base.layout.indices[self._name]][1].max(
            initial=0
        )
        return int(largest) + MAX_GROWTH_BITS

    def _check_constants(self, raw: Raw, first: int) -> None:
        """Reject infinity and NaN, unless the global model has the same value at that position.

        Initial weights may have them in tensors that are not trained. If they declare no roles,
        they may have infinity anywhere, but not NaN.
        """
        dtype, name = self._dtypes[self._index], self._name
        assert self._layout is not None
        wrong = dtype.not_finite(raw)
        if self._base is not None:
            wrong &= raw != self._base_values(raw, first)
        elif self._layout.roles is None:
            wrong &= dtype.magnitudes(raw) != dtype.infinity
        elif self._layout.role(name) is not TensorRole.TRAINED:
            return
        if wrong.any():
            self._reject(
                Rejection.NON_FINITE,
                f"has NaN or infinity at flat index {first + int(wrong.argmax())}",
            )

    def _add_squares(self, raw: Raw, first: int) -> None:
        """Accumulate the squared norm of the delta."""
        assert self._base is not None
        if self._base.layout.role(self._name) is TensorRole.TRAINED:
            (new,), (old,) = (
                self._dtypes[self._index].doubles(values)
                for values in (raw, self._base_values(raw, first))
            )
            with np.errstate(over="ignore", invalid="ignore"):  # equal infinities differ by NaN
                difference = np.where(new == old, 0.0, new - old)
                self._squares += float(difference @ difference)

    def _base_values(self, raw: Raw, first: int) -> Raw:
        """Return the global model's values at the same position."""
        assert self._base is not None
        values = np.empty_like(raw)
        self._base.read(
            self._base.layout.indices[self._name], first * raw.itemsize, values.view(np.uint8).data
        )
        return values

    @property
    def _name(self) -> str:
        assert self._layout is not None
        return self._layout.tensors[self._index].name

    def _reject(self, reason: Rejection, problem: str) -> None:
        self._rejected = self._rejected or Rejected(reason, f"tensor {self._name!r} {problem}")

    @staticmethod
    def _wrong_length(size_bytes: int, layout: Layout) -> Rejected:
        return Rejected(
            Rejection.LENGTH,
            f"the file has {size_bytes} bytes, expected {layout.file_bytes} by its header",
        )


def assume_zeros(layout: Layout) -> CheckedLayout:
    """Return what `check_file` finds in a file of zeros.

    That also serves for a file whose values are never summed.
    """
    return CheckedLayout(
        layout, tuple(dtype_of(tensor).exponents(tensor.values) for tensor in layout.tensors)
    )


def check_file(
    read_at: ReadAt, size_bytes: int, base: BaseVersion | None = None, *, any_values: bool = False
) -> CheckedLayout | Rejected:
    """Check a complete file, such as a version after a restart or the initial weights; see
    `UpdateValidator`.
    """
    check = UpdateValidator(base, size_bytes=size_bytes, any_values=any_values)
    buffer = memoryview(bytearray(min(PIECE_BYTES, size_bytes)))
    for offset in range(0, size_bytes, PIECE_BYTES):
        piece = buffer[: min(PIECE_BYTES, size_bytes - offset)]
        read_exactly(read_at, offset, piece)
        if rejected := check.feed(piece):
            return rejected
    return check.finish()
