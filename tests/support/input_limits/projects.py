"""Projects: when they are submitted, and when a pod unpacks them."""

from __future__ import annotations

import gzip
import hashlib
import random
import tarfile

from fedcore.shipping import archive

from .cases import WRITTEN_BYTES, Case, Command, Limit, Repeated
from .job_files import write_project

_SUBMIT = Command(["run", ".", "--on", "kubernetes", "--namespace", "case", "--dry-run"])
_ARCHIVE_TOO_LARGE = "the archive has more than 1 MiB"
_PROJECT_TOO_LARGE = "a project may have 1 MiB after compression and 64 MiB before"
_TOO_MUCH_IN_IT = "more than 64 MiB of files, or more than 10,000 files"
_TAR_END = bytes(2 * tarfile.BLOCKSIZE)


def _submit_noise(folder, size):
    write_project(folder)
    noise = random.Random(0).randbytes(2**20)  # too long a period for gzip to notice
    with (folder / "noise.bin").open("wb") as file:
        for _ in range(min(size, 2 * WRITTEN_BYTES) // len(noise)):
            file.write(noise)
        file.truncate(size)
    return _SUBMIT


def _submit_zeros(folder, size):
    write_project(folder)
    with (folder / "zeros.bin").open("wb") as file:
        file.truncate(size)
    return _SUBMIT


def _header(name, size=0):
    member = tarfile.TarInfo(name)
    member.size = size
    return member.tobuf()


def gzipped_zeros(name, size):
    """Return an archive with one file. gzip's members can be repeated without compressing again."""
    blocks, rest = divmod(size + -size % tarfile.BLOCKSIZE, 2**20)
    return Repeated(
        gzip.compress(_header(name, size)),
        gzip.compress(bytes(2**20)),
        blocks,
        gzip.compress(bytes(rest) + _TAR_END),
    )


def _unpack(folder, content):
    part = folder / "parts/part-0"
    part.parent.mkdir()
    content.write(part)
    digest = hashlib.sha256(b"".join(content.beginning())).hexdigest()
    options = ["--parts", "parts", "--sha256", digest, "--into", str(folder)]
    return Command(["unpack", *options, "--", "--version"])


def _unpack_headers(folder, headers):
    return _unpack(folder, Repeated(gzip.compress(b"".join(headers) + _TAR_END), b"", 0))


def _unpack_long_part(folder, size):
    return _unpack(folder, Repeated.of_size(size, gzip.compress(_TAR_END), b"\0"))


def _unpack_zeros(folder, size):
    return _unpack(folder, gzipped_zeros("zeros.bin", size))


def _unpack_files(folder, files):
    thousands, rest = divmod(files, 1000)
    headers = [_header(f"file-{number}") for number in range(1000)]
    last = gzip.compress(b"".join(headers[:rest]) + _TAR_END)
    return _unpack(folder, Repeated(b"", gzip.compress(b"".join(headers)), thousands, last))


def _unpack_long_path(folder, chars):
    return _unpack_headers(folder, [_header(("a/" * chars)[: chars - 1] + "b")])


def _unpack_long_name(folder, size):
    return _unpack_headers(folder, [_header("a" * size)])


LIMITS = {
    "A project after compression": Limit(
        archive.MAX_BYTES,
        (
            Case("submit", _submit_noise, _PROJECT_TOO_LARGE, largest=63 * 2**20),
            Case("unpack", _unpack_long_part, _ARCHIVE_TOO_LARGE),
        ),
    ),
    "A project before compression": Limit(
        archive.MAX_UNPACKED_BYTES,
        (
            Case("submit", _submit_zeros, _PROJECT_TOO_LARGE),
            Case("unpack", _unpack_zeros, _TOO_MUCH_IN_IT, _ARCHIVE_TOO_LARGE, 900 * 2**20),
        ),
    ),
    "Files of a project": Limit(
        archive._MAX_FILES,
        (Case("unpack", _unpack_files, _TOO_MUCH_IN_IT, _ARCHIVE_TOO_LARGE, 40_000),),
    ),
    "A path in a project": Limit(
        archive._MAX_PATH_CHARS,
        (Case("unpack", _unpack_long_path, "a path may have 512 characters"),),
    ),
    "One name in such a path": Limit(
        archive._MAX_NAME_BYTES,
        (Case("unpack", _unpack_long_name, "may have 255 bytes", "may have 512 characters"),),
    ),
}
