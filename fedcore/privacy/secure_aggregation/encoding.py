"""Encode an update as integers that can be masked and added.

This works for any finite values, and has no parameters to tune.

Integer tensors, and as many of the smallest float tensors as a budget of bytes allows, are
**exact**: each weighted value is an element of a ring that is wide enough for any sum. Their mean
has the same bits as without secure aggregation.

The other tensors are **scaled**: each weighted delta is rounded to one word. The step depends on
the largest weighted delta that any member has in the tensor, so nothing is clipped. Members tell
each other its order of magnitude, the *exponent*, before they upload.

With ``transport.compression``, all trained tensors are scaled, and have shorter words. The
exponents stay the same, so the steps only get coarser. Members keep no rounding error.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore._util.files.scratch import ScratchBuffer
from fedcore.aggregation.codecs.codec import Codec, SealedUpdate
from fedcore.aggregation.tensors.dtypes import DtypeKind, ceil_div, dtype_of
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.aggregation.tensors.model_file import CheckedLayout
from fedcore.aggregation.tensors.update import CHUNK_VALUES, is_trained
from fedcore.aggregation.tensors.validation import MAX_GROWTH_BITS, Rejected
from fedcore.privacy.secure_aggregation.ring import (
    CHUNK_WORDS,
    DIGIT_BITS,
    DIGIT_MASK,
    pack,
    pack_digits,
)
from fedcore.protocol.cohort import NO_CHANGE
from fedcore.protocol.groups import MAX_GROUP_SIZE
from fedcore.protocol.reasons import Rejection

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion
    from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor
    from fedcore.aggregation.tensors.update import ModelBytes, Update
    from fedcore.privacy.secure_aggregation.masks import Masks
    from fedcore.privacy.secure_aggregation.ring import Words
    from fedcore.protocol.messages import FixedPointEncoding

COUNTER_BITS = 6
"""Number of high bits of an exact element that serve as a counter. It counts the members that kept
an infinity or NaN of the global model at this position.
"""
_NON_FINITE_DIGIT = 1 << (DIGIT_BITS - COUNTER_BITS)
"""The last digit of an element that stands for an infinity or NaN."""
_WEIGHT_BITS = 29
"""Bits of the largest number of samples."""
_GROUP_BITS = 5
"""Bits by which a sum over the 32 members of a group can exceed its terms."""
_SIGN_BITS = 1
_HEADROOM_BITS = _GROUP_BITS + _SIGN_BITS + COUNTER_BITS
"""Spare bits of an exact element."""
_EXPONENT_STEP = 4
"""Exponents are rounded up to a multiple of this, so that they tell other members less."""
_MAX_KERNEL_EXPONENT = 512
"""The kernel multiplies by the inverse of the step, which must stay far within float64."""
_FULL_WIDTH = 40
"""Bits per word of a scaled tensor that is not compressed."""
_CHECK_BITS = 1
"""Spare bits of a scaled word that reveal sums which valid updates cannot produce."""
_MIN_TERM_BITS = 10
"""Bits that compression leaves to each member. An exponent may be up to 5 too high, so with fewer,
even the largest delta could be just a few steps."""


def _headroom_bits(terms: int) -> int:
    """Return the bits of a scaled word that each term must leave free in a sum of this many."""
    carry_bits = (terms - 1).bit_length()
    return carry_bits + _SIGN_BITS + _CHECK_BITS


def scaled_word_bits(compressed_terms: int | None) -> tuple[int, int]:
    """Return the bits of a scaled word, and how many of them the magnitude of one term may use.

    A compressed word has 16 bits for sums of up to 16 terms, and 24 bits for larger ones.
    """
    if compressed_terms is None:
        return _FULL_WIDTH, _FULL_WIDTH - _headroom_bits(MAX_GROUP_SIZE)
    headroom = _headroom_bits(compressed_terms)
    width = 8 * ceil_div(_MIN_TERM_BITS + headroom, 8)
    return width, width - headroom


def lowest_bit(dtype: Dtype) -> int:
    """Return the base-2 logarithm of a dtype's smallest positive value.

    That value is the unit of its exact elements.
    """
    if dtype.kind is DtypeKind.FLOAT:
        return 1 - dtype.bias - dtype.mantissa_bits
    return 0


def exact_digits(dtype: Dtype, *, is_summed: bool = False) -> int:
    """Return the number of 32-bit words in an exact element: 10 for float32, 67 for float64, 4 for
    int64.

    A sum of int64 has no weights, and takes 3. With 2, its overflow would go unnoticed.
    """
    if dtype.kind is DtypeKind.FLOAT:
        value_bits = dtype.bias + 1 - lowest_bit(dtype)
    else:
        value_bits = 8 * dtype.size
    weight_bits = 0 if is_summed and dtype.code == "I64" else _WEIGHT_BITS
    return ceil_div(value_bits + weight_bits + _HEADROOM_BITS, DIGIT_BITS)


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
    term_bits: int
    """If it is scaled: a member's weighted delta is at most ``2**term_bits`` steps."""
    first_byte: int

    @property
    def is_exact(self) -> bool:
        """Whether the tensor is exact rather than scaled."""
        return self.scale is None

    @property
    def is_compressed(self) -> bool:
        """Whether the tensor is scaled, with short words."""
        return not self.is_exact and self.width < _FULL_WIDTH

    @property
    def is_integer_sum(self) -> bool:
        """Whether this is an unweighted sum of int64, such as a histogram."""
        if self.tensor.dtype != "I64":
            return False
        return self.digits == exact_digits(dtype_of(self.tensor), is_summed=True)

    @property
    def chunk_values(self) -> int:
        """Number of values in each chunk but the last."""
        return CHUNK_WORDS // self.digits

    def step_exponent(self, exponent: int) -> int:
        """Return the base-2 logarithm of the step for weighted deltas below ``2**exponent``."""
        return exponent - self.term_bits

    def chunks(self) -> Iterator[tuple[int, int]]:
        """Yield the first flat index and the number of values of consecutive chunks."""
        for start in range(0, self.tensor.values, self.chunk_values):
            yield start, min(self.chunk_values, self.tensor.values - start)

    def packed_bytes(self, count: int) -> int:
        """Return how many bytes this many values take in an upload."""
        return count * self.digits * self.width // 8

    def byte_offset(self, start: int) -> int:
        """Return where the value at a flat index is among the bytes of an upload."""
        return self.first_byte + self.packed_bytes(start)

    def pack(self, words: Words, out: memoryview) -> None:
        """Write uint64 ``words`` of shape (values * digits,) to the start of ``out``.

        Their carries may be propagated in place.
        """
        if self.is_exact:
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
    size_bytes : int
        Length of an upload.
    scales : int
        Number of scaled tensors.
    """

    def __init__(self, layout: Layout, encoding: FixedPointEncoding) -> None:
        """Decide for each tensor whether it is scaled or exact, and place it in the upload."""
        self.sections: list[UploadSection] = []
        self.size_bytes = 0
        self.scales = 0
        scaled_positions = _choose_scaled_tensors(layout, encoding)
        for position, tensor in enumerate(layout.tensors):
            if not tensor.values:
                continue
            if position in scaled_positions:
                compressed_terms = encoding.compressed_terms if is_trained(layout, tensor) else None
                width, term_bits = scaled_word_bits(compressed_terms)
                digits = 1
                exponent_index = self.scales  # each scaled tensor has one exponent
                self.scales += 1
            else:
                width = DIGIT_BITS
                term_bits = 0
                digits = exact_digits(dtype_of(tensor), is_summed=layout.is_summed(tensor))
                exponent_index = None
            section = UploadSection(
                position,
                tensor,
                width,
                digits,
                scale=exponent_index,
                term_bits=term_bits,
                first_byte=self.size_bytes,
            )
            self.sections.append(section)
            self.size_bytes += section.packed_bytes(tensor.values)

    def chunks(self) -> Iterator[tuple[UploadSection, int, int]]:
        """Yield the section, the first flat index and the number of values of all chunks."""
        for section in self.sections:
            for start, count in section.chunks():
                yield section, start, count


def _choose_scaled_tensors(layout: Layout, encoding: FixedPointEncoding) -> set[int]:
    """Return the positions of the float tensors that are not exact.

    Those are the compressed ones, and those that the budget for exact tensors cannot cover. The
    budget is spent on the smallest tensors first.
    """
    scaled_positions = set()
    costs = []
    for position, tensor in enumerate(layout.tensors):
        dtype = dtype_of(tensor)
        if encoding.compressed_terms and is_trained(layout, tensor):
            scaled_positions.add(position)
        elif dtype.kind is DtypeKind.FLOAT:
            size_bytes = tensor.values * exact_digits(dtype) * DIGIT_BITS // 8
            costs.append((size_bytes, position))
    spent_bytes = 0
    for size_bytes, position in sorted(costs):
        spent_bytes += size_bytes
        if spent_bytes > encoding.exact_bytes:
            scaled_positions.add(position)
    return scaled_positions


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
        base = self._update.base
        # A summed tensor is a result, even if all its values equal those that it started with.
        if any(base.layout.is_summed(tensor) for tensor in base.layout.tensors):
            return False
        for section, start, count in self._upload.chunks():
            new = self._update.weights.view(section.tensor, start, count)
            old = base.view(section.tensor, start, count)
            if not np.array_equal(new, old):
                return False
        return True

    def mask(self, exponents: Sequence[int], masks: Masks) -> memoryview:
        """Return the body of the upload. ``exponents`` are the largest ones among the members."""
        body = ScratchBuffer(self._upload.size_bytes)
        for section, start, count in self._upload.chunks():
            words = self._encode_chunk(section, start, count, exponents)
            masks.apply(words, section.width)
            section.pack(words, body.next_piece(section.packed_bytes(count)))
        return body.finish()

    def _encode_chunk(
        self, section: UploadSection, start: int, count: int, exponents: Sequence[int]
    ) -> Words:
        """Return the words of some values of a tensor, without masks."""
        update = self._update
        new = update.weights.view(section.tensor, start, count)
        if section.is_integer_sum and kernels is not None:
            return kernels.summed_terms(new)
        dtype = dtype_of(section.tensor)
        weight = 1 if update.base.layout.is_summed(section.tensor) else update.samples
        if section.scale is None:  # the tensor is exact
            return _exact_words(dtype, new, weight, section.digits)
        old = update.base.view(section.tensor, start, count)
        return _scaled_words(section, old, new, weight, exponents[section.scale])


def _exact_words(dtype: Dtype, raw: Raw, weight: int, digits: int) -> Words:
    """Return the weighted values in units of the dtype's lowest bit, of shape (n * digits,).

    The digits are signed, and their carries are not propagated.
    """
    if kernels is not None and dtype.kind is DtypeKind.FLOAT:
        return kernels.exact_terms(raw, dtype.mantissa_bits, weight, digits, _NON_FINITE_DIGIT)

    # 1. Write each value as a sign and ``magnitude << shift``.
    magnitude = dtype.magnitudes(raw).astype(np.uint64)
    if dtype.kind is DtypeKind.FLOAT:
        is_negative = raw >= raw.dtype.type(dtype.sign)
        is_non_finite = dtype.not_finite(raw)
        magnitude[is_non_finite] = 0
        # The shift is the stored exponent minus 1, or 0 for a subnormal number. Subtracting it from
        # the exponent field leaves the implicit bit of a normal number.
        mantissa_bits = np.uint64(dtype.mantissa_bits)
        shift = np.maximum(magnitude >> mantissa_bits, np.uint64(1)) - np.uint64(1)
        magnitude -= shift << mantissa_bits
    else:
        is_negative = raw.view(dtype.native) < 0
        is_non_finite = np.zeros(raw.size, np.bool_)
        shift = np.zeros(raw.size, np.uint64)

    # 2. A shifted magnitude spans up to three digits. Weight each of them. The third piece may
    # lie beyond the element, and is then 0. `words` has a spare last column to receive it.
    first_digit = (shift // DIGIT_BITS).astype(np.intp)
    bit_shift = shift & (DIGIT_BITS - 1)
    # The low `DIGIT_BITS` bits of piece k are digit k of ``magnitude << bit_shift``. That may
    # exceed 64 bits, so each piece is shifted out of `magnitude` directly.
    pieces = (
        magnitude << bit_shift,
        magnitude >> (DIGIT_BITS - bit_shift),
        magnitude >> DIGIT_BITS >> (DIGIT_BITS - bit_shift),
    )
    factor = np.where(is_negative, -weight, weight)
    rows = np.arange(raw.size)
    words = np.zeros((raw.size, digits + 1), np.int64)
    for offset, piece in enumerate(pieces):
        words[rows, first_digit + offset] = (piece & DIGIT_MASK).astype(np.int64) * factor

    # 3. An infinity or NaN only adds 1 to the counter in the last digit.
    words[is_non_finite, digits - 1] = _NON_FINITE_DIGIT
    return words[:, :digits].ravel().view(np.uint64)


def _scaled_words(section: UploadSection, old: Raw, new: Raw, weight: int, exponent: int) -> Words:
    """Return the weighted deltas in steps, rounded half to even."""
    if exponent == NO_CHANGE:
        return np.zeros(new.size, np.uint64)
    dtype = dtype_of(section.tensor)
    step = section.step_exponent(exponent)
    if kernels is not None and dtype.code == "F32" and abs(step) < _MAX_KERNEL_EXPONENT:
        factor = math.ldexp(weight, -step)
        largest_delta = math.ldexp(1 / weight, exponent)
        words = kernels.terms(old, new, factor, largest_delta)
        if words is not None:
            return words
    steps: NDArray[np.float64] = np.rint(np.ldexp(dtype.subtract(new, old), -step) * weight)
    return steps.astype(np.int64).view(np.uint64)


class _LengthValidator:
    """A validator that checks only the length of an upload, because masked words look random."""

    def __init__(self, layout: Layout, expected: int, size_bytes: int) -> None:
        self._layout = layout
        self._rejected: Rejected | None = None
        if size_bytes != expected:
            detail = (
                f"the upload has {size_bytes} bytes, but a masked update of the global model has "
                f"{expected}"
            )
            self._rejected = Rejected(Rejection.LENGTH, detail)

    def feed(self, piece: memoryview | bytes) -> Rejected | None:  # noqa: ARG002 - the signature of `Validator`
        return self._rejected

    def finish(self) -> CheckedLayout | Rejected:
        return self._rejected or CheckedLayout(self._layout)


class SecureCodec(Codec):
    """The codec of a job with secure aggregation.

    Parameters
    ----------
    encoding : FixedPointEncoding
        The job's encoding.
    """

    additive = True

    def __init__(self, encoding: FixedPointEncoding) -> None:
        self._encoding = encoding

    def encode(self, update: Update) -> EncodedUpdate | Rejected:
        """Validate an update, which nobody else can do once it is masked, and seal it.

        A rejection never quotes a value of the update.
        """
        layout = update.base.layout
        max_norm = self._encoding.max_norm
        upload = UploadFormat(layout, self._encoding)
        exponents = []
        squares = 0.0
        for section in upload.sections:
            tensor = section.tensor
            if dtype_of(tensor).kind is not DtypeKind.FLOAT:
                continue  # it is exact, and has no infinity or NaN
            largest_delta, tensor_squares = self._measure(update, section)
            if not math.isfinite(largest_delta):
                return Rejected(Rejection.NON_FINITE, f"tensor {tensor.name!r} has NaN or infinity")
            if is_trained(layout, tensor):
                squares += tensor_squares
                # A job that limits the norm needs no other guard against divergence.
                if max_norm is None and _has_diverged(update, section, largest_delta):
                    detail = (
                        f"tensor {tensor.name!r} has a value far from the global model; has "
                        "training diverged?"
                    )
                    return Rejected(Rejection.OUT_OF_RANGE, detail)
            if not section.is_exact:
                weight = 1 if layout.is_summed(tensor) else update.samples
                exponents.append(_choose_exponent(largest_delta, weight))

        if max_norm is not None and math.sqrt(squares) > max_norm:
            return Rejected(
                Rejection.NORM, f"the L2 norm of its delta exceeds maxNorm ({max_norm:g})"
            )
        return EncodedUpdate(update, upload, exponents)

    def _measure(self, update: Update, section: UploadSection) -> tuple[float, float]:
        """Return the largest absolute delta of a float tensor, and the sum of the squared deltas.

        The largest delta is infinite if the tensor has a new infinity or NaN. The sum is complete
        only if the job limits the norm.
        """
        tensor = section.tensor
        dtype = dtype_of(tensor)
        can_use_float32 = dtype.code == "F32" and self._encoding.max_norm is None
        largest = 0.0
        squares = 0.0
        for start in range(0, tensor.values, CHUNK_VALUES):
            count = min(CHUNK_VALUES, tensor.values - start)
            old = update.base.view(tensor, start, count)
            new = update.weights.view(tensor, start, count)
            with np.errstate(invalid="ignore", over="ignore"):
                # Try float32 first, which is faster. Its rounding keeps a delta on the same side of
                # each power of two, so the result still bounds the exponent.
                if can_use_float32:
                    peak = _peak(new.view("<f4") - old.view("<f4"))
                    if math.isfinite(peak):
                        largest = max(largest, peak)
                        continue
                delta = dtype.subtract(new, old)
                # An exact tensor sends values, not deltas, so only its new values must be finite. A
                # running minimum may start at infinity, for example.
                if section.is_exact:
                    finite_delta = np.nan_to_num(delta)
                    delta = np.where(dtype.not_finite(new), delta, finite_delta)
                peak = _peak(delta)
                squares += float(np.square(delta).sum())
            # `max` would ignore a NaN.
            largest = max(largest, peak) if math.isfinite(peak) else math.inf
        return largest, squares

    def size(self, layout: Layout) -> int:
        """Return the length in bytes of a masked update."""
        return UploadFormat(layout, self._encoding).size_bytes

    def validator(
        self,
        base: BaseVersion | None,
        size_bytes: int,
        max_norm: float | None,
        *,
        limits_sums: bool = False,
    ) -> _LengthValidator:
        """Return a validator of the length. The worker has checked the values."""
        del max_norm, limits_sums
        assert base is not None, "initial weights are not encoded"
        return _LengthValidator(base.layout, self.size(base.layout), size_bytes)


def _choose_exponent(largest_delta: float, weight: int) -> int:
    """Return an exponent such that ``weight * largest_delta`` is below ``2**exponent``."""
    if not largest_delta:
        return NO_CHANGE
    _, delta_bits = math.frexp(largest_delta)
    weight_bits = (weight - 1).bit_length()
    return ceil_div(delta_bits + weight_bits, _EXPONENT_STEP) * _EXPONENT_STEP


def _peak(values: NDArray[np.floating]) -> float:
    """Return the largest magnitude, or NaN if there is one, without allocating an array."""
    return float(np.maximum(values.max(), -values.min()))


def _has_diverged(update: Update, section: UploadSection, largest_delta: float) -> bool:
    """Apply the limit that `UpdateValidator` applies to updates that the coordinator can read."""
    if largest_delta < 2.0**MAX_GROWTH_BITS:
        return False
    old_peak = _tensor_peak(update.base, section)
    if not math.isfinite(old_peak):
        return False
    _, old_exponent = math.frexp(old_peak)
    _, new_exponent = math.frexp(_tensor_peak(update.weights, section))
    return new_exponent > max(old_exponent, 0) + MAX_GROWTH_BITS


def _tensor_peak(model: ModelBytes, section: UploadSection) -> float:
    """Return the largest magnitude in one tensor of a model."""
    dtype = dtype_of(section.tensor)
    peaks = [
        _peak(dtype.doubles(model.view(section.tensor, start, count))[0])
        for start, count in section.chunks()
    ]
    return _peak(np.array(peaks))
