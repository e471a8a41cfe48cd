"""The files of a job's code, as a reviewer sees them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from fedcore_studies.federation.site.steward import CodeFile

_MAX_SHOWN_BYTES = 500_000
"""For all files together. An archive can hold more text than a browser can show."""


class Listing(NamedTuple):
    """A file, and why it is not shown, if it is not."""

    file: CodeFile
    flag: str


def list_code(files: Iterable[CodeFile]) -> Iterator[Listing]:
    """Flag the files that a reviewer cannot judge from the page."""
    left = _MAX_SHOWN_BYTES
    for file in files:
        length = len(file.content or b"")
        if file.change == "changed":
            length += len(file.previous or b"")
        if not _is_text(file.content or b""):
            yield Listing(file, "Not plain text")
        elif length > left:
            yield Listing(file, "Too long to show")
        else:
            left -= length
            yield Listing(file, "")


def _is_text(content: bytes) -> bool:
    try:
        return "\0" not in content.decode()
    except UnicodeDecodeError:
        return False
