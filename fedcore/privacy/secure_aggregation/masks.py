"""Masks: streams of ring elements that are pseudorandom to anyone without the key.

A mask is the output of AES-256 in counter mode, starting at counter 0. It has the length of an
upload, and is read in the same way.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from fedcore.privacy.secure_aggregation.encoding import CHUNK_WORDS
from fedcore.privacy.secure_aggregation.ring import add_packed

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cryptography.hazmat.primitives.ciphers import CipherContext

    from fedcore.privacy.secure_aggregation.ring import Words


_BLOCK_BYTES = 16
_ZEROS = memoryview(bytes(8 * CHUNK_WORDS))


class Masks:
    """The masks that one party adds to or subtracts from the words of an upload, in order.

    Parameters
    ----------
    added, subtracted : iterable of bytes
        The keys of the masks.
    """

    def __init__(self, added: Iterable[bytes], subtracted: Iterable[bytes] = ()) -> None:
        self._streams = [(_stream(key), False) for key in added] + [
            (_stream(key), True) for key in subtracted
        ]
        self._memory = np.empty(len(_ZEROS) + _BLOCK_BYTES, np.uint8).data

    def apply(self, words: Words, width: int) -> None:
        """Add all masks to the next words of ``width`` bits, a contiguous uint64 array of shape
        (n,), in place.
        """
        for start in range(0, words.size, CHUNK_WORDS):
            piece = words[start : start + CHUNK_WORDS]
            zeros = _ZEROS[: piece.size * width // 8]
            for stream, subtract in self._streams:
                stream.update_into(zeros, self._memory)
                add_packed(piece, self._memory, width, subtract=subtract)


def _stream(key: bytes) -> CipherContext:
    return Cipher(algorithms.AES(key), modes.CTR(bytes(_BLOCK_BYTES))).encryptor()
