"""The interface of trackers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path  # noqa: TC003 - part of the public class
from typing import Any, Protocol, TypeAlias

RoundRow: TypeAlias = Mapping[str, Any]
"""A row of rounds.csv by column. Unknown values are None, and ``opened_at`` is a datetime."""
Summary: TypeAlias = Mapping[str, Any]
"""Content of summary.json."""


@dataclass(frozen=True, slots=True)
class RunInfo:
    """A run that starts or is resumed."""

    job: str
    run_id: str
    """Unique ID of the run, kept when it is resumed."""
    resume: int
    """Number of restarts of the coordinator."""
    spec: Mapping[str, Any]
    """The job's spec with all defaults, named as in the job file."""
    run_dir: Path


class Tracker(Protocol):
    """Receives the metrics of a run.

    All calls come from one thread. Exceptions, and calls that take over 30 s, count as failures.

    If ``on_run_start`` fails, it is called again before the next call of another method.
    """

    def on_run_start(self, run: RunInfo) -> None:
        """Start or resume a run."""

    def log_round(self, row: RoundRow) -> None:
        """Log a round.

        It is called after the next round, when the model has been evaluated, or at the end.
        """

    def on_run_end(self, summary: Summary) -> None:
        """Finish the run. It is not called for an interrupted run, which can be resumed."""


def numbers(row: RoundRow) -> dict[str, float]:
    """Return the numeric columns, except the numbers of the round and the resume."""
    values = {}
    for name, value in row.items():
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        if is_number and name not in {"round", "resume"}:
            values[name] = float(value)
    return values
