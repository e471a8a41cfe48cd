"""Identify the code of a site's jobs, and keep the archives that hubs have sent.

Nothing here imports or unpacks any of it.
"""

from __future__ import annotations

import hashlib
import io
import time
import tokenize
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import strict_fingerprint
from fedcore._util.files.sync import write_atomically
from fedcore.federation.site.approved_files import read_approved_files
from fedcore.federation.site.decision import find_source, names_entrypoint
from fedcore.federation.site.gate.hub_watcher import POLL_SECONDS
from fedcore.shipping.archive import read_archive
from fedcore.shipping.errors import ProjectError

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from fedcore.federation.site.approved_files import ApprovedFiles
    from fedcore.federation.site.policy import SitePolicy
    from fedcore.federation.site.records import JobRecord, SiteStore

_SCAN_SHARE = 0.05
"""Maximum fraction of the time that is spent scanning a project for changes. A project may contain
a million data files."""


class JobCode:
    """Finds the code of jobs, and caches its checksums."""

    def __init__(self, store: SiteStore) -> None:
        self._store = store
        self._scans: dict[tuple[str, tuple[Path, ...]], tuple[ApprovedFiles, float]] = {}
        """By entrypoint and the site's own files: the project, and the monotonic time before which
        it is not scanned again."""
        self._archives: dict[str, tuple[object, dict[str, str]]] = {}
        """By digest: the fingerprint of the archive's file when it was verified, and the digests of
        the files in it."""

    def expire(self, *, force: bool = False) -> None:
        """Have installed projects scanned again, unless that would take too much of the time."""
        self._scans = {
            key: scan
            for key, scan in self._scans.items()
            if not force and time.monotonic() < scan[1]
        }

    def identify(self, job: JobRecord, policy: SitePolicy) -> None:
        """Set the fields of a job that describe its code.

        Raise ValueError if installed code cannot be read.
        """
        offer = job.offer
        job.source, job.code_sha256, job.folder, job.files, job.left_out = (
            find_source(offer),
            "",
            "",
            {},
            {},
        )
        if job.source == "hub" and offer.project is not None:
            job.code_sha256, job.files = (
                offer.project.sha256,
                self._read_archive(offer.project.sha256),
            )
        elif job.source == "built-in":
            job.code_sha256 = self._scan("fedcore:", ()).sha256
        elif names_entrypoint(policy, offer):
            found = self._scan(offer.entrypoint, policy.own_files)
            if (
                found.folder is not None
                and found.folder.resolve() == self._store.folder.parent.resolve()
            ):
                raise ValueError(
                    "--state-dir is the project's folder; choose another, which may be inside it"
                )
            job.code_sha256, job.folder, job.files, job.left_out = (
                found.sha256,
                str(found.folder or ""),
                found.digests,
                found.left_out,
            )

    def keep(self, data: bytes, sha256: str) -> None:
        """Store an archive. Raise `ProjectError` without writing anything if it is invalid."""
        check_reviewable(data, sha256)
        write_atomically(self._store.archive(sha256), data, 0o600)

    def prune(self, needed: Collection[str]) -> None:
        """Delete the archives that have other digests."""
        for sha256 in self._archives.keys() - set(needed):
            self._store.archive(sha256).unlink(missing_ok=True)
            del self._archives[sha256]

    def _read_archive(self, sha256: str) -> dict[str, str]:
        """Return the digests of an archive's files, or none if it has to be downloaded."""
        file = self._store.archive(sha256)
        with suppress(OSError, ProjectError):
            if (seen := strict_fingerprint(file)) != self._archives.get(sha256, ("",))[0]:
                self._archives[sha256] = seen, check_reviewable(file.read_bytes(), sha256)
            return self._archives[sha256][1]
        return {}

    def _scan(self, entrypoint: str, own_files: tuple[Path, ...]) -> ApprovedFiles:
        if (key := (entrypoint, own_files)) not in self._scans:
            started, files = time.monotonic(), read_approved_files(entrypoint, None, own_files)
            seconds = (time.monotonic() - started) / _SCAN_SHARE
            self._scans[key] = files, started + seconds if seconds > POLL_SECONDS else 0.0
        return self._scans[key][0]


def check_reviewable(data: bytes, sha256: str | None = None) -> dict[str, str]:
    """Return the SHA-256 of each file in an archive.

    Raises
    ------
    ProjectError
        The archive is invalid or empty, or Python would run something other than the text that a
        reviewer is shown.
    """
    if not (files := read_archive(data, sha256)):
        raise ProjectError("the archive is empty")
    for name, file in files.items():
        if name.lower().endswith(".pyc"):
            raise ProjectError(f"{name} is bytecode, which nobody can review; leave it out")
        if name.lower().endswith(".py") and not _is_utf8(file.content):
            raise ProjectError(f"{name} must be encoded in UTF-8")
    return {name: hashlib.sha256(file.content).hexdigest() for name, file in files.items()}


def _is_utf8(source: bytes) -> bool:
    try:
        encoding, _ = tokenize.detect_encoding(
            io.BytesIO(b"\n".join(source.splitlines()[:2])).readline
        )
    except SyntaxError:
        return False
    return encoding.lower() in {"utf-8", "utf8", "utf-8-sig", "ascii"}
