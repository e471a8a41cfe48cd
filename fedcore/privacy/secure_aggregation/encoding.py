"""Encode an update as integers that can be masked and added.

This works for any finite values, and has no parameters to tune.

Integer tensors, and as many of the smallest float tensors as a budget of bytes allows, are
**exact**: each weighted value is an element of a ring that is wide enough for any sum. Their mean
has the same bits as without secure aggregation.

The other tensors are **scaled**: each weighted delta is rounded to one word. The step depends on
the largest weighted delta that any member has in the tensor, so nothing is clipped. Members tell
each other its order of magnitude, the *exponent*, before they upload.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore._util.files.scratch import ScratchBuffer
from fedcore.aggregation.codecs.codec import Codec, SealedUpdate
from fedcore.aggregation.tensors.dtypes import DtypeKind, dtype_of
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.aggregation.tensors.model_file import CheckedLayout
from fedcore.aggregation.tensors.update import CHUNK_VALUES, is_trained
from fedcore.aggregation.tensors.validation import MAX_GROWTH_BITS, Rejected
from fedcore.privacy.secure_aggregation.ring import DIGIT_BITS, DIGIT_MASK, pack, pack_digits
from fedcore.protocol.cohort import NO_CHANGE
from fedcore.protocol.reasons import Rejection

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion
    from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor
    from fedcore.aggregation.tensors.update import Update
    from fedcore.privacy.secure_aggregation.masks import Masks
    from fedcore.privacy.secure_aggregation.ring import Words
    from fedcore.protocol.messages import FixedPointEncoding

CHUNK_WORDS = 2**16
"""Words that are processed at once, so that they fit in the CPU cache along with their masks."""
COUNTER_BITS = 6
"""Number of high bits of an exact element that serve as a counter. It counts the members that kept
an infinity or NaN of the global model at this position.
"""
_CONSTANT = 1 << (DIGIT_BITS - COUNTER_BITS)
"""The last digit of an element that stands for an infinity or NaN."""
_WEIGHT_BITS, _HEADROOM_BITS = 29, 5 + 1 + COUNTER_BITS
"""Spare bits of an exact element: for the weight; and for the sum over a group's 32 members, the
sign, and the counter."""
SCALED_HEADROOM_BITS = 5 + 1 + 1
"""Spare bits of a scaled word: for the sum over a group's members, the sign, and one bit to detect
sums that valid updates cannot produce.
"""


def lowest_bit(dtype: Dtype) -> int:
    """Return the base-2 logarithm of the smallest positive value of a dtype, which is the unit of
    its exact elements.
    """
    return 1 - dtype.bias - dtype.mantissa_bits if dtype.kind is DtypeKind.FLOAT else 0


def exact_digits(dtype: Dtype, *, is_summed: bool = False) -> int:
    """Return the number of 32-bit words in an exact element: 10 for float32, 67 for float64, 4 for
    int64.

    A sum of int64 has no weights, and takes 3. With 2, its overflow would go unnoticed.
    """
    bits = dtype.bias + 1 - lowest_bit(dtype) if dtype.kind is DtypeKind.FLOAT else 8 * dtype.size
    return -(
        -(bits + (0 if is_summed and dtype.code == "I64" else _WEIGHT_BITS) + _HEADROOM_BITS)
        // DIGIT_BITS
    )


class UploadSection(NamedTuple):
    """The part of an upload that holds one tensor."""

    position: int
    """Index of the tensor in the global model."""
    tensor: Tensor
    width: int
    """Bits per word."""
    digits: int
    """Words per value."""
    scale: int | None
    """Index of its exponent; None if the tensor is exact."""
    first_word: int
    first_byte: int

    @property
    def is_integer_sum(self) -> bool:
        """Whether this is an unweighted sum of int64, such as a histogram."""
        return self.tensor.dtype == "I64" and self.digits == exact_digits(
            dtype_of(self.tensor), is_summed=True
        )

    def chunks(self) -> Iterator[tuple[int, int]]:
        """Yield the first flat index and the number of values of consecutive chunks."""
        size = CHUNK_WORDS // self.digits
        return (
            (start, min(size, self.tensor.values - start))
            for start in range(0, self.tensor.values, size)
        )

    def word_range(self, start: int, count: int) -> slice:
        """Return where these values are among the words of an upload."""
        return slice(
            self.first_word + start * self.digits, self.first_word + (start + count) * self.digits
        )

    def byte_offset(self, start: int) -> int:
        """Return where the value at a flat index is among the bytes of an upload."""
        return self.first_byte + start * self.digits * self.width // 8

    def pack(self, words: Words, out: memoryview) -> None:
        """Write uint64 ``words`` of shape (values * digits,) to the start of ``out``.

        Their carries may be propagated in place.
        """
        if self.scale is None:
            pack_digits(words, self.digits, out)
        else:
            pack(words, self.width, out)


class UploadFormat:
    """Where the tensors of a model are in an upload.

    They are in the order of the global model's file.

    Attributes
    ----------
    sections : list of UploadSection
        One for each tensor that has values.
    words, size_bytes : int
        Length of an upload.
    scales : int
        Number of scaled tensors.
    """

    def __init__(self, layout: Layout, encoding: FixedPointEncoding) -> None:
        floats = (
            (position, one)
            for position, one in enumerate(layout.tensors)
            if dtype_of(one).kind is DtypeKind.FLOAT
        )
        scaled, spent = set(), 0
        for size, position in sorted(
            (one.values * exact_digits(dtype_of(one)) * 4, position) for position, one in floats
        ):
            spent += size
            if spent > encoding.exact_bytes:
                scaled.add(position)
        self.sections: list[UploadSection] = []
        self.words = self.size_bytes = self.scales = 0
        for position, tensor in enumerate(layout.tensors):
            if tensor.values:
                digits = exact_digits(dtype_of(tensor), is_summed=layout.is_summed(tensor))
                section = UploadSection(
                    position, tensor, DIGIT_BITS, digits, None, self.words, self.size_bytes
                )
                if position in scaled:
                    section = section._replace(width=encoding.width, digits=1, scale=self.scales)
                self.sections.append(section)
                self.words, self.size_bytes = (
                    section.word_range(0, tensor.values).stop,
                    section.byte_offset(tensor.values),
                )
                self.scales += position in scaled


def step_exponent(exponent: int, width: int) -> int:
    """Return the base-2 logarithm of the step of a scaled tensor whose weighted deltas are below
    ``2**exponent``.
    """
    return exponent - (width - SCALED_HEADROOM_BITS)


class EncodedUpdate(SealedUpdate):
    """A valid update, which can leave the worker only with masks.

    Create it with `SecureCodec.encode`.

    Attributes
    ----------
    exponents : tuple of int
        For each scaled tensor, a multiple of 4 such that all weighted deltas are below
        ``2**exponent``, or `NO_CHANGE`.
    """

    def __init__(self, update: Update, upload: UploadFormat, exponents: Sequence[int]) -> None:
        self.exponents = tuple(exponents)
        self._update = update
        self._upload = upload

    @property
    def is_empty(self) -> bool:
        """Whether the update is bit-identical to the global model, and so changes nothing."""
        update = self._update
        chunks = (
            (section.tensor, *chunk)
            for section in self._upload.sections
            for chunk in section.chunks()
        )
        is_sum = any(update.base.layout.is_summed(tensor) for tensor in update.base.layout.tensors)
        return not is_sum and all(
            np.array_equal(update.weights.view(*chunk), update.base.view(*chunk))
            for chunk in chunks
        )

    def mask(self, exponents: Sequence[int], masks: Masks) -> memoryview:
        """Return the body of the upload. ``exponents`` are the largest ones among the members."""
        body = ScratchBuffer(self._upload.size_bytes)
        for section in self._upload.sections:
            dtype = dtype_of(section.tensor)
            weight = (
                1 if self._update.base.layout.is_summed(section.tensor) else self._update.samples
            )
            for start, count in section.chunks():
                new = self._update.weights.view(section.tensor, start, count)
                if section.is_integer_sum and kernels is not None:
                    words = kernels.summed_terms(new)
                elif section.scale is None:
                    words = _exact_words(dtype, new, weight, section.digits)
                else:
                    old = self._update.base.view(section.tensor, start, count)
                    words = _scaled_words(
                        dtype, old, new, weight, exponents[section.scale], section.width
                    )
                masks.apply(words, section.width)
                section.pack(
                    words,
                    body.next_piece(
                        section.byte_offset(start + count) - section.byte_offset(start)
                    ),
                )
        return body.finish()


def _exact_words(dtype: Dtype, raw: Raw, weight: int, digits: int) -> Words:
    """Return the weighted values in units of the dtype's lowest bit, as signed digits whose carries
    are not propagated.
    """
    if kernels is not None and dtype.kind is DtypeKind.FLOAT:
        return kernels.exact_terms(raw, dtype.mantissa_bits, weight, digits, _CONSTANT)
    rows, constant = np.arange(raw.size), np.zeros(raw.size, np.bool_)
    magnitude, shift = dtype.magnitudes(raw).astype(np.uint64), np.zeros(raw.size, np.uint64)
    if dtype.kind is DtypeKind.FLOAT:
        negative, constant = raw >= raw.dtype.type(dtype.sign), dtype.not_finite(raw)
        magnitude[constant] = 0
        shift = np.maximum(magnitude >> np.uint64(dtype.mantissa_bits), np.uint64(1)) - np.uint64(1)
        # Leaves the implicit bit of a normal number.
        magnitude -= shift << np.uint64(dtype.mantissa_bits)
    else:
        negative = raw.view(dtype.native) < 0
    columns, bits = (shift >> 5).astype(np.intp), shift & 31
    factor = np.where(negative, -weight, weight)
    words = np.zeros((raw.size, digits + 1), np.int64)
    for column, piece in enumerate(
        (magnitude << bits, magnitude >> (32 - bits), magnitude >> 32 >> (32 - bits))
    ):
        words[rows, columns + column] = (piece & DIGIT_MASK).astype(np.int64) * factor
    words[constant, digits - 1] = _CONSTANT
    return words[:, :digits].ravel().view(np.uint64)


def _scaled_words(
    dtype: Dtype, old: Raw, new: Raw, weight: int, exponent: int, width: int
) -> Words:
    """Return the weighted deltas in steps, rounded half to even."""
    if exponent == NO_CHANGE:
        return np.zeros(new.size, np.uint64)
    step = step_exponent(exponent, width)
    if kernels is not None and dtype.code == "F32" and abs(step) < 512:
        words = kernels.terms(old, new, math.ldexp(weight, -step), math.ldexp(1 / weight, exponent))
        if words is not None:
            return words
    steps: NDArray[np.float64] = np.rint(np.ldexp(dtype.subtract(new, old), -step) * weight)
    return steps.astype(np.int64).view(np.uint64)


class _LengthValidator:
    """A validator that checks only the length of an upload, because masked words look random."""

    def __init__(self, layout: Layout, expected: int, size_bytes: int) -> None:
        detail = (
            f"the upload has {size_bytes} bytes, but a masked update of the global model has "
            f"{expected}"
        )
        self._result = (
            CheckedLayout(layout, ())
            if size_bytes == expected
            else Rejected(Rejection.LENGTH, detail)
        )

    def feed(self, piece: memoryview | bytes) -> Rejected | None:  # noqa: ARG002 - the signature of `Validator`
        return self._result if isinstance(self._result, Rejected) else None

    def finish(self) -> CheckedLayout | Rejected:
        return self._result


class SecureCodec(Codec):
    """The codec of a job with secure aggregation.

    Parameters
    ----------
    encoding : FixedPointEncoding
        The job's encoding.
    """

    additive = True

    def __init__(self, encoding: FixedPointEncoding) -> None:
        self.name = f"fixed{encoding.width}"
        self._encoding = encoding

    def encode(self, update: Update) -> EncodedUpdate | Rejected:
        """Validate an update, which nobody else can do once it is masked, and seal it.

        A rejection never quotes a value of the update.
        """
        layout, encoding = update.base.layout, self._encoding
        upload, exponents, squares = UploadFormat(layout, encoding), [], 0.0
        for section in upload.sections:
            tensor = section.tensor
            if dtype_of(tensor).kind is not DtypeKind.FLOAT:
                continue
            largest, own_squares = self._measure(update, section)
            if not math.isfinite(largest):
                return Rejected(Rejection.NON_FINITE, f"tensor {tensor.name!r} has NaN or infinity")
            if is_trained(layout, tensor):
                squares += own_squares
                if encoding.max_norm is None and _has_diverged(update, section, largest):
                    detail = (
                        f"tensor {tensor.name!r} has a value far from the global model; has "
                        "training diverged?"
                    )
                    return Rejected(Rejection.OUT_OF_RANGE, detail)
            if section.scale is not None:
                bits = math.frexp(largest)[1] + (
                    0 if layout.is_summed(tensor) else (update.samples - 1).bit_length()
                )
                exponents.append(-(-bits // 4) * 4 if largest else NO_CHANGE)
        if encoding.max_norm is not None and math.sqrt(squares) > encoding.max_norm:
            return Rejected(
                Rejection.NORM, f"the L2 norm of its delta exceeds maxNorm ({encoding.max_norm:g})"
            )
        return EncodedUpdate(update, upload, exponents)

    def _measure(self, update: Update, section: UploadSection) -> tuple[float, float]:
        """Return the largest absolute delta of a float tensor, and the sum of the squares if the
        job limits the norm.
        """
        tensor, dtype = section.tensor, dtype_of(section.tensor)
        has_limit = self._encoding.max_norm is not None
        largest = squares = 0.0
        for start in range(0, tensor.values, CHUNK_VALUES):
            old, new = (
                model.view(tensor, start, min(CHUNK_VALUES, tensor.values - start))
                for model in (update.base, update.weights)
            )
            with np.errstate(invalid="ignore", over="ignore"):
                # Rounding to float32 keeps a delta on the same side of each power of two.
                peak = (
                    _peak(new.view("<f4") - old.view("<f4"))
                    if dtype.code == "F32" and not has_limit
                    else math.nan
                )
                if not math.isfinite(peak):
                    delta = dtype.subtract(new, old)
                    # Needs no finite delta: a running minimum may start at infinity, for example.
                    if section.scale is None:
                        delta = np.where(dtype.not_finite(new), delta, np.nan_to_num(delta))
                    peak, squares = _peak(delta), squares + float(np.square(delta).sum())
            largest = max(largest, peak if math.isfinite(peak) else math.inf)
        return largest, squares

    def size(self, layout: Layout) -> int:
        """Return the length in bytes of a masked update."""
        return UploadFormat(layout, self._encoding).size_bytes

    def validator(
        self, base: BaseVersion | None, size_bytes: int, max_norm: float | None
    ) -> _LengthValidator:
        """Return a validator of the length. The worker has checked the values."""
        del max_norm
        assert base is not None, "initial weights are not encoded"
        return _LengthValidator(base.layout, self.size(base.layout), size_bytes)


def _peak(values: NDArray[np.floating]) -> float:
    return float(np.maximum(values.max(), -values.min()))


def _has_diverged(update: Update, section: UploadSection, largest_delta: float) -> bool:
    """Apply the limit that `UpdateValidator` applies to updates that the coordinator can read."""
    if largest_delta < 2.0**MAX_GROWTH_BITS:
        return False
    tensor, dtype = section.tensor, dtype_of(section.tensor)
    old, new = (
        _peak(
            np.array(
                [_peak(dtype.doubles(model.view(tensor, *chunk))[0]) for chunk in section.chunks()]
            )
        )
        for model in (update.base, update.weights)
    )
    return math.isfinite(old) and math.frexp(new)[1] > max(math.frexp(old)[1], 0) + MAX_GROWTH_BITS
