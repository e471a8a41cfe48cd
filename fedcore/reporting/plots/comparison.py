"""Plots that compare several runs."""

from __future__ import annotations

import math
from textwrap import fill
from typing import TYPE_CHECKING

import numpy as np

from fedcore.reporting.plots import style

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_SHORT_NAME = 24


def lines(
    curves: Mapping[str, Sequence[Mapping[int, float] | Mapping[float, float]]],
    title: str,
    x_label: str,
    y_label: str,
    *,
    from_zero: bool = False,
) -> Figure | None:
    """Draw a line for each run, in the style of its setting, or return None if there is no data.

    ``curves`` maps the name of each setting to the curves of its runs. A curve maps x to y.
    """
    has_points = any(points for runs in curves.values() for points in runs)
    if not has_points:
        return None
    figure, axes = style.titled_axes(title, 3.6 + _legend_inches(curves))
    for position, runs in enumerate(curves.values()):
        color, dash, marker = style.SERIES[position % len(style.SERIES)]
        if any(len(points) > style.FEW_ROUNDS for points in runs):
            marker = ""
        # An empty line gives the setting one entry in the legend, however many runs it has. Its
        # label is a placeholder, which `_legend_below` replaces with the setting's name.
        axes.plot([], [], color=color, linestyle=dash, marker=marker, label=str(position))
        for points in runs:
            axes.plot(
                list(points), list(points.values()), color=color, linestyle=dash, marker=marker
            )
    if from_zero:
        axes.set_ylim(0, None)
    axes.set_xlabel(x_label)
    axes.set_ylabel(y_label)
    _legend_below(axes, list(curves))
    return figure


def spreads(values: Mapping[str, Sequence[float]], title: str, unit: str) -> Figure | None:
    """Draw the median and the range from p10 to p90 of each setting; None if there is no data."""
    names = [name for name in values if values[name]]
    if not names:
        return None
    figure, axes = style.titled_axes(title, 1.2 + 0.45 * len(names))
    for row, name in enumerate(names):
        low, middle, high = np.quantile(values[name], [0.1, 0.5, 0.9])
        # Settings without data count too, so that each has the same style in all plots.
        position = list(values).index(name)
        color, _dash, marker = style.SERIES[position % len(style.SERIES)]
        axes.plot(
            [low, high], [row, row], color=color, linewidth=5, alpha=0.45, solid_capstyle="butt"
        )
        axes.plot([middle], [row], color=color, marker=marker, markersize=8)
    labels = [fill(name, _SHORT_NAME) for name in names]
    axes.set_yticks(range(len(names)), labels, parse_math=False)  # names may contain a $
    axes.set_ylim(len(names) - 0.4, -0.6)  # the first setting at the top
    axes.set_xlim(0, None)
    axes.set_xlabel(unit)
    axes.grid(visible=True, axis="x")
    return figure


def _legend_inches(curves: Mapping[str, object]) -> float:
    rows = math.ceil(len(curves) / _legend_columns(curves))
    return 0.2 * rows


def _legend_columns(names: Collection[str]) -> int:
    return 2 if max(map(len, names)) <= _SHORT_NAME else 1


def _legend_below(axes: Axes, names: Sequence[str]) -> None:
    figure = axes.get_figure()
    assert figure is not None
    legend = figure.legend(loc="outside lower left", ncols=_legend_columns(names), handlelength=3)
    # Set afterwards, because matplotlib ignores labels that begin with _.
    for text, name in zip(legend.get_texts(), names, strict=True):
        text.set_parse_math(False)
        text.set_text(name)
