"""Detect differencing: two releases about almost the same people disclose those who differ."""

from __future__ import annotations

import hashlib
import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Self, TypeAlias

import numpy as np
from pydantic import BaseModel, ConfigDict
from xxhash import xxh3_64_intdigest

from fedcore.analyses.statistics.question import Question  # noqa: TC001 - pydantic reads the annotations
from fedcore.analyses.statistics.summary import OTHERS, Summary, has_value, identify_people
from fedcore.analyses.tables.categories import as_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.tasks.disclosure_thresholds import DatasetRules

_Sketch: TypeAlias = tuple[int, ...]
"""The number of people in each bucket of a hash. Sketches never leave the site."""
_BUCKETS = 2**10
_BLOCK_VALUES = 2**13


class Release(BaseModel):
    """Statistics or a regression that a site has released, or that waits for approval."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    at: datetime
    """When it was computed."""
    data: str
    """Path of the table."""
    title: str
    people: int
    min_count: int
    sketches: dict[str, _Sketch]
    """For each column, of the values that were used. They compare different exports, but can
    underestimate the difference."""
    table: str
    """Hash of the whole table. If two releases have the same, their row numbers can be compared
    instead."""
    rows: dict[str, _Sketch]
    """For each column, of the numbers of the rows that were used."""
    subgroups: list[tuple[str, _Sketch]]
    """The same for each side of a formula's comparisons."""
    question: Question = {}
    summary: Summary | None = None
    """None for a regression."""

    @classmethod
    def of_rows(
        cls,
        title: str,
        path: Path | None,
        table: pl.DataFrame,
        rules: DatasetRules,
        columns: Mapping[str, NDArray[np.bool_]],
        *,
        subgroups: Sequence[tuple[str, NDArray[np.intp]]] = (),
    ) -> Self:
        """Return the release of sums.

        ``columns`` marks their rows, as bool of shape (rows,); ``subgroups`` have integer row
        numbers.
        """
        people, numbers = (
            identify_people(table, rules.person),
            _hash_numbers(np.arange(len(table), dtype=np.float64)),
        )
        # The columns of a regression have the same rows.
        choices = {used.tobytes(): used for used in columns.values()}
        sketches = {
            choice: _sketch(numbers[used], people[used]) for choice, used in choices.items()
        }
        rows = {name: sketches[used.tobytes()] for name, used in columns.items()}

        def sketch(column: pl.Series, used: NDArray[np.bool_]) -> _Sketch:
            return (
                _sketch(_hash(column), people)
                if used.all()
                else _sketch(_hash(column.filter(used)), people[used])
            )

        return cls(
            at=datetime.now(UTC),
            data="a table" if path is None else str(path.absolute()),
            title=" ".join(title.split()),
            people=max(map(sum, rows.values()), default=0),
            min_count=rules.min_count,
            sketches={name: sketch(table[name], used) for name, used in columns.items()},
            table=hashlib.sha256(
                table.hash_rows().to_numpy().tobytes() + people.tobytes()
            ).hexdigest(),
            rows=rows,
            subgroups=[(name, _sketch(numbers[used], people[used])) for name, used in subgroups],
        )

    @classmethod
    def of(
        cls,
        path: Path,
        table: pl.DataFrame,
        rules: DatasetRules,
        question: Question,
        summary: Summary,
    ) -> Self:
        """Return the release of a table's summary."""
        columns = {
            name: has_value(table[name]) for name, column in summary.columns.items() if column.count
        }
        release = cls.of_rows(f"statistics of {', '.join(question)}", path, table, rules, columns)
        return release.model_copy(update={"question": question, "summary": summary})

    @classmethod
    def of_groups(
        cls,
        path: Path,
        table: pl.DataFrame,
        rules: DatasetRules,
        question: Question,
        summary: Summary,
        *,
        members: Mapping[str, NDArray[np.bool_]],
    ) -> Self:
        """Return the release of a summary by arm or outcome.

        ``members`` marks the rows of each, as bool of shape (rows,).
        """
        columns = {
            name: has_value(table[name])
            & np.any(
                [members[label] for label, part in summary.by.items() if part.columns[name].count],
                axis=0,
            )
            for name, column in summary.columns.items()
            if column.count
        }
        subgroups = [(label, np.flatnonzero(rows)) for label, rows in members.items() if rows.any()]
        title = f"statistics of {', '.join(question)} for {', '.join(members)}"
        release = cls.of_rows(title, path, table, rules, columns, subgroups=subgroups)
        return release.model_copy(update={"question": question, "summary": summary})

    @property
    def id(self) -> str:
        """Hash of the question and its answer, or of a regression and its values."""
        content = (
            [self.title, self.sketches]
            if self.summary is None
            else [self.question, self.summary.model_dump()]
        )
        return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:32]

    def risks(self, earlier: Sequence[Release]) -> list[str]:
        """Return a warning for each column or subgroup that differs from an earlier release by only
        a few people.
        """
        return [
            f"{name}: it seems to differ from the release of {other.at:%Y-%m-%d %H:%M} UTC by "
            f"fewer than {self.min_count} people"
            for other in earlier
            for name in dict.fromkeys(self._near(other))
        ] + [
            f"{name}: together with the release of {other.at:%Y-%m-%d %H:%M} UTC, it may reveal "
            "what a group has suppressed"
            for other in earlier
            for name in self.sketches
            if name in other.sketches and (self._hides_part(name) or other._hides_part(name))  # noqa: SLF001 - the same class
        ]

    def _hides_part(self, name: str) -> bool:
        """Return whether an arm or outcome suppresses some of a column, which subtraction from a
        total would recover.
        """
        parts = (
            [part.columns[name] for part in self.summary.by.values() if part.rows]
            if self.summary is not None
            else []
        )
        return any(one.suppressed or OTHERS in one.categories for one in parts)

    def _near(self, other: Release) -> Iterator[str]:
        own, others = (
            (self.rows, other.rows)
            if self.table == other.table
            else (self.sketches, other.sketches)
        )
        for name in [name for name in own if name in others]:
            people = _difference(own[name], others[name])
            if 0 < people < self.min_count or (not people and self._answers_differ(other, name)):
                yield name
        if self.table == other.table:
            for name, sketch in self.subgroups:
                if (
                    0
                    < min((_difference(sketch, known) for _, known in other.subgroups), default=0)
                    < self.min_count
                ):
                    yield name

    def _answers_differ(self, other: Release, name: str) -> bool:
        if self.summary is None or other.summary is None:
            return False
        # In another export, a few people may have changed their group.
        if self.summary.by and other.summary.by:
            parts = [
                [part.columns[name] for part in summary.by.values()]
                for summary in (self.summary, other.summary)
            ]
            return self.table != other.table and parts[0] != parts[1]
        # Merged statistics differ by rounding, and in their quantiles.
        if self.summary.by or other.summary.by:
            return False
        own, others = (
            summary.columns[name].model_copy(update={"missing": 0})
            for summary in (self.summary, other.summary)
        )
        return (
            self.question[name] == other.question[name]
            and self.min_count == other.min_count
            and own != others
        )


