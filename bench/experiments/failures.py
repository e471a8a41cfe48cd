"""Measure rounds in which workers are killed and not restarted.

With too few workers left, the run fails quickly instead of hanging.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from statistics import mean
from typing import TYPE_CHECKING, ClassVar

from bench.experiments.experiment import Cells, EndedRun, ExperimentRun, Row, per_point, wrong_end
from fedcore._util.text import count
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import worker_name
from fedcore.spec import Quorum
from fedcore.spec.quorum import required
from fedcore.supervision.fault_injection import Kill

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from matplotlib.figure import Figure

_KILL_ROUND = 2


@dataclass(frozen=True, slots=True)
class KilledWorkers:
    """``python -m bench experiment failures``."""

    workers: int = 16
    quorum: int = 75
    kill: tuple[int, ...] = (0, 2, 4, 5)
    seeds: int = 3

    NAME: ClassVar[str] = "failures"
    TITLE: ClassVar[str] = "Rounds with killed workers"
    COLUMNS: ClassVar[tuple[str, ...]] = (
        *(
            "seed",
            "workers",
            "required",
            "killed",
            "round",
            "duration_s",
            "phase",
            "reason",
            "exit_code",
            "run_dir",
        ),
    )
    HEIGHT: ClassVar[float] = 4.4
    PAPER: ClassVar[str] = (
        "About 50 workers, quorum 0.75, one run each: with 0, 4, 8 and 12 killed the rounds went "
        "on; with 14 nothing moved for 600 s, and the run was stopped by hand."
    )

    @property
    def required(self) -> int:
        """Number of updates that a round needs."""
        return required(Quorum(percent=self.quorum), self.workers)

    def runs(self) -> list[ExperimentRun]:
        """Return a run for each number of killed workers and seed.

        The seed determines which ones are killed.
        """
        return [self._run(killed, seed) for seed in range(self.seeds) for killed in self.kill]

    def _run(self, killed: int, seed: int) -> ExperimentRun:
        flags = ["--workers", str(self.workers), "--set", f"spec.quorum.percent={self.quorum}"]
        for index in sorted(Random(seed).sample(range(self.workers), killed)):
            flags += ["--kill", str(Kill(worker_name(index), index, _KILL_ROUND))]
        enough = self.workers - killed >= self.required
        expected = EndReason.COMPLETED if enough else EndReason.QUORUM_UNREACHABLE
        facts = {"workers": self.workers, "required": self.required, "killed": killed}
        return ExperimentRun(
            f"{killed}-killed-seed-{seed}",
            f"{killed} of {self.workers} killed",
            seed,
            facts,
            flags,
            expected,
        )

    def rows(self, ended: EndedRun) -> list[Row]:
        """Return the duration of each round. In a failed run, the last one lasts until the end."""
        return [
            {
                "seed": ended.run.seed,
                **ended.run.facts,
                "round": int(row["round"]),
                "duration_s": row["duration_s"],
                **ended.end,
            }
            for row in ended.rounds
        ]

    def wrong(self, ended: EndedRun) -> str:
        """Check the result of the run, and that all workers were killed."""
        killed = len({fault["kill"] for fault in ended.logged("fault")})
        planned = int(ended.run.facts["killed"])
        return wrong_end(ended) or (
            "" if killed == planned else f"only {killed} of {planned} workers were killed"
        )

    def words(self, ended: EndedRun) -> str:
        """Describe the duration of the rounds, or the failure."""
        if ended.run.expected is EndReason.COMPLETED:
            return (
                "rounds of "
                + ", ".join(f"{float(row['duration_s']):.1f}" for row in ended.rounds)
                + " s"
            )
        return (
            f"{ended.summary['reason']}, exit {ended.exit_code}, "
            f"{float(ended.rounds[-1]['duration_s']):.1f} s after round 2 opened"
        )

    def draw(self, figure: Figure, rows: Sequence[Row]) -> None:
        """Draw the durations of the round with the kills and the next one, and when runs without
        enough workers failed.
        """
        from bench.experiments.plots import draw_spread
        from fedcore.reporting.plots import style

        axes = figure.subplots()
        kills = sorted({int(row["killed"]) for row in rows})
        places = {killed: float(place) for place, killed in enumerate(kills)}
        completed = [row for row in rows if row["reason"] == EndReason.COMPLETED]
        for number, color, shift in (
            (_KILL_ROUND, style.BLUE, -0.08),
            (_KILL_ROUND + 1, style.ORANGE, 0.08),
        ):
            groups = {
                places[killed]: values for killed, values in _durations(completed, number).items()
            }
            draw_spread(
                axes,
                groups,
                "round of the kills" if number == _KILL_ROUND else "next round",
                color,
                shift=shift,
            )
        ended = [
            row
            for row in rows
            if row["reason"] == EndReason.QUORUM_UNREACHABLE and int(row["round"]) == _KILL_ROUND
        ]
        if ended:
            at = (
                [places[int(row["killed"])] for row in ended],
                [float(row["duration_s"]) for row in ended],
            )
            axes.plot(
                *at,
                color=style.VERMILION,
                marker="X",
                markersize=9,
                linestyle="",
                label="failed: QuorumUnreachable, exit 3",
            )
        axes.set_xticks(list(places.values()), [str(killed) for killed in places])
        axes.set_xlabel(f"killed workers, of {self.workers} ({self.required} needed)")
        axes.set_ylabel("seconds since the start of the round")
        axes.set_ylim(bottom=0)
        style.legend(axes)

    def caption(self, rows: Sequence[Row]) -> str:
        """Describe the kills."""
        runs = len({row["run_dir"] for row in rows})
        return (
            f"{self.workers} workers, quorum {self.quorum} %: a round needs {self.required} "
            f"updates. Workers are killed at the start of round {_KILL_ROUND} and not restarted. "
            "Dots: runs; line: mean; bars: minimum and maximum; crosses: failures. n = "
            f"{_per_point(rows)} per number of killed workers, {count(runs, 'run')} in all."
        )

    def table(self, rows: Sequence[Row]) -> tuple[Cells, list[Cells]]:
        """Return mean and range of both rounds, and the results of the runs."""
        lines: list[Cells] = []
        for killed in sorted({int(row["killed"]) for row in rows}):
            of_these = [row for row in rows if int(row["killed"]) == killed]
            durations = [
                _durations(of_these, number).get(killed, [])
                for number in (_KILL_ROUND, _KILL_ROUND + 1)
            ]
            ends = sorted({f"{row['reason']}, exit {row['exit_code']}" for row in of_these})
            lines.append(
                [
                    str(killed),
                    *(_spread(values) for values in durations),
                    "; ".join(ends),
                    _per_point(of_these),
                ]
            )
        return ("killed", "round of the kills", "next round", "result", "n"), lines


def _durations(rows: Iterable[Row], number: int) -> dict[int, list[float]]:
    found: dict[int, list[float]] = {}
    for row in rows:
        if int(row["round"]) == number and row["duration_s"] != "":
            found.setdefault(int(row["killed"]), []).append(float(row["duration_s"]))
    return found


def _per_point(rows: Iterable[Row]) -> str:
    return per_point((int(row["killed"]), int(row["seed"])) for row in rows)


def _spread(values: Sequence[float]) -> str:
    return f"{mean(values):.1f} s ({min(values):.1f} to {max(values):.1f})" if values else ""
