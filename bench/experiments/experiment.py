"""The interface of experiments: which runs to make, what to read from each, and how to draw the
results.
"""

from __future__ import annotations

import csv
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeAlias

from fedcore.protocol.reasons import EXIT_CODE, EndReason
from fedcore.protocol.run_files import ROUNDS, UPDATES

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from matplotlib.figure import Figure

Row: TypeAlias = Mapping[str, Any]
"""A row of results.csv."""
Cells: TypeAlias = Sequence[str]
"""A row of a table in the report."""


@dataclass(frozen=True, slots=True)
class ExperimentRun:
    """A ``fedcore run`` of the experiment's job file."""

    name: str
    """Name of its run directory in ``runs/``."""
    title: str
    """Description without the seed."""
    seed: int
    facts: Mapping[str, Any]
    """Settings of this run, as columns of results.csv."""
    flags: Sequence[str] = ()
    """Further options of ``fedcore run JOB.yaml --seed N``."""
    expected: EndReason = EndReason.COMPLETED
    """Expected result."""


@dataclass(frozen=True, slots=True)
class EndedRun:
    """A run that has ended, and its files."""

    run: ExperimentRun
    exit_code: int
    summary: Mapping[str, Any]
    """Output of ``fedcore run --json``, empty if the run was killed."""
    folder: Path
    """Run directory."""
    log: Path
    """Output on stderr, as JSON lines."""

    @property
    def rounds(self) -> list[dict[str, str]]:
        """Rows of rounds.csv."""
        return _read(self.folder / ROUNDS)

    @property
    def updates(self) -> list[dict[str, str]]:
        """Rows of updates.csv."""
        return _read(self.folder / UPDATES)

    def logged(self, event: str) -> list[dict[str, Any]]:
        """Return all lines of the log with this event."""
        lines = (
            json.loads(line)
            for line in self.log.read_text("utf-8").split("\n")[:-1]
            if line.startswith("{")
        )
        return [line for line in lines if line.get("event") == event]

    @property
    def end(self) -> dict[str, Any]:
        """Result of the run, as columns of results.csv."""
        result = {key: self.summary.get(key, "") for key in ("phase", "reason")}
        return {**result, "exit_code": self.exit_code, "run_dir": f"runs/{self.run.name}"}


class Experiment(Protocol):
    """An experiment that gives one figure."""

    NAME: ClassVar[str]
    """Name of the command, of its job file in ``jobs/``, and of its directory."""
    TITLE: ClassVar[str]
    COLUMNS: ClassVar[tuple[str, ...]]
    """Columns of results.csv."""
    HEIGHT: ClassVar[float]
    """Height of the figure in inches."""
    PAPER: ClassVar[str]
    """Description of the paper's result."""

    def runs(self) -> list[ExperimentRun]:
        """Return the runs in their order: first all points with one seed, then those with
        the next.
        """

    def rows(self, ended: EndedRun) -> list[Row]:
        """Return the rows of results.csv for a run."""

    def wrong(self, ended: EndedRun) -> str:
        """Describe how a run differs from the expectation, or return an empty string."""

    def words(self, ended: EndedRun) -> str:
        """Describe the result of a run in a few words."""

    def draw(self, figure: Figure, rows: Sequence[Row]) -> None:
        """Draw the results, which may be incomplete."""

    def caption(self, rows: Sequence[Row]) -> str:
        """Describe the figure and the number of runs."""

    def table(self, rows: Sequence[Row]) -> tuple[Cells, list[Cells]]:
        """Return head and rows of a table with means and ranges, and the paper's values."""


def wrong_end(ended: EndedRun) -> str:
    """Describe how reason, exit code or rounds differ from the expectation, or return an empty
    string.
    """
    wanted = ended.run.expected
    summary = ended.summary
    if ended.exit_code != EXIT_CODE[wanted] or summary.get("reason") != wanted:
        seen = summary.get("reason", "without a summary")
        return (
            f"ended with exit {ended.exit_code}, {seen}; expected exit {EXIT_CODE[wanted]}, "
            f"{wanted}"
        )
    done = summary["rounds_completed"]
    target = summary["rounds_target"]
    if wanted is EndReason.COMPLETED and done != target:
        return f"completed {done} of {target} rounds"
    return ""


def per_point(runs: Iterable[tuple[int, int]]) -> str:
    """Return the number of runs per point, from pairs of point and seed: "3", or "2 to 3" after an
    interruption.
    """
    sizes = Counter(point for point, _seed in set(runs)).values()
    return " to ".join(str(size) for size in sorted({min(sizes, default=0), max(sizes, default=0)}))


@dataclass(frozen=True, slots=True)
class DigitsData:
    """A task of the handwritten digits."""

    entrypoint: str
    words: str


def shipped_digits() -> DigitsData:
    """Return the same task as ``fedcore run`` without a job file: in PyTorch if that is installed,
    otherwise in numpy.
    """
    if find_spec("torch"):
        return DigitsData("fedcore.tasks.mnist:task", "a convolutional network in PyTorch")
    return DigitsData("fedcore.tasks.mnist:numpy_task", "a perceptron in numpy")


def _read(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))
