"""Plots of the model: learning curves, curves of its scores, and the comparison by site."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from matplotlib.ticker import MaxNLocator

from fedcore.reporting.model_plots import LearningCurve, ScoreDetail
from fedcore.reporting.plots import style

if TYPE_CHECKING:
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
_HEIGHT_INCHES = 3.2


def draw_model(plot: ModelPlot) -> Figure:
    """Draw a plot of the model."""
    if isinstance(plot, LearningCurve):
        return _learning_curve(plot)
    if isinstance(plot, ScoreDetail):
        return _confusion_matrix(plot) if "matrix" in plot.values else _curve(plot)
    return _gains(plot)


def _learning_curve(plot: LearningCurve) -> Figure:
    """Draw the lines of a metric with their confidence bands, and mark the best round."""
    figure, axes = style.titled_axes(style.literal(plot.title), _HEIGHT_INCHES)
    rounds: list[int] = []
    for label, points in plot.lines.items():
        style.line(axes, points, _LINES[label], label)
        rounds += points.keys()
    for label, band in plot.bands.items():
        versions = sorted(plot.lines[label])
        # NaN leaves a gap where a value has no interval.
        no_interval = (np.nan, np.nan)
        low, high = np.transpose([band.get(version, no_interval) for version in versions])
        color, _dash, _marker = _LINES[label]
        # A single interval has no area, so it is drawn as a wide edge.
        edge_width = 0 if len(band) > 1 else 8
        axes.fill_between(versions, low, high, color=color, alpha=0.15, linewidth=edge_width)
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
    """Draw a ROC, precision-recall or calibration curve."""
    figure, axes = style.titled_axes(plot.title, _HEIGHT_INCHES)
    kind = plot.values["kind"]
    x = plot.values["x"]
    y = plot.values["y"]
    if kind != "precision_recall":  # the diagonal is chance, or perfect calibration
        axes.plot([0, 1], [0, 1], color=style.GREY, linestyle="--", linewidth=1)
    line_width = 1 if kind == "calibration" else 1.8
    axes.plot(x, y, color=style.BLUE, linewidth=line_width, clip_on=False)
    counts = plot.values.get("counts")
    if counts:
        # The area of a dot, in square points, grows with its number of samples. Negative counts,
        # which the noise of differential privacy can cause, are treated as 0.
        largest_count = max(*counts, 1)  # at least 1, to avoid a division by 0
        areas = 12 + 110 * np.clip(counts, 0, None) / largest_count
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
    x_label, y_label = _AXES[kind]
    axes.set(xlim=(0, 1), ylim=(0, 1.02), xlabel=x_label, ylabel=y_label)
    axes.grid(visible=True, axis="both")
    return figure


def _confusion_matrix(plot: ScoreDetail) -> Figure:
    """Draw a confusion matrix: with its numbers, or with a color bar if it has many classes."""
    figure, axes = style.titled_axes(plot.title, _HEIGHT_INCHES)
    matrix = np.asarray(plot.values["matrix"], float)
    darkest = max(matrix.max(), 1)
    image = axes.imshow(
        matrix, cmap="Blues", vmin=0, vmax=darkest, aspect="auto", interpolation="nearest"
    )
    if len(matrix) <= _MAX_LABELED_CLASSES:
        font_size = 11 if len(matrix) <= 5 else 7.5
        for (row, column), value in np.ndenumerate(matrix):
            is_dark = value > 0.6 * darkest
            color = "white" if is_dark else style.BLACK
            text = f"{value:.0f}"
            axes.text(column, row, text, ha="center", va="center", color=color, fontsize=font_size)
    else:
        figure.colorbar(image, label="samples")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(MaxNLocator(_MAX_LABELED_CLASSES, integer=True))
    axes.set(xlabel="predicted class", ylabel="true class")
    axes.grid(visible=False)
    return figure


def _gains(plot: SiteGains) -> Figure:
    """Draw a row for each site, with a marker and an interval for each model."""
    sites = list(plot.values)
    figure, axes = style.titled_axes(plot.title, 1.4 + 0.45 * len(sites))
    for position, (model, (color, marker)) in enumerate(_MODELS.items()):
        # Within a row, the three models are above, on and below its middle.
        offset = 0.24 * (position - 1)
        x = []
        y = []
        for row, site in enumerate(sites):
            interval = plot.intervals.get((site, model))
            if interval is not None:
                axes.hlines(row + offset, interval.low, interval.high, color=color, linewidth=1.2)
            if model in plot.values[site]:
                x.append(plot.values[site][model])
                y.append(row + offset)
        if x:
            # The marker of the pooled model is only a stroke, which needs an edge to be seen.
            size = 9 if model == "pooled" else 7
            edge_width = 2 if model == "pooled" else 0
            axes.plot(
                x,
                y,
                linestyle="",
                color=color,
                marker=marker,
                markersize=size,
                markeredgewidth=edge_width,
                label=model,
            )
    axes.set_yticks(range(len(sites)), [style.literal(site, width=16) for site in sites])
    axes.set_ylim(len(sites) - 0.5, -0.5)  # the first site at the top
    axes.set_xlabel(style.literal(plot.metric))
    axes.xaxis.set_major_locator(MaxNLocator(6))
    axes.grid(visible=True, axis="x")
    style.legend(axes)
    return figure
