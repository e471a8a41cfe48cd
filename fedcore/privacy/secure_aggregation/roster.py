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


def read_roster(path: Path) -> dict[int, str]:
    """Return the public keys by worker index, from a YAML mapping of indexes, such as ``0-3,7``, to
    keys.

    A slot of the organizer has the word ``organizer`` instead of a key, and an unused slot
    ``nobody``.

    Raises
    ------
    ValueError
        The file cannot be read or is invalid. The message names file and line.
    """
    entries = load_settings(
        path,
        dict[
            Annotated[str, AfterValidator(parse_indexes)],
            Annotated[str, AfterValidator(_checked_key)],
        ],
    )
    return {int(index): key for indexes, key in entries.items() for index in indexes}
