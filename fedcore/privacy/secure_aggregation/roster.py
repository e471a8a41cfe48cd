"""Read a roster: the public key of each worker's organization."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import AfterValidator

from fedcore.protocol.auth.keys import read_public
from fedcore.protocol.cohort import NOBODY, ORGANIZER
from fedcore.spec import parse_indexes
from fedcore.spec.loading import load_settings

if TYPE_CHECKING:
    from pathlib import Path


def _checked_key(text: str) -> str:
    if text not in {ORGANIZER, NOBODY}:
        read_public(text)
    return text


_Indexes = Annotated[str, AfterValidator(parse_indexes)]
_Key = Annotated[str, AfterValidator(_checked_key)]


def read_roster(path: Path) -> dict[int, str]:
    """Return the public keys by worker index.

    The file is a YAML mapping of indexes, such as ``0-3,7``, to keys. A slot of the organizer has
    the word ``organizer`` instead of a key, and an unused slot ``nobody``.

    Raises
    ------
    ValueError
        The file cannot be read or is invalid. The message names file and line.
    """
    roster = {}
    for indexes, key in load_settings(path, dict[_Indexes, _Key]).items():
        for index in indexes:
            roster[int(index)] = key
    return roster
