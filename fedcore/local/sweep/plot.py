"""Plot the learning curves of a sweep. Requires matplotlib (the extra ``report``)."""

from __future__ import annotations

from textwrap import fill
from typing import TYPE_CHECKING

import numpy as np

from fedcore.local.sweep.grid import describe
from fedcore.reporting.plots import picture, style

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.figure import Figure

    from fedcore.local.sweep.results import SettingResult, SweepResults

CAPTION = (
    "Mean and one standard deviation over the seeds, for the rounds that all of them completed. "
    "Thin lines continue the runs that went on longer. The vertical axis may cut off the first rounds."
)
_WARM_UP = 0.1
"""Fraction of each curve that does not count for the range of the vertical axis, where the untrained model would flatten the rest."""
_LEGEND_WIDTH = 56


def draw_curves(results: SweepResults) -> dict[str, dict[str, bytes]]:
    """Return the plots by name, each as ``png`` and ``svg``. Each has one main metric, and as many settings as there are line styles."""
    by_metric: dict[str, list[SettingResult]] = {}
    for result in results.settings:
        if result.mean_curve():
            by_metric.setdefault(result.succeeded[0].main_metric or "", []).append(result)
    size = len(style.SERIES)
    with style.styled():
        figures = [
            learning_curves(metric, settings[start : start + size], _limits(settings))
            for metric, settings in by_metric.items()
            for start in range(0, len(settings), size)
        ]
        return {"curves" if number == 1 else f"curves-{number}": picture(figure) for number, figure in enumerate(figures, 1)}


def learning_curves(metric: str, settings: Sequence[SettingResult], limits: tuple[float, float] | None = None) -> Figure:
    """Draw the mean curve of each setting, as `CAPTION` describes. ``limits`` is the range of the vertical axis."""
    labels = [fill(_label(result), _LEGEND_WIDTH) for result in settings]
    figure = style.figure(3.6 + 0.2 * sum(label.count("\n") + 1 for label in labels))
    axes = figure.subplots()
    handles = []
    for result, (color, dash, marker) in zip(settings, style.SERIES, strict=False):
        curve = result.mean_curve()
        rounds = list(curve)
        mean = np.array([spread.mean for spread in curve.values()])
        std = np.array([spread.std or 0.0 for spread in curve.values()])
        is_short = len(rounds) <= style.FEW_ROUNDS // 3
        handles += axes.plot(rounds, mean, color=color, linestyle=dash, linewidth=1.5, marker=marker if is_short else "", zorder=3)
        axes.fill_between(rounds, mean - std, mean + std, color=color, alpha=0.22, linewidth=0)
        for run in result.succeeded:
            if len(rest := [number for number in run.curve if number >= rounds[-1]]) > 1:
                axes.plot(rest, [run.curve[number] for number in rest], color=color, linewidth=0.6)
    for target in sorted({result.target for result in settings if result.target is not None}):
        handles.append(axes.axhline(target, color=style.BLACK, linewidth=0.8, linestyle=":"))
        labels.append(f"target {target:g}")
    axes.set_title("Learning curves")
    axes.set_ylabel(metric, parse_math=False)
    axes.set_ylim(limits)
    style.limit_rounds(axes, [number for result in settings for run in result.succeeded for number in run.curve], "completed rounds")
    legend = figure.legend(handles, ["-"] * len(handles), loc="outside lower left", handlelength=3)
    for text, label in zip(legend.get_texts(), labels, strict=True):  # set afterwards, because a label may begin with _ or contain a $
        text.set_parse_math(False)
        text.set_text(label)
    return figure


def _label(result: SettingResult) -> str:
    name = describe(result.setting) or result.runs[0].trial.job.metadata.name
    return name if len(result.succeeded) == len(result.runs) else f"{name} ({len(result.succeeded)} of {len(result.runs)} seeds)"


def _limits(settings: Sequence[SettingResult]) -> tuple[float, float] | None:
    values = [result.target for result in settings if result.target is not None]
    for result in settings:
        spreads = list(result.mean_curve().values())
        skipped = int(len(spreads) * _WARM_UP)
        values += [(spread.mean or 0.0) + sign * (spread.std or 0.0) for spread in spreads[skipped:] for sign in (-1, 1)]
        values += [value for run in result.succeeded for value in list(run.curve.values())[skipped:]]
    margin = 0.05 * (max(values) - min(values))
    return (min(values) - margin, max(values) + margin) if margin else None
