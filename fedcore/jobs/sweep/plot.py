"""The learning curves of a sweep's settings."""

from __future__ import annotations

from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from matplotlib.ticker import MaxNLocator

from fedcore.protocol.run_files import EVENTS
from fedcore.reporting.plots.style import SERIES, figure, line, literal, styled
from fedcore.runs.event_reader import read_events
from fedcore.runs.state import RunState

if TYPE_CHECKING:
    from fedcore.jobs.sweep.table import SweepTable


def draw_curves(table: SweepTable, file: Path) -> None:
    """Draw the first metric by round: the mean of each setting's runs, and their range."""
    metric = table.figures[0]
    curves: dict[str, list[dict[int, float]]] = {}
    for run in table.runs:
        if metric in run:
            curve = _read_curve(Path(run["run_dir"]), metric)
            curves.setdefault(run["setting"], []).append(curve)

    with styled():
        whole = figure(height=max(4.0, 0.35 * len(curves)), width=8)
        axes = whole.subplots()
        for (setting, runs), look in zip(curves.items(), cycle(_looks())):
            # Runs may stop early. A mean of the remaining ones would jump.
            rounds = sorted(set(runs[0]).intersection(*runs))
            values = np.array([list(map(curve.get, rounds)) for curve in runs], float)
            line(axes, dict(zip(rounds, values.mean(axis=0), strict=True)), look, literal(setting))
            lowest = values.min(axis=0)
            highest = values.max(axis=0)
            axes.fill_between(rounds, lowest, highest, color=look[0], alpha=0.12, linewidth=0)
        axes.set(title="Mean and range of the seeds", xlabel="round", ylabel=literal(metric))
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        whole.legend(loc="outside right upper")
        whole.savefig(file)


def _looks() -> list[tuple[str, str, str]]:
    """Return `SERIES`, followed by its colors with each of the other dashes and markers."""
    looks = []
    for shift in range(len(SERIES)):
        for position, (color, _, _) in enumerate(SERIES):
            _, dash, marker = SERIES[position - shift]
            looks.append((color, dash, marker))
    return looks


def _read_curve(run_dir: Path, metric: str) -> dict[int, float]:
    evaluations = RunState.of(read_events(run_dir / EVENTS)).evaluations
    return {
        event.version: event.metrics[metric] for event in evaluations if metric in event.metrics
    }
