"""Files in a folder that untrusted code can write to.

Such code can replace any file or subfolder with a link at any moment, to make a more privileged
process read, write or delete elsewhere. Checking a path before using it is therefore not enough.
Each operation here opens one name after the other, relative to the descriptor of its folder and
with ``O_NOFOLLOW`` (see openat(2)).
"""

from __future__ import annotations

import errno
import os
import stat
import uuid
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal, overload

from fedcore._util.files.sync import part_name, sync_file, write_and_close

if TYPE_CHECKING:
    import io
    from collections.abc import Iterable, Iterator

_MAX_READ_BYTES = 2**28
_NOT_PLAIN = "a link or a special file is in the way; remove it"


@dataclass(frozen=True, slots=True)
class GuardedPath:
    """A path below a trusted folder, in which no link is followed.

    Its methods raise OSError if they meet one.

    It is deliberately not `os.PathLike`, so that it cannot be passed to a function that would
    follow links. Files and folders are created for their owner only.
    """

    root: Path
    """The trusted folder, which may itself be reached through links."""
    names: tuple[str, ...] = ()

    @classmethod
    def locate(cls, path: Path, root: Path) -> GuardedPath:
        """Return a path that is guarded below ``root``.

        If it lies elsewhere, only its last name is guarded.
        """
        path = path.absolute()
        root = root.absolute()
        if path.is_relative_to(root) and ".." not in path.relative_to(root).parts:
            return cls(root, path.relative_to(root).parts)
        return cls(path.parent, (path.name,))

    def __truediv__(self, name: str) -> GuardedPath:
        if name in {"", ".", ".."} or "/" in name or "\0" in name:
            raise FileNotFoundError(errno.ENOENT, "not the name of a file", f"{self}/{name}")
        return GuardedPath(self.root, (*self.names, name))

    def __str__(self) -> str:
        return str(self.root.joinpath(*self.names))

    @property
    def name(self) -> str:
        """The last name."""
        return self.names[-1]

    @property
    def parent(self) -> GuardedPath:
        """The folder that contains it."""
        return GuardedPath(self.root, self.names[:-1])

    # -- reading -----------------------------------------------------------------------------------

    def exists(self) -> bool:
        """Return whether it is a regular file or a folder that can be reached without a link."""
        try:
            with _open_folder(self.parent) as folder:
                mode = os.stat(self.name, dir_fd=folder, follow_symlinks=False).st_mode
        except OSError:
            return False
        return stat.S_ISREG(mode) or stat.S_ISDIR(mode)

    def list_names(self) -> list[str]:
        """Return the names of everything in this folder, including links, sorted."""
        return [name for name, _ in self._list()]

    def read_link(self) -> Path:
        """Return the target of a link, without following it."""
        with _naming_errors(self), _open_folder(self.parent) as folder:
            return Path(os.readlink(self.name, dir_fd=folder))

    def list_files(self) -> dict[str, int]:
        """Return the size in bytes of each regular file in this folder, sorted by name."""
        return {
            name: status.st_size for name, status in self._list() if stat.S_ISREG(status.st_mode)
        }

    def list_folders(self) -> list[GuardedPath]:
        """Return the subfolders of this folder, sorted by name."""
        return [self / name for name, status in self._list() if stat.S_ISDIR(status.st_mode)]

    def read_bytes(self, max_bytes: int = _MAX_READ_BYTES) -> bytes:
        """Return the content of a regular file.

        Raise OSError if it is longer than ``max_bytes``.
        """
        with self.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            if size > max_bytes:
                raise OSError(errno.EINVAL, "the file is too large", str(self))
            return file.read(size)

    @overload
    def open(self, mode: Literal["rb"]) -> io.BufferedReader: ...

    @overload
    def open(self, mode: Literal["ab"]) -> io.BufferedWriter: ...

    def open(self, mode: Literal["rb", "ab"]) -> io.BufferedReader | io.BufferedWriter:
        """Open a regular file for reading or appending."""
        if mode == "rb":
            return os.fdopen(self.open_descriptor(os.O_RDONLY), "rb")
        return os.fdopen(self.open_descriptor(os.O_WRONLY | os.O_APPEND | os.O_CREAT), "ab")

    def open_descriptor(self, flags: int) -> int:
        """Open a regular file with the flags of `os.open`."""
        with _naming_errors(self), _open_folder(self.parent) as folder:
            # Without O_NONBLOCK, opening a named pipe would wait for its other end.
            descriptor = os.open(
                self.name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=folder
            )
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.close(descriptor)
            raise OSError(errno.EINVAL, _NOT_PLAIN, str(self))
        os.set_blocking(descriptor, True)
        return descriptor

    # -- changing ----------------------------------------------------------------------------------

    def mkdir(self) -> None:
        """Create this folder and those between it and the root, unless they exist."""
        with _naming_errors(self), _open_folder(self, create=True):
            pass

    def write(self, content: bytes | Iterable[bytes]) -> None:
        """Replace a file atomically and durably. A link in its place is replaced too."""
        # These are the steps of `write_atomically`, which opens and renames by path, and so would
        # follow links. O_EXCL also refuses a hard link that was planted under the part's name.
        part = self.parent / part_name(self.name)
        part.unlink(missing_ok=True)
        try:
            with _naming_errors(self):
                descriptor = part.open_descriptor(os.O_WRONLY | os.O_CREAT | os.O_EXCL)
                write_and_close(descriptor, content)
            part.rename(self)
        finally:
            part.unlink(missing_ok=True)  # after an error, it would keep a full disk full

    def rename(self, target: GuardedPath) -> None:
        """Move a file or folder durably, replacing a file at ``target``."""
        with (
            _naming_errors(self),
            _open_folder(self.parent) as source_folder,
            _open_folder(target.parent) as target_folder,
        ):
            os.replace(self.name, target.name, src_dir_fd=source_folder, dst_dir_fd=target_folder)
            sync_file(target_folder)

    def unlink(self, *, missing_ok: bool = False) -> None:
        """Delete a file, or a link in its place."""
        try:
            with _naming_errors(self), _open_folder(self.parent) as folder:
                os.unlink(self.name, dir_fd=folder)
        except FileNotFoundError:
            if not missing_ok:
                raise

    def discard(self) -> None:
        """Delete a file, a link, or a folder with its content, as far as possible.

        Errors are ignored.
        """
        with suppress(OSError), _open_folder(self.parent) as folder:
            status = os.stat(self.name, dir_fd=folder, follow_symlinks=False)
            if stat.S_ISDIR(status.st_mode):
                _unlock(self.name, folder)
                _empty_folder(self)
                os.rmdir(self.name, dir_fd=folder)
            else:
                os.unlink(self.name, dir_fd=folder)

    def _list(self) -> list[tuple[str, os.stat_result]]:
        entries = []
        with _naming_errors(self), _open_folder(self) as folder:
            for name in sorted(os.listdir(folder)):  # noqa: PTH208 - it is a descriptor
                with suppress(FileNotFoundError):  # it was deleted meanwhile
                    entries.append((name, os.stat(name, dir_fd=folder, follow_symlinks=False)))
        return entries


