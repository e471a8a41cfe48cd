"""The file that states the format of a folder which users keep, such as a run directory.

docs/reference/stability.md lists the formats.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore._util.files.sync import write_atomically
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Container
    from pathlib import Path

FORMAT_FILE = "format.json"


class StoredFormatError(Exception):
    """Something that is stored has an unknown format, or is too damaged to be migrated."""


def read_format(folder: Path, known: Container[int], advice: str) -> int | None:
    """Return the number that a folder states, or None if it states none.

    Raises
    ------
    StoredFormatError
        The file is damaged, or its number is not ``known``. The message then ends in ``advice``.
    """
    path = folder / FORMAT_FILE
    try:
        fields = load_checked(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return None
    except ValueError:
        raise damaged_file(path) from None
    number: int = fields["format"]
    if number not in known:
        raise unknown_format(folder, number, fields["fedcore"], advice)
    return number


def write_format(folder: Path, number: int) -> None:
    """State a folder's format durably, together with the version of FedCore that has set it."""
    fields = {"format": number, "fedcore": build_version()}
    write_atomically(folder / FORMAT_FILE, dump_checked(fields))


def unknown_format(subject: object, number: object, writer: str, advice: str) -> StoredFormatError:
    """Return the refusal of something that the version ``writer`` of FedCore has stored."""
    return StoredFormatError(
        f"{subject} was written by FedCore {writer} in format {number}, which FedCore "
        f"{build_version()} cannot read. Nothing was changed. {advice}"
    )


def damaged_file(path: Path) -> StoredFormatError:
    """Return the refusal to go on with a damaged file."""
    return StoredFormatError(f"{path} is damaged. Nothing was changed. Restore it from a backup")


def replace_file(path: Path, content: bytes) -> None:
    """Give a file its migrated content atomically. It keeps its permissions."""
    write_atomically(path, content, mode=path.stat().st_mode & 0o777)
