"""Quantized deltas in 16 or 8 bits: a worker packs its delta from the global model, and the
coordinator unpacks the new weights.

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

from dataclasses import dataclass, replace
from itertools import accumulate
from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.files.scratch import ScratchBuffer, note_read
from fedcore.aggregation.codecs.codec import Codec
from fedcore.aggregation.tensors.dtypes import DTYPES, dtype_of, view_values
from fedcore.aggregation.tensors.errors import InvalidHeaderError, InvalidResultError
from fedcore.aggregation.tensors.model_file import SafetensorsWriter
from fedcore.aggregation.tensors.safetensors_header import Layout, header_size
from fedcore.aggregation.tensors.update import is_trained

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.dtypes import Dtype, Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, CheckedLayout, Write
    from fedcore.aggregation.tensors.update import Update
    from fedcore.protocol.messages import Compression

SCALED_VALUES = 1024
"""In ``int8``, this many values share a float32 scale, stored before them. In larger blocks, one
outlier would erase more small deltas."""
_PIECE_VALUES = 64 * SCALED_VALUES
_HALF = DTYPES["BF16"]


@dataclass(frozen=True, slots=True)
class _Piece:
    """Consecutive values of a tensor."""

    index: int
    """Of the tensor."""
    start: int
    count: int
    dtype: Dtype
    packed: bool
    """Whether they are sent as a delta. Values that are not trained, or have few bits anyway, are
    sent unchanged."""

    def read(self, base: BaseVersion) -> Raw:
        """Return this piece's values in a stored model, as unsigned integer bits of shape (n,)."""
        return base.values(
            self.index, self.start * self.dtype.size, np.empty(self.count, self.dtype.unsigned)
        )

    def view(self, layout: Layout, file: memoryview) -> Raw:
        """Return a view of this piece's values in a complete file, as unsigned integer bits of
        shape (n,).
        """
        return view_values(layout, file, layout.tensors[self.index], self.start, self.count)

    def find_in(self, other: Layout, own: Layout) -> _Piece:
        """Return the same values in another file, which may store its tensors in a
        different order.
        """
        return replace(self, index=other.indices[own.tensors[self.index].name])

    def size(self, kind: Compression) -> int:
        """Return the number of bytes that are sent."""
        if not self.packed:
            return self.count * self.dtype.size
        return (
            2 * self.count
            if kind == "bfloat16"
            else self.count + 4 * -(-self.count // SCALED_VALUES)
        )


def _pieces(layout: Layout, kind: Compression) -> Iterator[_Piece]:
    for index, tensor in enumerate(layout.tensors):
        dtype = dtype_of(tensor)
        packed = is_trained(layout, tensor) and (kind == "int8" or dtype.size > 2)
        for start in range(0, tensor.values, _PIECE_VALUES):
            yield _Piece(index, start, min(_PIECE_VALUES, tensor.values - start), dtype, packed)


def packed_size(layout: Layout, kind: Compression) -> int:
    """Return the length in bytes of every packed update of a model."""
    return sum(piece.size(kind) for piece in _pieces(layout, kind))


def saved_bytes(layout: Layout, kind: Compression) -> int:
    """Return how much shorter a download is as a delta than as a complete file.

    It depends only on the trained tensors.
    """
    return layout.data_bytes - packed_size(layout, kind)


def _round(change: NDArray[np.float64], kind: Compression) -> bytes:
    """Quantize a delta."""
    if kind == "bfloat16":
        bits = np.empty(change.size, np.uint16)
        _HALF.store(change, bits)
        return bits.tobytes()
    blocks = np.zeros((-(-change.size // SCALED_VALUES), SCALED_VALUES))
    blocks.reshape(-1)[: change.size] = change
    scales = (np.abs(blocks).max(axis=1) / 127).astype(np.float32)
    steps = np.divide(
        blocks, scales[:, None], out=np.zeros_like(blocks), where=scales[:, None] != 0
    )
    # A non-finite value makes its scale non-finite, and with it the unpacked weights, which the
    # coordinator rejects.
    rounded = np.nan_to_num(np.rint(steps)).clip(-127, 127).astype(np.int8).reshape(-1)
    return bytes(scales.tobytes() + rounded[: change.size].tobytes())


def _move(base: Raw, sent: memoryview, piece: _Piece, kind: Compression) -> Raw:
    """Return the bits of the new values, given those of the global model and the
    transmitted delta.
    """
    if kind == "bfloat16":
        change = _HALF.doubles(np.frombuffer(sent, np.uint16))[0]
    else:
        scales = np.frombuffer(sent, np.float32, -(-piece.count // SCALED_VALUES))
        change = np.repeat(scales.astype(np.float64), SCALED_VALUES)[: piece.count] * np.frombuffer(
            sent, np.int8, offset=scales.nbytes
        )
    moved = np.empty_like(base)
    piece.dtype.store(piece.dtype.doubles(base)[0] + change, moved)
    return np.where(change == 0, base, moved)


class Quantization(Codec):
    """The codecs ``bfloat16`` and ``int8``, with error feedback: the rounding residual is client
    state, and is added to the next delta.

    Parameters
    ----------
    kind : str
        See `Compression`.
    """

    def __init__(self, kind: Compression) -> None:
        self.name = self._kind = kind

    def encode(self, update: Update) -> memoryview:
        """Return the quantized delta, and leave its residuals in ``update.state``: a float32 array
        of shape (values,) for each tensor.
        """
        layout, pieces = update.base.layout, list(_pieces(update.base.layout, self._kind))
        body = ScratchBuffer(sum(piece.size(self._kind) for piece in pieces))
        residuals = ScratchBuffer(sum(4 * piece.count for piece in pieces if piece.packed))
        sizes: dict[str, int] = {}
        for piece in pieces:
            old, new = piece.view(layout, update.base.body), piece.view(layout, update.weights.body)
            if not piece.packed:
                body.write(new.tobytes())
                continue
            key = f"residual/{layout.tensors[piece.index].name}"
            sizes[key] = piece.start + piece.count
            residual = (
                update.state[key][piece.start : sizes[key]]
                if key in update.state
                else np.zeros(1, np.float32)
            )
            note_read(residual, residual.nbytes)
            with np.errstate(all="ignore"):  # the coordinator rejects what is not finite
                wanted = piece.dtype.subtract(new, old) + residual
                sent = _round(wanted, self._kind)
                moved = piece.dtype.subtract(_move(old, memoryview(sent), piece, self._kind), old)
                np.frombuffer(residuals.next_piece(4 * piece.count), np.float32)[:] = wanted - moved
            body.write(sent)
        update.state.update(
            zip(
                sizes,
                np.split(
                    np.frombuffer(residuals.finish(), np.float32), list(accumulate(sizes.values()))
                ),
                strict=False,
            )
        )
        return body.finish()

    def size(self, layout: Layout) -> int:
        """Return the length in bytes of an encoded update."""
        return packed_size(layout, self._kind)

    def decoder(self, base: BaseVersion) -> Unpacker:
        """Return a decoder for one update of this global model."""
        return Unpacker(base, self._kind)


class Unpacker:
    """Rebuilds an update's complete file on the coordinator, from a body that arrives in chunks of
    any size.

    Parameters
    ----------
    base : BaseVersion
        The global model that the update was trained from.
    kind : str
        See `Compression`.
    """

    def __init__(self, base: BaseVersion, kind: Compression) -> None:
        self._base = base
        self._kind = kind
        self._rest = bytearray()
        self._pieces = _pieces(base.layout, kind)
        self._next = next(self._pieces, None)
        self._begun = False

    def feed(self, sent: memoryview) -> Iterator[memoryview]:
        """Yield the parts of the file that are complete with the next bytes."""
        if not self._begun:
            self._begun = True
            header = bytearray(self._base.layout.header_bytes)
            self._base.readinto_at(0, memoryview(header))
            yield memoryview(header)
        self._rest += sent
        while self._next is not None and len(self._rest) >= (size := self._next.size(self._kind)):
            piece, part = self._next, bytes(self._rest[:size])
            del self._rest[:size]
            self._next = next(self._pieces, None)
            if not piece.packed:
                yield memoryview(part)
                continue
            with np.errstate(all="ignore"):
                yield (
                    _move(piece.read(self._base), memoryview(part), piece, self._kind)
                    .view(np.uint8)
                    .data
                )


class StepRounder:
    """Quantizes a new global model as it is written, so that it equals the previous one plus a
    quantized delta.

    Parameters
    ----------
    base : BaseVersion
        The previous global model.
    layout : Layout
        The tensors of the new one. It has the same trained tensors as ``base``; the others may
        differ.
    kind : str
        See `Compression`.
    write_version, write_step : callable
        Receive the quantized model, and the delta: the new header, followed by the tensors in the
        format of an upload.
    """

    def __init__(
        self,
        base: BaseVersion,
        layout: Layout,
        kind: Compression,
        write_version: Write,
        write_step: Write,
    ) -> None:
        self._base = base
        self._kind = kind
        self._version = SafetensorsWriter(layout, write_version)
        self._layout = self._version.layout
        self._write_step = write_step
        self._header_left = self._layout.header_bytes
        self._rest = bytearray()
        self._pieces = _pieces(layout, kind)
        self._next = next(self._pieces, None)
        write_step(memoryview(layout.encode()))

    def write(self, part: memoryview) -> None:
        """Consume the next bytes of the unquantized global model.

        Raises
        ------
        InvalidResultError
            A rounded value overflows its dtype.
        """
        self._rest += part[self._header_left :]
        self._header_left = max(self._header_left - part.nbytes, 0)
        while (piece := self._next) is not None and len(self._rest) >= (
            size := piece.count * piece.dtype.size
        ):
            sent = memoryview(self._rest[:size])
            del self._rest[:size]
            new = np.frombuffer(sent, piece.dtype.unsigned)
            if piece.packed:
                with np.errstate(all="ignore"):
                    old = piece.find_in(self._base.layout, self._layout).read(self._base)
                    sent = memoryview(_round(piece.dtype.subtract(new, old), self._kind))
                    new = _move(old, sent, piece, self._kind)
                if not np.isfinite(piece.dtype.subtract(new, old)).all():
                    raise InvalidResultError(
                        f"tensor {self._layout.tensors[piece.index].name!r} is too large for "
                        "transport.download"
                    )
            self._write_step(sent)
            self._version.append(piece.index, new)
            self._next = next(self._pieces, None)

    def finish(self) -> CheckedLayout:
        """Return the result that validating the quantized model would give."""
        return self._version.finish()


def apply_step(
    before: Layout,
    base: memoryview,
    step: memoryview,
    kind: Compression,
    spare: bytearray | None = None,
) -> bytearray:
    """Return the next global model's file, given the previous file ``base`` with the layout
    ``before``, and the delta.

    It is written to ``spare`` if that has the right size.

    Raises
    ------
    InvalidHeaderError
        The delta's header is damaged, or does not fit the previous file.
    """
    header = bytes(step[: header_size(step)])
    layout, step = Layout.from_header(header), step[len(header) :]
    if _trained_tensors(layout) != _trained_tensors(before) or step.nbytes != packed_size(
        layout, kind
    ):
        raise InvalidHeaderError("the delta does not fit the previous global model")
    file = (
        spare
        if spare is not None and len(spare) == layout.file_bytes
        else bytearray(layout.file_bytes)
    )
    file[: len(header)] = header
    for piece in _pieces(layout, kind):
        sent, step, new = (
            step[: piece.size(kind)],
            step[piece.size(kind) :],
            piece.view(layout, memoryview(file)),
        )
        with np.errstate(all="ignore"):
            new[:] = (
                _move(piece.find_in(before, layout).view(before, base), sent, piece, kind)
                if piece.packed
                else np.frombuffer(sent, new.dtype)
            )
    return file


def _trained_tensors(layout: Layout) -> set[tuple[str, str, tuple[int, ...]]]:
    return {
        (tensor.name, tensor.dtype, tensor.shape)
        for tensor in layout.tensors
        if is_trained(layout, tensor)
    }