def _hash(column: pl.Series) -> NDArray[np.uint64]:
    """Return a hash of each value's `as_text`.

    Unlike the hashes of polars, it stays the same in later versions.
    """
    import polars as pl

    if column.dtype == pl.Float64 or (
        column.dtype.is_integer() and (column.cast(pl.Float64).abs() < 1e15).all()
    ):
        return _hash_numbers(column.cast(pl.Float64).to_numpy())
    texts = as_text(column)
    distinct = texts.unique().sort()
    numbers = distinct.cast(pl.Float64, strict=False)
    is_text = as_text(numbers).ne_missing(distinct).to_numpy()
    hashes = _hash_numbers(numbers.to_numpy())
    hashes[is_text] = np.fromiter(
        (xxh3_64_intdigest(text.encode()) for text in distinct.filter(is_text)), np.uint64
    )
    return np.asarray(hashes[distinct.search_sorted(texts).to_numpy()])


def _hash_numbers(values: NDArray[np.float64]) -> NDArray[np.uint64]:
    """Mix the bits of each number with the finalizer of SplitMix64 (Steele, Lea and Flood, OOPSLA
    2014).
    """
    bits: NDArray[np.uint64] = values.view(np.uint64) + np.uint64(0x9E3779B97F4A7C15)
    for start in range(0, len(bits), _BLOCK_VALUES):
        block = bits[start : start + _BLOCK_VALUES]
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
            block ^= block >> np.uint64(shift)
            block *= np.uint64(factor)
        block ^= block >> np.uint64(31)
    return bits


def _sketch(hashes: NDArray[np.uint64], people: NDArray[np.int64]) -> _Sketch:
    """Count people by the sum of their rows' hashes.

    It ignores their IDs, which may be different in each export.
    """
    buckets = (hashes & (_BUCKETS - 1)).view(np.int64)
    if not (people[1:] > people[:-1]).all():  # some may have several rows
        buckets = np.bincount(people, buckets)[np.bincount(people) > 0].astype(np.int64) % _BUCKETS
    return tuple(np.bincount(buckets, minlength=_BUCKETS).tolist())


def _difference(one: _Sketch, other: _Sketch) -> int:
    """Return the number of people who differ.

    It is a lower bound, because changes in a bucket may cancel.
    """
    change = np.subtract(one, other)
    return int(max(change.clip(min=0).sum(), -change.clip(max=0).sum()))
