"""Quantized deltas in 8 bits.

A worker packs its delta from the global model, and the coordinator unpacks the new weights.

The delta is quantized rather than the weights, because most steps are much smaller than the weights
and would be lost. The residual is added to the next update (error feedback, see `Quantization`), so
small changes are delayed but not lost.

Downloads can be deltas too. In that case the new global model itself is quantized (`StepRounder`),
so that every worker has the same bytes whether it downloaded the model or its delta. Such a delta
is the new file with its trained tensors packed. It has the header and all other tensors in full,
because those of a strategy's request can change from round to round.

References
----------
Seide, Fu, Droppo, Li and Yu, 1-Bit Stochastic Gradient Descent and its Application to Data-Parallel
Distributed Training of Speech DNNs, Interspeech 2014: error feedback.
Karimireddy, Rebjock, Stich and Jaggi, Error Feedback Fixes SignSGD and other Gradient Compression
Schemes, ICML 2019, arXiv:1901.09847.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.files.scratch import Buffer, ScratchBuffer, allocate, note_read
from fedcore.aggregation.codecs.codec import Codec
from fedcore.aggregation.tensors.dtypes import ceil_div, dtype_of, view_values
from fedcore.aggregation.tensors.errors import InvalidHeaderError, InvalidResultError
from fedcore.aggregation.tensors.model_file import SafetensorsWriter, read_exactly
from fedcore.aggregation.tensors.safetensors_header import Layout, header_size
from fedcore.aggregation.tensors.update import is_trained

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, CheckedLayout, ReadAt, Write
    from fedcore.aggregation.tensors.update import Update

SCALED_VALUES = 1024
"""This many values share a float32 scale, stored before them. In larger blocks, one
outlier would erase more small deltas."""
_PIECE_VALUES = 64 * SCALED_VALUES
_FLOAT32_BYTES = 4
_MAX_INT8 = 127


@dataclass(frozen=True, slots=True)
class _Piece:
    """Consecutive values of a tensor."""

    index: int
    """Index of the tensor in its file."""
    start: int
    count: int
    dtype: Dtype
    packed: bool
    """Whether they are sent as a delta. Values that are not trained are sent unchanged."""

    def read(self, base: BaseVersion) -> Raw:
        """Return this piece's values in a stored model, as unsigned integer bits of shape (n,)."""
        buffer = np.empty(self.count, self.dtype.unsigned)
        return base.values(self.index, self.start * self.dtype.size, buffer)

    def view(self, layout: Layout, file: memoryview) -> Raw:
        """Return a view of this piece in a complete file: unsigned integer bits of shape (n,)."""
        return view_values(layout, file, layout.tensors[self.index], self.start, self.count)

    def find_in(self, target: Layout, source: Layout) -> _Piece:
        """Translate this piece of ``source`` to ``target``, whose tensor order may differ."""
        name = source.tensors[self.index].name
        return replace(self, index=target.indices[name])

    def size(self) -> int:
        """Return the number of bytes that are sent."""
        if not self.packed:
            return self.count * self.dtype.size
        return _scale_bytes(self.count) + self.count


def _scale_bytes(values: int) -> int:
    """Return the size of the scales of this many packed values."""
    return ceil_div(values, SCALED_VALUES) * _FLOAT32_BYTES


def _pieces(layout: Layout) -> Iterator[_Piece]:
    for index, tensor in enumerate(layout.tensors):
        dtype = dtype_of(tensor)
        packed = is_trained(layout, tensor)
        for start in range(0, tensor.values, _PIECE_VALUES):
            yield _Piece(index, start, min(_PIECE_VALUES, tensor.values - start), dtype, packed)


def packed_size(layout: Layout) -> int:
    """Return the length in bytes of every packed update of a model."""
    return sum(piece.size() for piece in _pieces(layout))


def saved_bytes(layout: Layout) -> int:
    """Return how much shorter a download is as a delta than as a complete file.

    It depends only on the trained tensors.
    """
    return layout.data_bytes - packed_size(layout)


