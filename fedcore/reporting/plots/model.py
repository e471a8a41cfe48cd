"""Plots of the model: learning curves, curves of its scores, and the comparison by site."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from matplotlib.ticker import MaxNLocator

from fedcore.reporting.model_plots import LearningCurve, ScoreDetail
from fedcore.reporting.plots import style

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from fedcore.reporting.model_plots import ModelPlot, SiteGains

_LINES = {"validation": style.SERIES[0], "training": style.SERIES[1], "test set": style.SERIES[2]}
_MODELS = {
    "alone": (style.ORANGE, "s"),
    "federated": (style.BLUE, "o"),
    "pooled": (style.BLACK, "|"),
}
_AXES = {
    "roc": ("false positive rate", "true positive rate"),
    "precision_recall": ("recall", "precision"),
    "calibration": ("predicted probability", "observed fraction"),
}
_MAX_LABELED_CLASSES = 12


def draw_model(plot: ModelPlot) -> Figure:
    """Draw a plot of the model."""
    if isinstance(plot, LearningCurve):
        return _learning_curve(plot)
    if isinstance(plot, ScoreDetail):
        return _confusion_matrix(plot) if "matrix" in plot.values else _curve(plot)
    return _gains(plot)


def _axes(title: str, height: float) -> tuple[Figure, Axes]:
    figure = style.figure(height)
    axes = figure.subplots()
    axes.set_title(title)
    return figure, axes


def _learning_curve(plot: LearningCurve) -> Figure:
    figure, axes = _axes(style.literal(plot.title), 3.2)
    for label, points in plot.lines.items():
        style.line(axes, points, _LINES[label], label)
    for label, band in plot.bands.items():
        versions = sorted(plot.lines[label])
        low, high = np.array(
            [
                (band[one].low, band[one].high) if one in band else (np.nan, np.nan)
                for one in versions
            ]
        ).T
        axes.fill_between(
            versions,
            low,
            high,
            color=_LINES[label][0],
            alpha=0.15,
            linewidth=0 if len(band) > 1 else 8,
        )
    rounds = [number for points in plot.lines.values() for number in points]
    if plot.best_round is not None:
        axes.axvline(
            plot.best_round,
            color=style.VERMILION,
            linestyle=":",
            linewidth=1.4,
            label=f"best ({plot.best_round})",
            zorder=1,
        )
        rounds.append(plot.best_round)
    style.legend(axes)
    style.limit_rounds(axes, rounds)
    return figure


def _curve(plot: ScoreDetail) -> Figure:
    figure, axes = _axes(plot.title, 3.2)
    kind, x, y = (plot.values[key] for key in ("kind", "x", "y"))
    if kind != "precision_recall":
        axes.plot([0, 1], [0, 1], color=style.GREY, linestyle="--", linewidth=1)
    axes.plot(x, y, color=style.BLUE, linewidth=1 if kind == "calibration" else 1.8, clip_on=False)
    if counts := plot.values.get("counts"):
        areas = 12 + 110 * np.clip(counts, 0, None) / max(*counts, 1)
        axes.scatter(
            x,
            y,
            s=areas,
            color=style.BLUE,
            clip_on=False,
            zorder=3,
            label="larger dots have more samples",
        )
        style.legend(axes)
    axes.set(xlim=(0, 1), ylim=(0, 1.02), xlabel=_AXES[kind][0], ylabel=_AXES[kind][1])
    axes.grid(visible=True, axis="both")
    return figure


def _confusion_matrix(plot: ScoreDetail) -> Figure:
    figure, axes = _axes(plot.title, 3.2)
    matrix = np.asarray(plot.values["matrix"], float)
    image = axes.imshow(
        matrix,
        cmap="Blues",
        vmin=0,
        vmax=max(matrix.max(), 1),
        aspect="auto",
        interpolation="nearest",
    )
    if len(matrix) <= _MAX_LABELED_CLASSES:
        for (row, column), value in np.ndenumerate(matrix):
            color = "white" if value > 0.6 * max(matrix.max(), 1) else style.BLACK
            axes.text(
                column,
                row,
                f"{value:.0f}",
                ha="center",
                va="center",
                color=color,
                fontsize=11 if len(matrix) <= 5 else 7.5,
            )
    else:
        figure.colorbar(image, label="samples")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(MaxNLocator(_MAX_LABELED_CLASSES, integer=True))
    axes.set(xlabel="predicted class", ylabel="true class")
    axes.grid(visible=False)
    return figure


def _gains(plot: SiteGains) -> Figure:
    figure, axes = _axes(plot.title, 1.4 + 0.45 * len(plot.values))
    rows = list(enumerate(plot.values.values()))
    for position, (model, (color, marker)) in enumerate(_MODELS.items()):
        offset = 0.24 * (position - 1)
        for row, site in enumerate(plot.values):
            if interval := plot.intervals.get((site, model)):
                axes.hlines(row + offset, interval.low, interval.high, color=color, linewidth=1.2)
        if known := [(values[model], row + offset) for row, values in rows if model in values]:
            size, edge = (9, 2) if model == "pooled" else (7, 0)
            x, y = zip(*known, strict=True)
            axes.plot(
                x,
                y,
                linestyle="",
                color=color,
                marker=marker,
                markersize=size,
                markeredgewidth=edge,
                label=model,
            )
    axes.set_yticks(range(len(rows)), [style.literal(site, 16) for site in plot.values])
    axes.set_ylim(len(rows) - 0.5, -0.5)
    axes.set_xlabel(style.literal(plot.metric))
    axes.xaxis.set_major_locator(MaxNLocator(6))
    axes.grid(visible=True, axis="x")
    style.legend(axes)
    return figure
