"""Measure the round trips of all workers in all rounds, while some workers are slowed down."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, ClassVar

from bench.experiments.experiment import (
    Cells,
    EndedRun,
    ExperimentRun,
    Row,
    shipped_digits,
    wrong_end,
)
from fedcore._util.text import count
from fedcore.protocol.reasons import Result
from fedcore.protocol.run_files import worker_name
from fedcore.runs.csv_tables import quantile
from fedcore.supervision.fault_injection import Slow

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.image import AxesImage

SLOWED = (Slow(2, 3.0), Slow(5, 6.0))
"""Workers that are slowed by default."""


@dataclass(frozen=True, slots=True)
class RoundTrips:
    """``python -m bench experiment round-trips``."""

    workers: int = 8
    rounds: int = 10
    slow: tuple[Slow, ...] = SLOWED
    seeds: int = 3

    NAME: ClassVar[str] = "round-trips"
    TITLE: ClassVar[str] = "Round trips by worker and round"
    COLUMNS: ClassVar[tuple[str, ...]] = (
        "seed",
        "round",
        "worker",
        "result",
        "round_trip_s",
        "train_s",
        "epochs",
    )
    HEIGHT: ClassVar[float] = 6.4
    PAPER: ClassVar[str] = (
        "About 50 workers, quorum 0.8, 10 rounds, trips of 8 to 157 s, one run: one line for each "
        "worker."
    )

    def runs(self) -> list[ExperimentRun]:
        """Return a run for each seed."""
        flags = [
            "--workers",
            str(self.workers),
            "--rounds",
            str(self.rounds),
            "--set",
            f"spec.task.entrypoint={shipped_digits().entrypoint}",
        ]
        for slow in self.slow:
            flags += ["--slow", f"{worker_name(slow.index)}={slow.factor:g}"]
        return [
            ExperimentRun(f"seed-{seed}", count(self.workers, "worker"), seed, {}, flags)
            for seed in range(self.seeds)
        ]

    def rows(self, ended: EndedRun) -> list[Row]:
        """Return all accepted and late updates."""
        wanted = {Result.ACCEPTED, Result.STALE}
        copied = ("round", "worker", "result", "round_trip_s", "train_s", "epochs")
        return [
            {"seed": ended.run.seed, **{key: row[key] for key in copied}}
            for row in ended.updates
            if row["result"] in wanted
        ]

    def wrong(self, ended: EndedRun) -> str:
        """Check that the run completed."""
        return wrong_end(ended)

    def words(self, ended: EndedRun) -> str:
        """Describe the round trips."""
        trips = sorted(_seconds(self.rows(ended)))
        return (
            f"{len(trips)} round trips of {trips[0]:.1f} to {trips[-1]:.1f} s, median "
            f"{median(trips):.1f} s"
        )

    def draw(self, figure: Figure, rows: Sequence[Row]) -> None:
        """Draw a heatmap for each run, and all round trips with median and range below."""
        seeds = sorted({int(row["seed"]) for row in rows})
        grid = figure.add_gridspec(2, 1, height_ratios=(1.1, 1))
        strips, spread = (figure.add_subfigure(grid[place]) for place in range(2))
        axes = strips.subplots(1, len(seeds), sharey=True, squeeze=False)[0]
        trips = _seconds(rows)
        for seed, each in zip(seeds, axes, strict=True):
            image = self._draw_strip(
                each, [row for row in rows if int(row["seed"]) == seed], max(trips)
            )
            each.set_title(f"seed {seed}", fontsize=10)
        strips.colorbar(image, ax=list(axes), label="round trip, s")
        self._draw_spread(spread.subplots(), rows)

    def _draw_strip(self, axes: Axes, rows: Sequence[Row], longest: float) -> AxesImage:
        import numpy as np
        from matplotlib.ticker import MaxNLocator

        from fedcore.reporting.plots import style

        cells = np.full((self.workers, self.rounds), np.nan)
        late = []
        for row in rows:
            place = _index(row), int(row["round"]) - 1
            if row["round_trip_s"] != "":
                cells[place] = float(row["round_trip_s"])
            if row["result"] == Result.STALE:
                late.append(place)
        extent = (0.5, self.rounds + 0.5, self.workers - 0.5, -0.5)
        image = axes.imshow(
            cells, cmap="cividis", vmin=0, vmax=longest, aspect="auto", extent=extent
        )
        axes.plot(
            [number + 1 for _, number in late],
            [index for index, _ in late],
            color=style.VERMILION,
            marker="x",
            linestyle="",
        )
        axes.grid(visible=False)
        axes.xaxis.set_major_locator(MaxNLocator(nbins=10, integer=True))
        axes.set_xlabel("round")
        slowed = {slow.index: f" ({slow.factor:g}x slower)" for slow in self.slow}
        every = max(self.workers // 16, 1)  # not all names fit
        named = [index for index in range(self.workers) if index % every == 0 or index in slowed]
        axes.set_yticks(named, [f"{worker_name(index)}{slowed.get(index, '')}" for index in named])
        return image

    def _draw_spread(self, axes: Axes, rows: Sequence[Row]) -> None:
        from fedcore.reporting.plots import style

        accepted = [
            row for row in rows if row["result"] == Result.ACCEPTED and row["round_trip_s"] != ""
        ]
        late = [row for row in rows if row["result"] == Result.STALE and row["round_trip_s"] != ""]
        by_round: dict[int, list[float]] = {}
        for row in [*accepted, *late]:
            by_round.setdefault(int(row["round"]), []).append(float(row["round_trip_s"]))
        numbers = sorted(by_round)
        low, middle, high = (
            [quantile(sorted(by_round[number]), share) or 0.0 for number in numbers]
            for share in (0.1, 0.5, 0.9)
        )
        axes.fill_between(
            numbers, low, high, color=style.BLUE, alpha=0.2, linewidth=0, label="p10 to p90"
        )
        axes.plot(numbers, middle, color=style.BLUE, label="median")
        for which, color, marker, label in (
            (accepted, style.BLUE, "o", "accepted"),
            (late, style.VERMILION, "x", "late"),
        ):
            if which:
                axes.plot(
                    *_trips(which),
                    color=color,
                    marker=marker,
                    label=label,
                    linestyle="",
                    markersize=4,
                    alpha=0.6,
                )
        style.limit_rounds(axes, numbers)
        axes.set_ylim(bottom=0)
        axes.set_ylabel("round trip, s")
        style.legend(axes)

    def caption(self, rows: Sequence[Row]) -> str:
        """Describe the slowed workers and the marks."""
        slowed = (
            ", ".join(f"{worker_name(slow.index)} {slow.factor:g} times" for slow in self.slow)
            or "none"
        )
        runs = len({row["seed"] for row in rows})
        return (
            f"{count(self.workers, 'worker')} with unequal shares of the data, quorum 80 %, "
            f"policy balanced, {shipped_digits().words}; slowed: {slowed}. Above: one heatmap per "
            "run; a cross is a late update, an empty cell a missing one. Below: all round trips, "
            "their median and the range from p10 to p90. n = "
            f"{count(runs, 'run')}, {count(len(rows), 'round trip')}."
        )

    def table(self, rows: Sequence[Row]) -> tuple[Cells, list[Cells]]:
        """Return quantiles of the round trips in the first round, the last one, and all."""
        last = max(int(row["round"]) for row in rows)
        lines: list[Cells] = []
        for name, of_these in (
            ("round 1", [row for row in rows if int(row["round"]) == 1]),
            (f"round {last}", [row for row in rows if int(row["round"]) == last]),
            ("all rounds", list(rows)),
        ):
            trips = sorted(_seconds(of_these))
            shares = [
                f"{quantile(trips, share) or 0.0:.2f} s" for share in (0.0, 0.1, 0.5, 0.9, 1.0)
            ]
            late = sum(row["result"] == Result.STALE for row in of_these)
            lines.append([name, *shares, str(late), str(len(of_these))])
        return ("", "shortest", "p10", "median", "p90", "longest", "late", "updates"), lines


def _index(row: Row) -> int:
    return int(str(row["worker"]).removeprefix("worker-"))


def _seconds(rows: Iterable[Row]) -> list[float]:
    return [float(row["round_trip_s"]) for row in rows if row["round_trip_s"] != ""]


def _trips(rows: Sequence[Row]) -> tuple[list[int], list[float]]:
    return [int(row["round"]) for row in rows], _seconds(rows)
