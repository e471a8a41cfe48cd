"""The statistics that a site has released, across all its jobs.

Two summaries that each pass every threshold can differ by one person, whose values their difference reveals (a differencing attack). No
rule recognizes all such pairs. So a site makes one release on its own and repeats it freely, but any other needs a person's approval. The
log covers all tables of the site, because a new export of the same people may have any name.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Self

import numpy as np
from pydantic import BaseModel, ConfigDict, ValidationError
from xxhash import xxh3_64_intdigest

from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import sync_directory, write_atomically
from fedcore.tables import as_categories
from fedcore.tables.statistics.question import Question  # noqa: TC001 - pydantic reads the annotations
from fedcore.tables.statistics.summary import Summary, identify_people

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.tasks.task import StatisticsPolicy

_BUCKETS = 1024
_LOOK_SECONDS = 0.5
_LOCK_SECONDS = 60.0
_RELEASED, _PENDING = ".json", ".pending"


class Release(BaseModel):
    """A summary that a site has released, or that waits for approval."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    at: datetime
    """When it was computed."""
    data: str
    """Path of the table."""
    min_count: int
    question: Question
    summary: Summary
    sketches: dict[str, tuple[int, ...]]
    """For each described column, the number of people in each bucket of a hash of their values. They never leave the site."""

    @classmethod
    def of(cls, path: Path, table: pl.DataFrame, policy: StatisticsPolicy, question: Question, summary: Summary) -> Self:
        """Return the release of a table's summary."""
        people = identify_people(table, policy.person)
        sketches = {name: _sketch(table[name], people) for name, column in summary.columns.items() if column.count}
        now = datetime.now(UTC)
        return cls(at=now, data=str(path.absolute()), min_count=policy.min_count, question=question, summary=summary, sketches=sketches)

    @property
    def id(self) -> str:
        """Hash of the question and its answer."""
        return hashlib.sha256(json.dumps([self.question, self.summary.model_dump()], sort_keys=True).encode()).hexdigest()[:32]

    def risks(self, earlier: Sequence[Release]) -> list[str]:
        """Return a warning for each column whose statistics differ from those of an earlier release by only a few people."""
        warnings = []
        for other in earlier:
            for name in [name for name in self.sketches if name in other.sketches]:
                change = np.subtract(self.sketches[name], other.sketches[name])
                people = max(change.clip(min=0).sum(), -change.clip(max=0).sum())  # a lower bound, because changes in a bucket may cancel
                asked_alike = self.question[name] == other.question[name] and self.min_count == other.min_count
                own, others = (one.summary.columns[name].model_copy(update={"missing": 0}) for one in (self, other))
                if 0 < people < self.min_count or (not people and asked_alike and own != others):
                    since = f"the release of {other.at:%Y-%m-%d %H:%M} UTC"
                    warnings.append(f"{name}: since {since}, fewer than {self.min_count} people seem to have new or changed values")
        return warnings


def _sketch(column: pl.Series, people: NDArray[np.int64]) -> tuple[int, ...]:
    """Count people by a hash of all their values. It ignores their IDs, which may be drawn anew for each export."""
    owners, texts = people[column.is_not_null().to_numpy()], as_categories(column.drop_nulls())
    hashes = np.zeros(people.max() + 1, np.uint64)
    np.add.at(hashes, owners, np.fromiter((xxh3_64_intdigest(text.encode()) for text in texts), np.uint64, len(texts)))
    return tuple(np.bincount((hashes[np.unique(owners)] % _BUCKETS).astype(np.int64), minlength=_BUCKETS).tolist())


class ReleaseLog:
    """The folder ``releases`` in a site's directory, with a file for each release."""

    def __init__(self, site_dir: Path) -> None:
        self._site_dir = site_dir
        self._folder = site_dir / "releases"

    def wait_for(self, release: Release, log: Callable[[str], None]) -> None:
        """Return when the release may leave the site and is recorded: at once if it is the first or a repetition, else after approval."""
        self._site_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        name = release.id
        released = self._folder / f"{name}{_RELEASED}"
        with self._locked():
            if released.exists():
                return
            is_first = not any(self._folder.glob(f"*{_RELEASED}"))
            write_atomically(released if is_first else released.with_suffix(_PENDING), release.model_dump_json(), mode=0o600)
            sync_directory(self._folder)
            sync_directory(self._site_dir)
            if is_first:
                return
            waiting = lock_file(self._folder / f".{name}.lock")
        try:
            log(f"these statistics differ from earlier ones, and wait for approval: fedcore site release --state-dir {self._site_dir}")
            while not released.exists():
                time.sleep(_LOOK_SECONDS)
                if waiting is None:  # another worker waits for the same release, and may have ended since
                    with self._locked():
                        waiting = lock_file(self._folder / f".{name}.lock")
        finally:
            if waiting is not None:
                os.close(waiting)

    def released(self) -> list[Release]:
        """Return the releases so far, oldest first. Raise ValueError if one of them is damaged."""
        return sorted(map(_read, self._folder.glob(f"*{_RELEASED}")), key=lambda release: release.at)

    def pending(self) -> list[Release]:
        """Return the releases that a running worker waits for, oldest first. Raise ValueError if one of them is damaged."""
        if not self._folder.is_dir():
            return []
        releases = []
        with self._locked():
            for file in self._folder.glob(f"*{_PENDING}"):
                if (unused := lock_file(self._folder / f".{file.stem}.lock")) is None:
                    releases.append(_read(file))
                else:
                    os.close(unused)
        return sorted(releases, key=lambda release: release.at)

    def approve(self, release: Release) -> None:
        """Record a pending release, so that it may leave the site."""
        with self._locked():
            write_atomically(self._folder / f"{release.id}{_RELEASED}", release.model_dump_json(), mode=0o600)
            (self._folder / f"{release.id}{_PENDING}").unlink(missing_ok=True)
            sync_directory(self._folder)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep the site's other processes out, so that two jobs cannot both make the first release."""
        descriptor = lock_file(self._folder / ".lock", _LOCK_SECONDS)
        if descriptor is None:
            raise TimeoutError(f"another process does not release {self._folder}")
        try:
            yield
        finally:
            os.close(descriptor)


def _read(file: Path) -> Release:
    try:
        return Release.model_validate_json(file.read_bytes())
    except ValidationError:
        raise ValueError(f"{file} is damaged; restore it, or move it away if you know what it has released") from None