def _empty_folder(top: GuardedPath) -> None:
    """Delete a folder's content. `shutil.rmtree` would leave read-only and very deep folders."""
    pending = [top]
    with _open_folder(top) as top_folder:
        while pending:
            path = pending.pop()
            with suppress(OSError), _open_folder(path) as folder:
                for name in os.listdir(folder):  # noqa: PTH208 - it is a descriptor
                    with suppress(OSError):
                        if not stat.S_ISDIR(os.lstat(name, dir_fd=folder).st_mode):
                            os.unlink(name, dir_fd=folder)
                            continue
                        # Move each subfolder to the top, so that its depth does not matter.
                        moved = top / uuid.uuid4().hex
                        _unlock(name, folder)
                        os.rename(name, moved.name, src_dir_fd=folder, dst_dir_fd=top_folder)
                        pending.append(moved)
                if path != top:
                    os.rmdir(path.name, dir_fd=top_folder)


def _unlock(name: str, parent: int) -> None:
    # Python raises the last two if a link has taken the folder's place.
    with suppress(OSError, ValueError, NotImplementedError):
        os.chmod(name, 0o700, dir_fd=parent, follow_symlinks=False)


@contextmanager
def _open_folder(path: GuardedPath, *, create: bool = False) -> Iterator[int]:
    """Yield a descriptor of a folder, reached from the root without following any link."""
    folder = os.open(path.root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for name in path.names:
            if create:
                with suppress(FileExistsError):
                    os.mkdir(name, 0o700, dir_fd=folder)
            outer = folder
            folder = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=outer)
            os.close(outer)
        yield folder
    finally:
        os.close(folder)


@contextmanager
def _naming_errors(path: GuardedPath) -> Iterator[None]:
    """Give errors the whole path instead of one name, and say what a refused link means."""
    try:
        yield
    except OSError as error:
        error.filename = str(path)
        if error.errno in {errno.ELOOP, errno.ENOTDIR, errno.ENXIO}:
            error.strerror = _NOT_PLAIN
        raise
