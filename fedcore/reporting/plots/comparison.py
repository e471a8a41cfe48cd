"""Plots that compare several runs."""

from __future__ import annotations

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
    across: str,
    up: str,
    *,
    from_zero: bool = False,
) -> Figure | None:
    """Draw a line for each run, in the style of its setting, or return None if there is no data."""
    if not any(points for runs in curves.values() for points in runs):
        return None
    figure = style.figure(3.6 + _legend_inches(curves))
    axes = figure.subplots()
    axes.set_title(title)
    for position, runs in enumerate(curves.values()):
        color, dash, marker = style.SERIES[position % len(style.SERIES)]
        if any(len(points) > style.FEW_ROUNDS for points in runs):
            marker = ""
        # The setting's entry in the legend.
        axes.plot([], [], color=color, linestyle=dash, marker=marker, label=str(position))
        for points in runs:
            axes.plot(
                list(points), list(points.values()), color=color, linestyle=dash, marker=marker
            )
    if from_zero:
        axes.set_ylim(0, None)
    axes.set_xlabel(across)
    axes.set_ylabel(up)
    _legend_below(axes, list(curves))
    return figure


def spreads(values: Mapping[str, Sequence[float]], title: str, unit: str) -> Figure | None:
    """Draw the median and the range from p10 to p90 of each setting, or return None if there is no
    data.
    """
    known = {name: ordered for name, ordered in values.items() if ordered}
    if not known:
        return None
    figure = style.figure(1.2 + 0.45 * len(known))
    axes = figure.subplots()
    axes.set_title(title)
    for position, (name, ordered) in enumerate(known.items()):
        low, middle, high = np.quantile(ordered, [0.1, 0.5, 0.9])
        color, _, marker = style.SERIES[list(values).index(name) % len(style.SERIES)]
        axes.plot(
            [low, high],
            [position, position],
            color=color,
            linewidth=5,
            alpha=0.45,
            solid_capstyle="butt",
        )
        axes.plot([middle], [position], color=color, marker=marker, markersize=8)
    # Names may contain a $.
    axes.set_yticks(
        range(len(known)), [fill(name, _SHORT_NAME) for name in known], parse_math=False
    )
    axes.set_ylim(len(known) - 0.4, -0.6)
    axes.set_xlim(0, None)
    axes.set_xlabel(unit)
    axes.grid(visible=True, axis="x")
    return figure


def _legend_inches(curves: Mapping[str, object]) -> float:
    return 0.2 * -(-len(curves) // _legend_columns(curves))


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
