"""Masks: streams of ring elements that are pseudorandom to anyone without the key.

A mask is the output of AES-256 in counter mode, starting at counter 0. It has the length of an
upload, and is read in the same way.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from fedcore.privacy.secure_aggregation.ring import CHUNK_WORDS, add_packed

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
        self._added_keys = list(added)
        self._subtracted_keys = list(subtracted)
        self._start_streams(offset=0)
        # The cipher requires room for one block more than it writes.
        self._memory = np.empty(len(_ZEROS) + _BLOCK_BYTES, np.uint8).data

    def seek(self, offset: int) -> None:
        """Continue with the words that begin at this byte of an upload.

        This is for removing masks. Two words that get the same mask reveal their difference.
        """
        if offset != self._offset:
            self._start_streams(offset)

    def _start_streams(self, offset: int) -> None:
        self._added = [_stream(key, offset) for key in self._added_keys]
        self._subtracted = [_stream(key, offset) for key in self._subtracted_keys]
        self._offset = offset

    def apply(self, words: Words, width: int) -> None:
        """Apply the next part of all masks to words of ``width`` bits, in place.

        ``words`` is a contiguous uint64 array of shape (n,).
        """
        for start in range(0, words.size, CHUNK_WORDS):
            piece = words[start : start + CHUNK_WORDS]
            # Encrypting zeros yields the key stream itself.
            zeros = _ZEROS[: piece.size * width // 8]
            for stream in self._added:
                stream.update_into(zeros, self._memory)
                add_packed(piece, self._memory, width)
            for stream in self._subtracted:
                stream.update_into(zeros, self._memory)
                add_packed(piece, self._memory, width, subtract=True)
            self._offset += zeros.nbytes


def _stream(key: bytes, offset: int) -> CipherContext:
    """Return the key stream from its byte ``offset`` on."""
    counter, skipped_bytes = divmod(offset, _BLOCK_BYTES)
    mode = modes.CTR(counter.to_bytes(_BLOCK_BYTES, "big"))
    stream = Cipher(algorithms.AES(key), mode).encryptor()
    stream.update(bytes(skipped_bytes))
    return stream
