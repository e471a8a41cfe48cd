"""The archive of a project: a gzipped tar file.

Its bytes depend only on the names, the contents and the executable bits of the files.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import math
import re
import shutil
import stat
import tarfile
import unicodedata
import zlib
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, NamedTuple

from fedcore.shipping.errors import ProjectError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    _SizeCheck = Callable[[Mapping[str, int]], None]

MAX_BYTES = 2**20
"""Maximum size of an archive. The cluster's database stores it, and is not made for more."""
MAX_UNPACKED_BYTES = 64 * 2**20
_MAX_FILES = 10_000
_MAX_HEADER_BYTES = 2048
"""Allowance for the header and the padding of each file."""
_MAX_PATH_CHARS = 512
_MAX_NAME_BYTES = 255
"""Most file systems allow no more for one name in a path."""
_SECRET_NAMES = (
    "*.env",
    ".env.*",
    ".netrc",
    ".pypirc",
    "*.token",
    "*kubeconfig*",
    "credentials",
    "credentials.json",
    "secrets.toml",
    "secrets.y*ml",
    "*.key",
    "*.p12",
    "*.pfx",
    "id_dsa",
    "id_ecdsa",
    "id_ed25519",
    "id_rsa",
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY[A-Z ]*-----")
_NOT_PADDING = re.compile(rb"[^\0]")
_LARGEST_FILES_SHOWN = 3
_HOW_TO_SHRINK = (
    "List unneeded files in .fedcoreignore and mount data with workers.data, or build an image"
)
_DECODING_ERRORS = (
    tarfile.TarError,
    zlib.error,
    EOFError,
    OSError,
    ValueError,
    OverflowError,
    RecursionError,
)
"""What gzip and tarfile raise for damaged or malicious input."""


@dataclass(frozen=True, slots=True)
class ProjectArchive:
    """A packed project."""

    data: bytes
    names: tuple[str, ...]
    """Relative paths of the files that it contains."""
    secrets: tuple[str, ...]
    """Relative paths of the files that were left out because they look like credentials."""

    @property
    def sha256(self) -> str:
        """Digest of ``data``, in hex."""
        return hashlib.sha256(self.data).hexdigest()


class ArchivedFile(NamedTuple):
    """A file in an archive."""

    content: bytes
    executable: bool


def pack(folder: Path, files: Iterable[Path]) -> ProjectArchive:
    """Pack files of a folder, except those that look like credentials.

    A link is packed as the file that it points to.

    Raises
    ------
    ProjectError
        The files are too large.
    OSError
        A file cannot be read.
    """
    paths = {file.relative_to(folder).as_posix(): file for file in files}
    if len(paths) > _MAX_FILES:
        raise ProjectError(
            f"{folder} has {len(paths):,} files; a project may have {_MAX_FILES:,}. "
            f"{_HOW_TO_SHRINK}"
        )
    sizes = {name: path.stat().st_size for name, path in paths.items()}
    total_bytes = sum(sizes.values())
    if total_bytes > MAX_UNPACKED_BYTES:
        raise _project_too_large(f"{folder} has {_format_size(total_bytes)} of files", sizes)

    contents: dict[str, bytes] = {}
    secrets = []
    for name, path in sorted(paths.items()):
        content = path.read_bytes()
        if _looks_like_secret(path, content):
            secrets.append(name)
        else:
            contents[name] = content

    executable = {name for name in contents if paths[name].stat().st_mode & stat.S_IXUSR}
    data = pack_files(contents, executable, give_up_bytes=MAX_BYTES)
    if len(data) > MAX_BYTES:
        included_sizes = {name: sizes[name] for name in contents}
        raise _project_too_large(f"{folder} is too large", included_sizes)
    read_archive(data)  # tell the author now what a pod or a site would refuse
    return ProjectArchive(data, tuple(contents), tuple(secrets))


def pack_files(
    contents: Mapping[str, bytes], executable: Collection[str] = (), give_up_bytes: float = math.inf
) -> bytes:
    """Return the archive of these files, which are given by their relative paths.

    Compressing takes time, so a result of more than ``give_up_bytes`` may be incomplete.
    """
    buffer = io.BytesIO()

    class Content(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            if buffer.tell() > give_up_bytes:
                raise BufferError
            return super().read(size)

    with (
        suppress(BufferError),
        gzip.GzipFile(fileobj=buffer, mode="wb", mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as tar,
    ):
        for name, content in sorted(contents.items()):
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = 0o755 if name in executable else 0o644
            tar.addfile(member, Content(content))
    return buffer.getvalue()


def read_archive(
    data: bytes,
    sha256: str | None = None,
    max_bytes: int = MAX_BYTES,
    check_sizes: _SizeCheck = lambda _: None,
) -> dict[str, ArchivedFile]:
    """Verify an untrusted archive in memory, and return its files by their relative paths.

    ``check_sizes`` gets the size of each file by its path, before any is copied. It may raise
    `ProjectError`.

    Raises
    ------
    ProjectError
        The archive has another digest, is damaged or too large, contains anything but regular files
        below its root, or has two files that some file system would take for one.
    """
    if len(data) > max_bytes:
        raise ProjectError(f"the archive has more than {_format_size(max_bytes)}")
    if sha256 is not None:
        actual = hashlib.sha256(data).hexdigest()
        if actual != sha256:
            raise ProjectError(
                f"the archive has the digest {actual[:12]}, not {sha256[:12]} as the job says; "
                "submit it again"
            )
    try:
        return _read_tar(_decompress(data), check_sizes)
    except _DECODING_ERRORS as error:
        raise ProjectError(f"the archive is damaged: {error}") from error


def _decompress(data: bytes) -> bytes:
    """Return the tar file. A small archive can expand to gigabytes, so stop at the limit."""
    with gzip.GzipFile(fileobj=io.BytesIO(data)) as compressed:
        # Measure it first, so that one which is too large takes no memory.
        max_bytes = MAX_UNPACKED_BYTES + _MAX_FILES * _MAX_HEADER_BYTES
        size_bytes = compressed.seek(max_bytes + 1)
        if size_bytes > max_bytes:
            raise _archive_too_large()
        compressed.seek(0)
        return compressed.read(size_bytes)


def _read_tar(tar_bytes: bytes, check_sizes: _SizeCheck) -> dict[str, ArchivedFile]:
    """Check all headers of a tar file, and only then copy its files out."""
    with tarfile.open(fileobj=io.BytesIO(tar_bytes), mode="r:") as tar:
        members = _list_members(tar)
        # tarfile takes a damaged header for the end, after which only padding may follow.
        if _NOT_PADDING.search(tar_bytes, tar.offset):
            raise ProjectError("the archive is damaged: it has data after its last file")
        names = [PurePosixPath(member.name).as_posix() for member in members]
        _check_distinct(names)
        check_sizes({name: member.size for name, member in zip(names, members, strict=True)})

        files = {}
        for name, member in zip(names, members, strict=True):
            stream = tar.extractfile(member)
            assert stream is not None
            files[name] = ArchivedFile(stream.read(), executable=bool(member.mode & stat.S_IXUSR))
    return files


def _list_members(tar: tarfile.TarFile) -> list[tarfile.TarInfo]:
    members: list[tarfile.TarInfo] = []
    total_bytes = 0
    for member in tar:
        _check_path_length(member.name)
        is_regular = member.isfile() and not member.issparse() and member.size >= 0
        if not is_regular or not _is_plain_path(member.name):
            raise ProjectError(
                "the archive may contain only regular files below its root, "
                f"not {member.name[:200]!r}"
            )
        total_bytes += member.size
        if total_bytes > MAX_UNPACKED_BYTES or len(members) == _MAX_FILES:
            raise _archive_too_large()
        members.append(member)
    return members


def unpack(data: bytes, sha256: str | None, folder: Path) -> None:
    """Verify an archive and unpack it into a new folder.

    Raises
    ------
    ProjectError
        As for `read_archive`, or a file cannot be written. The folder then does not exist.
    """
    files = read_archive(data, sha256)
    folder.mkdir(parents=True)
    try:
        for name, file in files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.content)
            mode = 0o755 if file.executable else 0o644
            path.chmod(mode)
    except OSError as error:
        shutil.rmtree(folder, ignore_errors=True)
        raise ProjectError(f"cannot unpack the archive: {error}") from error


def _check_path_length(name: str) -> None:
    if len(name) > _MAX_PATH_CHARS:
        allowed = f"a path may have {_MAX_PATH_CHARS} characters"
    elif any(len(part) > _MAX_NAME_BYTES for part in name.encode(errors="replace").split(b"/")):
        allowed = f"the name of a file or folder may have {_MAX_NAME_BYTES} bytes"
    else:
        return
    raise ProjectError(f"the path that starts with {name[:80]!r} is too long; {allowed}")


def _is_plain_path(name: str) -> bool:
    """Return whether a path stays below the root, and can be shown and created as it is."""
    # Unicode's categories "C" are control characters and others that are invisible.
    if any(unicodedata.category(character).startswith("C") for character in name):
        return False
    path = PurePosixPath(name)
    return bool(path.parts) and not path.is_absolute() and ".." not in path.parts


def _check_distinct(names: Sequence[str]) -> None:
    """Refuse files that would overwrite each other, so that what is reviewed is what runs."""
    # Some file systems ignore case, and how accents are encoded.
    folded = [(unicodedata.normalize("NFD", name).casefold() + "/", name) for name in names]
    # A file cannot have the name of a folder either. With a slash at its end, a path is sorted
    # directly before those that are the same or lie below it.
    for (path, name), (next_path, _) in pairwise(sorted(folded)):
        if next_path.startswith(path):
            raise ProjectError(
                f"the archive has {name!r} twice, or another name that differs from it only in case"
            )


def _looks_like_secret(path: Path, content: bytes) -> bool:
    # A link may give a secret a harmless name.
    if _has_secret_name(path) or _has_secret_name(path.resolve()):
        return True
    return _PRIVATE_KEY.search(content) is not None


def _has_secret_name(path: Path) -> bool:
    if path.suffix == ".py":  # such as load_kubeconfig.py
        return False
    return any(fnmatchcase(path.name.lower(), pattern) for pattern in _SECRET_NAMES)


def _archive_too_large() -> ProjectError:
    return ProjectError(
        f"the archive has more than {_format_size(MAX_UNPACKED_BYTES)} of files, "
        f"or more than {_MAX_FILES:,} files"
    )


def _project_too_large(problem: str, sizes: Mapping[str, int]) -> ProjectError:
    largest = Counter(sizes).most_common(_LARGEST_FILES_SHOWN)
    listed = ", ".join(f"{name} ({_format_size(size)})" for name, size in largest)
    return ProjectError(
        f"{problem}; a project may have {_format_size(MAX_BYTES)} after compression "
        f"and {_format_size(MAX_UNPACKED_BYTES)} before. The largest files are {listed}. "
        f"{_HOW_TO_SHRINK}"
    )


def _format_size(size_bytes: int) -> str:
    if size_bytes >= 2**20:
        return f"{round(size_bytes / 2**20, 1):g} MiB"
    return f"{round(size_bytes / 2**10, 1):g} KiB"
