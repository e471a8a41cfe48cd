"""Checksums of files, and inside JSON objects.

They reveal accidental damage, but not a deliberate change.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import xxhash

from fedcore._util.files.scratch import in_pieces

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

CHECKSUM = "checksum"


def checksum_file(path: Path) -> str:
    """Return the XXH3 of a file, 128 bits in hex."""
    digest = xxhash.xxh3_128()
    with path.open("rb") as file:
        while piece := file.read(2**18):
            digest.update(piece)
    return digest.hexdigest()


def checksum_buffer(buffer: memoryview) -> str:
    """Return the XXH3 of bytes that may be mapped from a file, 128 bits in hex."""
    digest = xxhash.xxh3_128()
    for piece in in_pieces(buffer):
        digest.update(piece)
    return digest.hexdigest()


def dump_checked(fields: Mapping[str, Any]) -> bytes:
    """Return a JSON object on one line, with the XXH3 of its other members as the last one."""
    # The checksum must cover the fields as they will be read: with strings as keys, for example.
    plain = json.loads(json.dumps(fields, allow_nan=False))
    return json.dumps({**plain, CHECKSUM: _digest(plain)}, separators=(",", ":")).encode()


def load_checked(content: bytes) -> dict[str, Any]:
    """Return a JSON object that `dump_checked` wrote, without its checksum.

    Raises
    ------
    ValueError
        It is not a JSON object, or does not match its checksum.
    """
    fields = json.loads(content)
    if not isinstance(fields, dict):
        raise ValueError("it is not a JSON object")  # noqa: TRY004 - the content is wrong, not a type
    checksum = fields.pop(CHECKSUM, None)
    if checksum != _digest(fields):
        raise ValueError("it does not match its checksum")
    return fields


def _digest(fields: Mapping[str, Any]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(fields, sort_keys=True).encode())
