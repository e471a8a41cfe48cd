"""Updates as differences to the base in 16 or 8 bits: a worker packs what it has changed, the coordinator unpacks the new weights.

The difference is rounded and not the weights, because most steps are much smaller than the weights, and would be lost. What rounding has
taken away is added to the next update (`Packer`), so that small changes are only late.

References
----------
Seide, Fu, Droppo, Li and Yu, 1-Bit Stochastic Gradient Descent and its Application to Data-Parallel Distributed Training of Speech DNNs,
Interspeech 2014: error feedback.
Karimireddy, Rebjock, Stich and Jaggi, Error Feedback Fixes SignSGD and other Gradient Compression Schemes, ICML 2019, arXiv:1901.09847.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.aggregation.dtypes import DTYPES, DtypeKind, dtype_of
from fedcore.aggregation.roles import Role

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore.aggregation.dtypes import Dtype, Raw
    from fedcore.aggregation.model_file import BaseVersion
    from fedcore.aggregation.safetensors_header import Layout
    from fedcore.wire.protocol import Compression

SCALED_VALUES = 1024
"""In ``int8``, so many values have a common scale, a float32 before them. Of more values, one large change would hide more small ones."""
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
    """Whether they are sent as a difference. Values that are not trained, or have few bits anyway, are sent as they are."""

    def size(self, kind: Compression) -> int:
        """Return the number of bytes that are sent."""
        if not self.packed:
            return self.count * self.dtype.size
        return 2 * self.count if kind == "bfloat16" else self.count + 4 * -(-self.count // SCALED_VALUES)


def _pieces(layout: Layout, kind: Compression) -> Iterator[_Piece]:
    for index, tensor in enumerate(layout.tensors):
        dtype = dtype_of(tensor)
        packed = dtype.kind is DtypeKind.FLOAT and layout.role(tensor.name) is Role.TRAINED and (kind == "int8" or dtype.size > 2)
        for start in range(0, tensor.values, _PIECE_VALUES):
            yield _Piece(index, start, min(_PIECE_VALUES, tensor.values - start), dtype, packed)


def packed_size(layout: Layout, kind: Compression) -> int:
    """Return the length in bytes of every packed update of a model."""
    return sum(piece.size(kind) for piece in _pieces(layout, kind))


def _round(change: NDArray[np.float64], kind: Compression) -> bytes:
    """Return a difference with fewer bits."""
    if kind == "bfloat16":
        bits = np.empty(change.size, np.uint16)
        _HALF.store(change, bits)
        return bits.tobytes()
    blocks = np.zeros((-(-change.size // SCALED_VALUES), SCALED_VALUES))
    blocks.reshape(-1)[: change.size] = change
    scales = (np.abs(blocks).max(axis=1) / 127).astype(np.float32)
    steps = np.divide(blocks, scales[:, None], out=np.zeros_like(blocks), where=scales[:, None] != 0)
    # What is not finite makes its scale so, and with it the unpacked weights, which the coordinator refuses.
    rounded = np.nan_to_num(np.rint(steps)).clip(-127, 127).astype(np.int8).reshape(-1)
    return bytes(scales.tobytes() + rounded[: change.size].tobytes())


def _move(base: Raw, sent: memoryview, piece: _Piece, kind: Compression) -> Raw:
    """Return the new values, as bits, from those of the base and what was sent."""
    if kind == "bfloat16":
        change = _HALF.doubles(np.frombuffer(sent, np.uint16))[0]
    else:
        scales = np.frombuffer(sent, np.float32, -(-piece.count // SCALED_VALUES))
        change = np.repeat(scales.astype(np.float64), SCALED_VALUES)[: piece.count] * np.frombuffer(sent, np.int8, offset=scales.nbytes)
    moved = np.empty_like(base)
    piece.dtype.store(piece.dtype.doubles(base)[0] + change, moved)
    return np.where(change == 0, base, moved)


class Packer:
    """The worker's side. It remembers what rounding has taken away from the last update that counted.

    Parameters
    ----------
    kind : str
        See `Compression`.
    """

    def __init__(self, kind: Compression) -> None:
        self.kind = kind
        self._lost: dict[tuple[int, int], NDArray[np.float32]] = {}
        self._pending = self._lost

    def pack(self, layout: Layout, base: memoryview, update: memoryview) -> memoryview:
        """Return the body of an upload. ``base`` and ``update`` are complete files with this layout."""
        body, self._pending = bytearray(), {}
        for piece in _pieces(layout, self.kind):
            offset = layout.header_bytes + layout.tensors[piece.index].offset + piece.start * piece.dtype.size
            old, new = (np.frombuffer(file, piece.dtype.unsigned, piece.count, offset) for file in (base, update))
            if not piece.packed:
                body += new.tobytes()
                continue
            with np.errstate(all="ignore"):  # the coordinator refuses what is not finite
                before, place = piece.dtype.doubles(old)[0], (piece.index, piece.start)
                wanted = piece.dtype.doubles(new)[0] - before + self._lost.get(place, 0.0)
                sent = _round(wanted, self.kind)
                moved = piece.dtype.doubles(_move(old, memoryview(sent), piece, self.kind))[0]
                self._pending[place] = (before + wanted - moved).astype(np.float32)
            body += sent
        return memoryview(body)

    def commit(self) -> None:
        """Add what the last update has lost to the next one. Call it when the update was accepted."""
        self._lost = self._pending


class Unpacker:
    """The coordinator's side: makes the complete file of an update from a body that arrives in pieces of any size.

    Parameters
    ----------
    base : BaseVersion
        The version that it is an update of.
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
            old: Any = np.empty(piece.count, piece.dtype.unsigned)
            self._base.read(piece.index, piece.start * piece.dtype.size, old.view(np.uint8).data)
            with np.errstate(all="ignore"):
                yield _move(old, memoryview(part), piece, self._kind).view(np.uint8).data
