"""Ranges of worker indexes as text: ``0-3,7``."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable


def parse_indexes(text: str) -> frozenset[int]:
    """Return the worker indexes in a text such as ``0-3,7``.

    Raises
    ------
    ValueError
        The syntax is wrong, an index is above 999 (a job has at most 1000 workers), or a range is
        reversed.
    """
    indexes: set[int] = set()
    for part in text.split(","):
        match = re.fullmatch(r" *([0-9]{1,3})(?:-([0-9]{1,3}))? *", part)
        if match is None:
            raise ValueError(
                f'invalid index or range "{part.strip()}"; '
                'allowed: indexes from 0 to 999, for example "0-3,7"'
            )
        first = int(match[1])
        last = int(match[2] or first)
        if last < first:
            raise ValueError(f'the range "{part.strip()}" is reversed; write "{last}-{first}"')
        indexes.update(range(first, last + 1))
    return frozenset(indexes)


def format_indexes(indexes: Iterable[int]) -> str:
    """Return the shortest text for these indexes, the inverse of `parse_indexes`.

    Examples
    --------
    >>> format_indexes({0, 1, 2, 3, 7})
    '0-3,7'
    """
    # Collect runs of consecutive indexes: each index extends the last run or starts a new one.
    runs: list[range] = []
    for index in sorted(set(indexes)):
        if runs and runs[-1].stop == index:
            runs[-1] = range(runs[-1].start, index + 1)
        else:
            runs.append(range(index, index + 1))
    return ",".join(map(_format_run, runs))


def _format_run(run: range) -> str:
    return str(run.start) if len(run) == 1 else f"{run.start}-{run[-1]}"