def _quantize(delta: NDArray[np.float64]) -> bytes:
    """Return the bytes that are sent for a delta. The scales precede the values."""
    # 1. Cut the delta into blocks, and pad the last one with zeros.
    blocks = np.zeros((ceil_div(delta.size, SCALED_VALUES), SCALED_VALUES))
    blocks.reshape(-1)[: delta.size] = delta
    # 2. Scale each block so that its largest magnitude becomes 127. A block of zeros stays 0.
    scales = (np.abs(blocks).max(axis=1) / _MAX_INT8).astype(np.float32)
    divisors = scales[:, None]
    scaled = np.divide(blocks, divisors, out=np.zeros_like(blocks), where=divisors != 0)
    # 3. Round. A non-finite value is not lost here: it makes its scale non-finite, and with it the
    # unpacked weights, which the coordinator rejects.
    rounded = np.nan_to_num(np.rint(scaled)).clip(-_MAX_INT8, _MAX_INT8).astype(np.int8)
    return bytes(scales.tobytes() + rounded.reshape(-1)[: delta.size].tobytes())


def _dequantize(sent: memoryview, count: int) -> NDArray[np.float64]:
    """Return the delta of ``count`` values that the bytes from `_quantize` stand for."""
    scales = np.frombuffer(sent, np.float32, ceil_div(count, SCALED_VALUES))
    steps = np.frombuffer(sent, np.int8, offset=scales.nbytes)
    return np.repeat(scales.astype(np.float64), SCALED_VALUES)[:count] * steps


def _apply_delta(base: Raw, sent: memoryview, piece: _Piece) -> Raw:
    """Return the bits of the values ``base`` plus a quantized delta, rounded to their dtype."""
    delta = _dequantize(sent, piece.count)
    moved = np.empty_like(base)
    piece.dtype.store(piece.dtype.doubles(base)[0] + delta, moved)
    # A value that does not change keeps its bits, even if it is negative zero or NaN.
    return np.where(delta == 0, base, moved)


class Quantization(Codec):
    """The codec ``int8``, with error feedback.

    The residual that rounding leaves is client state, and is added to the next delta.
    """

    compression = "int8"

    def encode(self, update: Update) -> memoryview:
        """Return the quantized delta, and leave its residuals in ``update.state``.

        Each packed tensor has one residual: a float32 array of shape (values,).
        """
        layout = update.base.layout
        pieces = list(_pieces(layout))
        body = ScratchBuffer(sum(piece.size() for piece in pieces))
        packed_values = sum(piece.count for piece in pieces if piece.packed)
        residuals = ScratchBuffer(packed_values * _FLOAT32_BYTES)
        residual_sizes: dict[str, int] = {}
        for piece in pieces:
            if piece.packed:
                tensor = layout.tensors[piece.index]
                key = f"residual/{tensor.name}"
                residual_sizes[key] = tensor.values
                body.write(self._encode_piece(update, piece, key, residuals))
            else:
                body.write(piece.view(layout, update.weights.body).tobytes())

        # The new residuals of all tensors lie in one buffer, one after the other.
        all_residuals = np.frombuffer(residuals.finish(), np.float32)
        start = 0
        for key, size in residual_sizes.items():
            update.state[key] = all_residuals[start : start + size]
            start += size
        return body.finish()

    def _encode_piece(
        self, update: Update, piece: _Piece, key: str, residuals: ScratchBuffer
    ) -> bytes:
        """Quantize one piece, and append its new residual to ``residuals``.

        The previous residual of its tensor, if there is one, is ``update.state[key]``.
        """
        old = piece.view(update.base.layout, update.base.body)
        new = piece.view(update.base.layout, update.weights.body)
        residual = np.zeros(1, np.float32)  # without a previous residual, this 0 is broadcast
        if key in update.state:
            residual = update.state[key][piece.start : piece.start + piece.count]
        # If the residual is mapped from a scratch file, this limits how much of it stays in memory.
        note_read(residual, residual.nbytes)

        with np.errstate(all="ignore"):  # the coordinator rejects what is not finite
            intended_delta = piece.dtype.subtract(new, old) + residual
            sent = _quantize(intended_delta)
            # Decode as the coordinator will, so that the residual includes the final rounding.
            decoded = _apply_delta(old, memoryview(sent), piece)
            achieved_delta = piece.dtype.subtract(decoded, old)
            new_residual = np.frombuffer(
                residuals.next_piece(piece.count * _FLOAT32_BYTES), np.float32
            )
            new_residual[:] = intended_delta - achieved_delta
        return sent

    def size(self, layout: Layout) -> int:
        """Return the length in bytes of an encoded update."""
        return packed_size(layout)

    def decoder(self, base: BaseVersion) -> Unpacker:
        """Return a decoder for one update of this global model."""
        return Unpacker(base)

    def reader(self, base: BaseVersion, read_body: ReadAt) -> ReadAt:
        """Return a reader of the file that a packed update of this global model stands for."""
        return _UnpackedFile(base, read_body).read_at


