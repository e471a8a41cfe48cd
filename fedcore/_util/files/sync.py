"""Make files, and their names in a directory, durable."""

from __future__ import annotations

import errno
import os
import shutil
from typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Error numbers of a full disk, an exhausted quota and a limit on the size of files."""
_WRITE_BACK_BYTES = 8 * 2**20


def sync_file(descriptor: int) -> None:
    """Wait until a file is on disk. On macOS, ``fsync`` alone leaves it in the drive's cache."""
    import fcntl  # Windows lacks it, and a script that runs alone there imports this module

    full_sync = getattr(fcntl, "F_FULLFSYNC", None)
    if full_sync is not None:
        try:
            fcntl.fcntl(descriptor, full_sync)
        except OSError as error:
            # Some file systems, such as network drives, support only fsync.
            if error.errno not in {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL}:
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Write out the data of a growing file, so that `sync_file` has little left to do."""
    sync = getattr(os, "fdatasync", os.fsync)  # macOS lacks fdatasync
    sync(descriptor)


def sync_directory(path: Path) -> None:
    """Flush a directory, so that a power failure cannot undo creating or renaming its files."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def write_atomically(
    path: Path,
    content: str | bytes | memoryview | Iterable[bytes | memoryview],
    mode: int = 0o644,
    *,
    durable: bool = True,
) -> None:
    """Replace a file atomically, so that readers see either the old or the new content.

    An iterable is written piece by piece. The new content survives a power failure, unless
    ``durable`` is false. That saves one wait for the disk, where the old content would do no harm.
    """
    if isinstance(content, str):
        content = content.encode()
    part = path.with_name(part_name(path.name))
    descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)
    try:
        write_and_close(descriptor, content)
    except OSError:
        part.unlink(missing_ok=True)  # it would keep a full disk full
        raise
    part.replace(path)
    if durable:
        sync_directory(path.parent)


def part_name(name: str) -> str:
    """Return the name that a file has while it is being written."""
    return f".{name}.part"


def write_and_close(
    descriptor: int, content: bytes | memoryview | Iterable[bytes | memoryview]
) -> None:
    """Write to an open file, wait until it is on disk, and close it, also after an error."""
    with os.fdopen(descriptor, "wb") as file:
        if isinstance(content, bytes | bytearray | memoryview):
            file.write(content)
        else:
            _write_pieces(file, content)
        file.flush()
        sync_file(file.fileno())


def _write_pieces(file: BinaryIO, pieces: Iterable[bytes | memoryview]) -> None:
    """Write pieces, and let the disk begin with the earlier ones while later ones are copied."""
    advised_bytes = 0
    written_bytes = 0
    for piece in pieces:
        written_bytes += file.write(piece)
        is_due = written_bytes - advised_bytes >= _WRITE_BACK_BYTES
        # On Linux, this advice starts the writing without waiting for it. It also frees the pages
        # that have been written, so that the next pieces need no fresh ones. macOS lacks the call.
        if is_due and hasattr(os, "posix_fadvise"):
            os.posix_fadvise(file.fileno(), 0, written_bytes, os.POSIX_FADV_DONTNEED)
            advised_bytes = written_bytes


def append_durably(path: Path, text: str) -> None:
    """Append text to a file in one write, and wait until it is on disk.

    The file and its folder are created if necessary.
    """
    is_new = not path.exists()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with path.open("ab") as file:
        file.write(text.encode())
        file.flush()
        sync_file(file.fileno())
    if is_new:
        sync_directory(path.parent)


def link_or_copy(source: Path, target: Path) -> None:
    """Replace ``target`` atomically by a hard link to ``source``, or else by a synced copy."""
    if target.exists() and source.samefile(target):
        return  # renaming a link to the same file would do nothing
    part = _new_part(target)
    try:
        os.link(source, part)
    except OSError:
        copy_atomically(source, target)
    else:
        part.replace(target)


def copy_atomically(source: Path, target: Path) -> None:
    """Replace ``target`` atomically by a synced copy of ``source``."""
    part = _new_part(target)
    try:
        shutil.copyfile(source, part)
        with part.open("rb") as file:
            sync_file(file.fileno())
    except OSError:
        part.unlink(missing_ok=True)  # it would keep a full disk full
        raise
    part.replace(target)


def _new_part(target: Path) -> Path:
    part = target.with_name(part_name(target.name))
    # A crash may have left a link, and writing to that would change its source.
    part.unlink(missing_ok=True)
    return part
