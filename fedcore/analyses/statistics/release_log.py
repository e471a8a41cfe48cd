"""The statistics and regressions that a site has released about a dataset, across all its jobs.

Two answers that each pass every threshold can differ by one person, whose values their difference
reveals (a differencing attack). No rule recognizes all such pairs. So a site releases statistics
once on its own and repeats them freely, but any others need a person's approval. Regressions and
the first statistics need it only if they seem to differ from an earlier release by a few people.
"""

from __future__ import annotations

import os
import secrets
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Self

from pydantic import ValidationError

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import sync_directory
from fedcore.analyses.statistics.differencing import Release
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from fedcore.tasks.disclosure_thresholds import DatasetRules


_LOOK_SECONDS = 0.5
_LOCK_SECONDS = 60.0
_RELEASED, _PENDING = ".json", ".pending"


class ReleaseLog:
    """The folder ``releases/DATASET`` in a site's directory, with a file for each release."""

    def __init__(self, folder: Path) -> None:
        self._site_dir = folder.parent.parent
        # The site's steward uses it too, and jobs can write to it.
        self._folder = GuardedPath.locate(folder, self._site_dir)
        self.dataset = folder.name

    @classmethod
    def of(cls, rules: DatasetRules) -> Self:
        """Return the log of a dataset.

        Raise `TaskSetupError` if the worker has nowhere to keep it.
        """
        if rules.releases is None:
            raise TaskSetupError(
                "the worker needs --site-dir, a directory that remembers the site's releases "
                "across all jobs"
            )
        return cls(rules.releases)

    @classmethod
    def of_site(cls, site_dir: Path) -> list[Self]:
        """Return the logs of all datasets of a site."""
        releases = GuardedPath(site_dir) / "releases"
        if not releases.exists():
            return []
        return [cls(site_dir / "releases" / folder.name) for folder in releases.list_folders()]

    def secret(self) -> bytes:
        """Return random bytes that stay the same, and never leave the site."""
        file = self._folder / "secret"
        with self._locked():
            if not file.exists():
                self._write(file, secrets.token_hex())
            return file.read_bytes()

    def wait_for(self, release: Release, log: Callable[[str], None]) -> None:
        """Return when the release may leave the site and is recorded: at once, or after approval if
        it needs that.
        """
        name = release.id
        released = self._folder / f"{name}{_RELEASED}"
        with self._locked():
            if released.exists():
                return
            if not self._needs_approval(release):
                self._write(released, release.model_dump_json())
                return
            self._write(self._folder / f"{name}{_PENDING}", release.model_dump_json())
            waiting = lock_file(self._folder / f".{name}.lock")
        try:
            log(
                "this release differs from earlier ones, and is waiting for approval: fedcore "
                f"site release --state-dir {self._site_dir}"
            )
            while not released.exists():
                time.sleep(_LOOK_SECONDS)
                # Another worker waits for the same release, and may have ended since.
                if waiting is None:
                    with self._locked():
                        waiting = lock_file(self._folder / f".{name}.lock")
        finally:
            if waiting is not None:
                os.close(waiting)

    def released(self) -> list[Release]:
        """Return the releases so far, oldest first. Raise ValueError if one of them is damaged."""
        return sorted(map(_read, self._list(_RELEASED)), key=lambda release: release.at)

    def pending(self) -> list[Release]:
        """Return the releases that a running worker waits for, oldest first.

        Raise ValueError if one of them is damaged.
        """
        if not self._folder.exists():
            return []
        releases = []
        with self._locked():
            for file in self._list(_PENDING):
                if (
                    unused := lock_file(self._folder / f".{file.name.removesuffix(_PENDING)}.lock")
                ) is None:
                    releases.append(_read(file))
                else:
                    os.close(unused)
        return sorted(releases, key=lambda release: release.at)

    def approve(self, release: Release) -> None:
        """Record a pending release, so that it may leave the site."""
        with self._locked():
            self._write(self._folder / f"{release.id}{_RELEASED}", release.model_dump_json())
            (self._folder / f"{release.id}{_PENDING}").unlink(missing_ok=True)
            self._folder.sync()

    def _needs_approval(self, release: Release) -> bool:
        try:
            earlier = self.released()
        except ValueError:  # `fedcore site release` names the damaged file
            return True
        return bool(release.risks(earlier)) or (
            release.summary is not None and any(one.summary is not None for one in earlier)
        )

    def _list(self, suffix: str) -> list[GuardedPath]:
        if not self._folder.exists():
            return []
        return [self._folder / name for name in self._folder.list_files() if name.endswith(suffix)]

    def _write(self, file: GuardedPath, text: str) -> None:
        file.write(text.encode())
        self._folder.parent.sync()  # the folders may be new
        sync_directory(self._site_dir)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep the site's other processes out, so that two jobs cannot both make the
        first release.
        """
        self._site_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._folder.mkdir()
        descriptor = lock_file(self._folder / ".lock", _LOCK_SECONDS)
        if descriptor is None:
            raise TimeoutError(f"another process has not released {self._folder}")
        try:
            yield
        finally:
            os.close(descriptor)


def _read(file: GuardedPath) -> Release:
    try:
        return Release.model_validate_json(file.read_bytes())
    except ValidationError:
        raise ValueError(
            f"{file} is damaged; restore it, or move it away if you know what it has released"
        ) from None