class Unpacker:
    """Rebuilds an update's complete file from a body that arrives in chunks of any size.

    Parameters
    ----------
    base : BaseVersion
        The global model that the update was trained from.
    """

    def __init__(self, base: BaseVersion) -> None:
        self._base = base
        self._pending = bytearray()
        self._pieces = _pieces(base.layout)
        self._next_piece = next(self._pieces, None)
        self._has_yielded_header = False

    def feed(self, sent: memoryview) -> Iterator[memoryview]:
        """Yield the parts of the file that are complete with the next bytes."""
        # The upload has no header, so the first call yields that of the global model.
        if not self._has_yielded_header:
            self._has_yielded_header = True
            header = bytearray(self._base.layout.header_bytes)
            self._base.readinto_at(0, memoryview(header))
            yield memoryview(header)

        self._pending += sent
        while self._next_piece is not None:
            piece = self._next_piece
            size = piece.size()
            if len(self._pending) < size:
                return
            part = memoryview(bytes(self._pending[:size]))
            del self._pending[:size]
            self._next_piece = next(self._pieces, None)
            if piece.packed:
                old = piece.read(self._base)
                with np.errstate(all="ignore"):  # the validator rejects what is not finite
                    new = _apply_delta(old, part, piece)
                part = new.view(np.uint8).data
            yield part


class _UnpackedFile:
    """The file that `Unpacker` makes of a complete body. Only what is read is unpacked.

    Several threads may read it at once.
    """

    def __init__(self, base: BaseVersion, read_body: ReadAt) -> None:
        self._base = base
        self._read_body = read_body
        layout = base.layout
        self._file_offsets = [layout.header_bytes + tensor.offset for tensor in layout.tensors]
        """Where each tensor begins in the file."""
        self._tensors = [
            _Piece(index, 0, tensor.values, dtype_of(tensor), is_trained(layout, tensor))
            for index, tensor in enumerate(layout.tensors)
        ]
        self._body_offsets = [0, *accumulate(tensor.size() for tensor in self._tensors)]
        """Where each tensor begins in the body."""

    def read_at(self, offset: int, buffer: memoryview) -> int:
        """Read like a `ReadAt`, but not beyond the end of the header, a tensor or a piece."""
        layout = self._base.layout
        if offset >= layout.file_bytes or not buffer.nbytes:
            return 0
        # The upload has no header, so the file has that of the global model.
        if offset < layout.header_bytes:
            return self._base.readinto_at(offset, buffer[: layout.header_bytes - offset])

        index = bisect_right(self._file_offsets, offset) - 1
        tensor = self._tensors[index]
        first_byte = offset - self._file_offsets[index]
        buffer = buffer[: layout.tensors[index].nbytes - first_byte]
        if not tensor.packed:
            return self._read_body(self._body_offsets[index] + first_byte, buffer)

        # Unpack the values that have the wanted bytes, from the beginning of their block.
        value_bytes = tensor.dtype.size
        first_value = first_byte // value_bytes
        start = first_value - first_value % SCALED_VALUES
        stop = ceil_div(first_byte + buffer.nbytes, value_bytes)
        unpacked = self._unpack(tensor, start, stop).view(np.uint8).data
        wanted = unpacked[first_byte - start * value_bytes :][: buffer.nbytes]
        buffer[: wanted.nbytes] = wanted
        return wanted.nbytes

    def _unpack(self, tensor: _Piece, start: int, stop: int) -> Raw:
        """Return the bits of a packed tensor's values, of shape (n,).

        They begin at ``start``, the first of a block, and end at ``stop`` or with their piece.
        """
        # 1. Find the piece that was sent with these values. It has all its scales, then its steps.
        earlier_values = start % _PIECE_VALUES
        piece_start = start - earlier_values
        piece_count = min(_PIECE_VALUES, tensor.count - piece_start)
        earlier_pieces = replace(tensor, count=piece_start)
        scales_offset = self._body_offsets[tensor.index] + earlier_pieces.size()
        steps_offset = scales_offset + _scale_bytes(piece_count)

        # 2. Read the scales and the steps of these values, as if only they had been sent.
        part = replace(tensor, start=start, count=min(stop - start, piece_count - earlier_values))
        sent = memoryview(bytearray(part.size()))
        scales = sent[: _scale_bytes(part.count)]
        steps = sent[scales.nbytes :]
        read_exactly(self._read_body, scales_offset + _scale_bytes(earlier_values), scales)
        read_exactly(self._read_body, steps_offset + earlier_values, steps)

        # 3. Add the delta to the global model.
        with np.errstate(all="ignore"):  # the model may have an infinity or NaN as a constant
            return _apply_delta(part.read(self._base), sent, part)


