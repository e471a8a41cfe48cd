"""Keep the archives that hubs have sent. Nothing here imports or unpacks them."""

from __future__ import annotations

import hashlib
import io
import tokenize
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import strict_fingerprint
from fedcore._util.files.sync import write_atomically
from fedcore.shipping.archive import read_archive
from fedcore.shipping.errors import ProjectError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore_studies.federation.site.store.site_store import SiteStore


class JobCode:
    """The archives of a site's jobs, by their digests."""

    def __init__(self, store: SiteStore) -> None:
        self._store = store
        self._verified: dict[object, dict[str, str]] = {}
        """By digest and fingerprint of an archive's file: the digests of the files in it."""

    def keep(self, data: bytes | None, sha256: str) -> None:
        """Store an archive. Raise `ProjectError` without writing anything if it is invalid."""
        if data is None:
            raise ProjectError("the hub does not provide it")
        check_reviewable(data, sha256)
        write_atomically(self._store.archive(sha256), data, 0o600)

    def list_files(self, digests: Iterable[str]) -> dict[str, dict[str, str]]:
        """Return the SHA-256 of each file, for those of these archives that are here and intact."""
        # Check a file again only if it has changed, and forget those that are no longer asked for.
        earlier = self._verified
        self._verified = {}
        listings = {}
        for sha256 in digests:
            file = self._store.archive(sha256)
            with suppress(OSError, ProjectError):
                key = (sha256, strict_fingerprint(file))
                listings[sha256] = earlier.get(key) or check_reviewable(file.read_bytes(), sha256)
                self._verified[key] = listings[sha256]
        return listings

    def prune(self, needed: Iterable[str]) -> None:
        """Delete the archives that have other digests."""
        present = set(self._store.folder.glob(self._store.archive("*").name))
        for file in present.difference(map(self._store.archive, needed)):
            file.unlink()


def check_reviewable(data: bytes, sha256: str | None = None) -> dict[str, str]:
    """Return the SHA-256 of each file in an archive.

    Raises
    ------
    ProjectError
        The archive is invalid or empty, or Python would run something other than the text that a
        reviewer is shown.
    """
    files = read_archive(data, sha256)
    if not files:
        raise ProjectError("the archive is empty")
    sources = {_module_path(name) for name in files if name.lower().endswith(".py")}
    for name, file in files.items():
        if name.lower().endswith(".pyc"):
            raise ProjectError(f"{name} is bytecode, which nobody can review; leave it out")
        if name.lower().endswith((".so", ".pyd")) and _module_path(name) in sources:
            raise ProjectError(f"Python would import {name} in place of its source; leave it out")
        if name.lower().endswith(".py") and not _is_utf8(file.content):
            raise ProjectError(f"{name} must be encoded in UTF-8")
    return {name: hashlib.sha256(file.content).hexdigest() for name, file in files.items()}


def _module_path(name: str) -> str:
    """Return the module that a file provides, such as ``a/b`` for ``a/b/__init__.abi3.so``."""
    folder, slash, file = name.lower().rpartition("/")
    return (folder + slash + file.partition(".")[0]).removesuffix("/__init__")


def _is_utf8(source: bytes) -> bool:
    try:
        encoding, _ = tokenize.detect_encoding(
            io.BytesIO(b"\n".join(source.splitlines()[:2])).readline
        )
    except SyntaxError:
        return False
    return encoding.lower() in {"utf-8", "utf8", "utf-8-sig", "ascii"}
