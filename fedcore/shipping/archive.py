"""The archive of a project: a gzipped tar file that depends only on the names, contents and
executable bits of the files.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import re
import shutil
import tarfile
import unicodedata
import zlib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, NamedTuple

from fedcore.shipping.errors import ProjectError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

MAX_BYTES = 2**20
"""Maximum size of an archive. The cluster's database stores it, and is not made for more."""
MAX_UNPACKED_BYTES = 64 * 2**20
_MAX_FILES = 10_000
_MAX_HEADER_BYTES = 2048
"""Allowance for the header and the padding of each file."""
_SECRET_NAMES = (
    *(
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
    ),
    *("*.key", "*.p12", "*.pfx", "id_dsa", "id_ecdsa", "id_ed25519", "id_rsa"),
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY[A-Z ]*-----")
_SHOWN = 3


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
    contents: dict[str, bytes] = {}
    secrets = []
    paths = {file.relative_to(folder).as_posix(): file for file in files}
    sizes = {name: path.stat().st_size for name, path in paths.items()}
    if sum(sizes.values()) > MAX_UNPACKED_BYTES:
        raise _too_large(f"{folder} has {_size(sum(sizes.values()))} of files", sizes)
    for name, path in sorted(paths.items()):
        content = path.read_bytes()
        if (
            _has_secret_name(path)
            or _has_secret_name(path.resolve())
            or _PRIVATE_KEY.search(content)
        ):
            secrets.append(name)
        else:
            contents[name] = content
    data = pack_files(contents, {name for name in contents if paths[name].stat().st_mode & 0o100})
    if len(data) > MAX_BYTES:
        raise _too_large(
            f"{folder} has {len(data):,} bytes after compression",
            {name: sizes[name] for name in contents},
        )
    read_archive(data)  # tell the author now what a pod or a site would refuse
    return ProjectArchive(data, tuple(contents), tuple(secrets))


def pack_files(contents: Mapping[str, bytes], executable: Collection[str] = ()) -> bytes:
    """Return the archive of these files, which are given by their relative paths."""
    buffer = io.BytesIO()
    with (
        gzip.GzipFile(fileobj=buffer, mode="wb", mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as tar,
    ):
        for name, content in sorted(contents.items()):
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(content), 0o755 if name in executable else 0o644
            tar.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def read_archive(
    data: bytes, sha256: str | None = None, max_bytes: int = MAX_BYTES
) -> dict[str, ArchivedFile]:
    """Verify an untrusted archive in memory, and return its files by their relative paths.

    Raises
    ------
    ProjectError
        The archive has another digest, is damaged or too large, contains anything but regular files
        below its root, or has two files that some file system would take for one.
    """
    if len(data) > max_bytes:
        raise ProjectError(f"the archive has more than {_size(max_bytes)}")
    if sha256 is not None and (found := hashlib.sha256(data).hexdigest()) != sha256:
        raise ProjectError(
            f"the archive has the digest {found[:12]}, not {sha256[:12]} as the job says; submit "
            "it again"
        )
    too_large = ProjectError(
        f"the archive has more than {_size(MAX_UNPACKED_BYTES)} of files, or more than "
        f"{_MAX_FILES:,} files"
    )
    files: list[tuple[str, ArchivedFile]] = []
    total = 0
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(data)) as compressed:
            unpacked = compressed.read(MAX_UNPACKED_BYTES + _MAX_FILES * _MAX_HEADER_BYTES)
            if compressed.read(1):
                raise too_large
        with tarfile.open(fileobj=io.BytesIO(unpacked), mode="r:") as tar:
            for member in tar:
                if (
                    not member.isfile()
                    or member.issparse()
                    or member.size < 0
                    or not _is_plain_path(member.name)
                ):
                    raise ProjectError(
                        "the archive may contain only regular files below its root, not "
                        f"{member.name[:200]!r}"
                    )
                if (total := total + member.size) > MAX_UNPACKED_BYTES or len(files) == _MAX_FILES:
                    raise too_large
                content = tar.extractfile(member)
                assert content is not None
                files.append(
                    (
                        PurePosixPath(member.name).as_posix(),
                        ArchivedFile(content.read(), bool(member.mode & 0o100)),
                    )
                )
            if unpacked[tar.offset :].strip(b"\0"):  # tarfile takes a damaged header for the end
                raise ProjectError("the archive is damaged: it has data after its last file")
    except (
        tarfile.TarError,
        zlib.error,
        EOFError,
        OSError,
        ValueError,
        OverflowError,
        RecursionError,
    ) as error:
        raise ProjectError(f"the archive is damaged: {error}") from error
    _check_distinct([name for name, _ in files])
    return dict(files)


def unpack(data: bytes, sha256: str | None, folder: Path, max_bytes: int = MAX_BYTES) -> None:
    """Verify an archive and unpack it into a new folder.

    Raises
    ------
    ProjectError
        As for `read_archive`, or a file cannot be written. The folder then does not exist.
    """
    files = read_archive(data, sha256, max_bytes)
    folder.mkdir(parents=True)
    try:
        for name, file in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(file.content)
            (folder / name).chmod(0o755 if file.executable else 0o644)
    except OSError as error:
        shutil.rmtree(folder, ignore_errors=True)
        raise ProjectError(f"cannot unpack the archive: {error}") from error


def _is_plain_path(name: str) -> bool:
    path = PurePosixPath(name)
    if len(name) > 512 or any(
        unicodedata.category(character).startswith("C") for character in name
    ):
        return False
    return (
        bool(path.parts)
        and not path.is_absolute()
        and all(part != ".." and len(part.encode()) <= 255 for part in path.parts)
    )


def _check_distinct(names: Iterable[str]) -> None:
    """Refuse files that would overwrite each other, since a reviewer could then read one while the
    other runs.
    """
    folded = [(name, unicodedata.normalize("NFD", name).casefold()) for name in names]
    taken = {key[: slash.start()] for _, key in folded for slash in re.finditer("/", key)}
    for name, key in folded:
        if key in taken:
            raise ProjectError(
                f"the archive has {name!r} twice, or another name that differs from it only in case"
            )
        taken.add(key)


def _has_secret_name(path: Path) -> bool:
    return path.suffix != ".py" and any(
        fnmatchcase(path.name.lower(), pattern) for pattern in _SECRET_NAMES
    )


def _too_large(what: str, sizes: Mapping[str, int]) -> ProjectError:
    largest = ", ".join(
        f"{name} ({_size(sizes[name])})"
        for name in sorted(sizes, key=lambda name: -sizes[name])[:_SHOWN]
    )
    return ProjectError(
        f"{what}; a project may have {_size(MAX_BYTES)} after compression and "
        f"{_size(MAX_UNPACKED_BYTES)} before. The largest files are {largest}. List unneeded "
        "files in .fedcoreignore and mount data with workers.data, or build an image"
    )


def _size(size: int) -> str:
    return f"{round(size / 2**20, 1):g} MiB" if size >= 2**20 else f"{round(size / 2**10, 1):g} KiB"
