"""The checksum of an upload: the sum of its 64-bit words modulo 2**64.

The words are little-endian, and the last one is padded with zeros.

It detects damage that TCP's 16-bit checksum misses, and bugs at either end; TLS protects against
attackers. A CRC-32 costs as much as receiving the bytes (25 ms per 100 MB at each end), this sum a
tenth of it, because its additions do not depend on one another. It detects every change of a single
word, and other changes with a probability of 1 - 2**-64; it does not detect reordered words.
"""

from __future__ import annotations

import numpy as np

from fedcore._util.files.scratch import in_pieces

_WORD_BYTES = 8
_MODULUS = 2**64


def sum64(body: memoryview) -> str:
    """Return the checksum of a whole body."""
    total = Sum64()
    for piece in in_pieces(body):
        total.update(piece)
    return total.hexdigest()


class Sum64:
    """Computes the checksum incrementally.

    Every chunk except the last must consist of whole 64-bit words.
    """

    def __init__(self) -> None:
        self._total = 0
        self._ended = False

    def update(self, piece: memoryview) -> None:
        """Add the next bytes."""
        if self._ended and len(piece):
            raise ValueError("only the last piece may end within a word")
        aligned_bytes = len(piece) - len(piece) % _WORD_BYTES
        self._total += int(np.frombuffer(piece[:aligned_bytes], "<u8").sum(dtype=np.uint64))
        if aligned_bytes < len(piece):
            self._total += int.from_bytes(piece[aligned_bytes:], "little")
            self._ended = True

    def hexdigest(self) -> str:
        """Return the sum so far, as 16 hex digits."""
        return f"{self._total % _MODULUS:016x}"