class StepRounder:
    """Rounds a new global model as it is written, to the previous one plus a quantized delta.

    Parameters
    ----------
    base : BaseVersion
        The previous global model.
    layout : Layout
        The tensors of the new one. It has the same trained tensors as ``base``; the others may
        differ.
    write_version, write_step : callable
        Receive the quantized model, and the delta: the new header, followed by the tensors in the
        format of an upload.
    """

    def __init__(
        self,
        base: BaseVersion,
        layout: Layout,
        write_version: Write,
        write_step: Write,
    ) -> None:
        self._base = base
        self._version = SafetensorsWriter(layout, write_version)
        self._layout = self._version.layout
        self._write_step = write_step
        self._header_left = self._layout.header_bytes
        self._pending = bytearray()
        self._pieces = _pieces(layout)
        self._next_piece = next(self._pieces, None)
        write_step(memoryview(layout.encode()))

    def write(self, part: memoryview) -> None:
        """Consume the next bytes of the unquantized global model.

        Raises
        ------
        InvalidResultError
            A rounded value overflows its dtype.
        """
        # Skip the header, which the constructor has already written.
        self._pending += part[self._header_left :]
        self._header_left = max(self._header_left - part.nbytes, 0)
        while self._next_piece is not None:
            size = self._next_piece.count * self._next_piece.dtype.size
            if len(self._pending) < size:
                return
            values = memoryview(self._pending[:size])
            del self._pending[:size]
            self._write_piece(self._next_piece, values)
            self._next_piece = next(self._pieces, None)

    def _write_piece(self, piece: _Piece, values: memoryview) -> None:
        """Write one piece to the delta and to the quantized model, given its unquantized bytes."""
        new = np.frombuffer(values, piece.dtype.unsigned)
        if not piece.packed:
            self._write_step(values)
            self._version.append(new)
            return
        old = piece.find_in(self._base.layout, self._layout).read(self._base)
        with np.errstate(all="ignore"):  # checked below
            sent = memoryview(_quantize(piece.dtype.subtract(new, old)))
            rounded = _apply_delta(old, sent, piece)
        if not np.isfinite(piece.dtype.subtract(rounded, old)).all():
            name = self._layout.tensors[piece.index].name
            raise InvalidResultError(f"tensor {name!r} is too large for transport.compression")
        self._write_step(sent)
        self._version.append(rounded)

    def finish(self) -> CheckedLayout:
        """Return the result that validating the quantized model would give."""
        return self._version.finish()


def apply_step(
    base_layout: Layout,
    base: memoryview,
    step: memoryview,
    spare: Buffer | None = None,
) -> Buffer:
    """Return the file of the next global model, given the previous file and the delta ``step``.

    ``base`` is the previous file, and ``base_layout`` its layout. The result is written to
    ``spare`` if that has the right size.

    Raises
    ------
    InvalidHeaderError
        The delta's header is damaged, or does not fit the previous file.
    """
    header = bytes(step[: header_size(step)])
    layout = Layout.from_header(header)
    has_same_tensors = _trained_tensors(layout) == _trained_tensors(base_layout)
    if not has_same_tensors or step.nbytes != len(header) + packed_size(layout):
        raise InvalidHeaderError("the delta does not fit the previous global model")

    file = spare
    if file is None or len(file) != layout.file_bytes:
        file = allocate(layout.file_bytes)
    file[: len(header)] = header
    offset = len(header)
    for piece in _pieces(layout):
        sent = step[offset : offset + piece.size()]
        offset += sent.nbytes
        new = piece.view(layout, memoryview(file))
        if piece.packed:
            # The previous file may store its tensors in another order.
            old_piece = piece.find_in(target=base_layout, source=layout)
            old = old_piece.view(base_layout, base)
            with np.errstate(all="ignore"):
                new[:] = _apply_delta(old, sent, piece)
        else:
            new[:] = np.frombuffer(sent, new.dtype)
    return file


def _trained_tensors(layout: Layout) -> set[tuple[str, str, tuple[int, ...]]]:
    return {
        (tensor.name, tensor.dtype, tensor.shape)
        for tensor in layout.tensors
        if is_trained(layout, tensor)
    }
