"""Observed against predicted risk, by tenths of the predicted risk.

See Steyerberg, Clinical Prediction Models, 2nd edition, 2019, chapter 15.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore_studies.analyses.base.result import ResultTable
from fedcore_studies.analyses.regression.model_frame import TIME_TOLERANCE
from fedcore_studies.analyses.validation.measures import kaplan_meier
from fedcore_studies.analyses.validation.pooling import with_interval

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from matplotlib.figure import Figure
    from numpy.typing import NDArray

    from fedcore_studies.analyses.regression.blocks import Floats
    from fedcore_studies.analyses.regression.fitted import BaselineHazard
    from fedcore_studies.analyses.regression.model_frame import ModelFrame

MAX_GROUPS = 10


def group_risks(frame: ModelFrame, predictor: Floats, baseline: BaselineHazard | None) -> Floats:
    """Compare the risks of a logistic model, or those of a Cox model at its baseline's last time.

    ``predictor`` is float64 of shape (rows,). Return float64 of shape (`MAX_GROUPS`, 4): each
    group's rows, mean predicted risk, observed risk and its standard error. Unused lines are 0.
    """
    # 1. Predict the risks. A yes-or-no outcome is a follow-up that ends for all at the same time.
    rows = frame.rows
    if baseline is None:
        risks = 1 / (1 + np.exp(-predictor))
        horizon = 1.0
        times = np.full(len(risks), horizon)
    else:
        risks = -np.expm1(-baseline.cumulative_hazard[-1] * np.exp(predictor - baseline.center))
        horizon = baseline.times[-1]
        times = frame.time
    has_event = (frame.outcome == 1) & (times * (1 - TIME_TOLERANCE) <= horizon)

    # 2. Form groups that meet the thresholds, and in which somebody is followed long enough.
    def is_usable(group: NDArray[np.bool_]) -> bool:
        cells = [rows.count_people(group & side) for side in (has_event, ~has_event)]
        has_small_cell = any(0 < people < rows.rules.min_cell_count for people in cells)
        is_large = rows.count_people(group) >= rows.rules.min_count
        is_followed = times[group].max() >= horizon * (1 - TIME_TOLERANCE)
        return bool(is_large and is_followed and not has_small_cell)

    groups = _merge_neighbors(_split_into_tenths(risks), is_usable)

    # 3. Observe each group's risk. Greenwood's formula needs independent rows, and a survivor.
    is_independent = rows.count_people() == len(rows)
    lines = np.zeros((MAX_GROUPS, 4))
    for line, group in zip(lines, groups, strict=False):
        survival, variance = kaplan_meier(times[group], has_event[group], horizon)
        error = np.sqrt(variance) if is_independent and survival else 0
        line[:] = [group.sum(), risks[group].mean(), 1 - survival, error]
    return lines


def _split_into_tenths(risks: Floats) -> list[NDArray[np.bool_]]:
    # Rounding in the product with the coefficients must not separate two equal rows.
    rounded = risks.round(12)
    edges = np.quantile(rounded, np.arange(1, MAX_GROUPS) / MAX_GROUPS)
    tenths = np.searchsorted(edges, rounded)
    return [tenths == tenth for tenth in np.unique(tenths)]


def _merge_neighbors(
    groups: Sequence[NDArray[np.bool_]], is_usable: Callable[[NDArray[np.bool_]], bool]
) -> list[NDArray[np.bool_]]:
    """Merge groups until all are usable. Return none if not even their union is."""
    merged = [groups[0]]
    for group in groups[1:]:
        if is_usable(merged[-1]):
            merged.append(group)
        else:
            merged[-1] = merged[-1] | group
    # The last group has no successor, so it joins those before it.
    while merged and not is_usable(merged[-1]):
        last = merged.pop()
        if merged:
            merged[-1] = merged[-1] | last
    return merged


def tabulate_calibration(
    sites: Sequence[str], totals: Floats, baseline: BaselineHazard | None
) -> ResultTable:
    """Return the sites' `group_risks`, which are float64 of shape (sites, `MAX_GROUPS`, 4)."""
    rows = []
    for site, lines in zip(sites, totals.tolist(), strict=True):
        for size, predicted, observed, error in lines:
            if size:
                rows.append([site, round(size), predicted, *with_interval("risk", observed, error)])
    title = "Calibration" if baseline is None else f"Calibration at time {baseline.times[-1]:g}"
    head = ["site", "rows", "predicted", "observed", "std_error", "ci_low", "ci_high"]
    return ResultTable(title=title, head=head, rows=rows, is_printed=False)


def draw_calibration(table: ResultTable) -> Figure:
    """Return a plot with a line for each site, and the diagonal of a perfect model."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6, 4.5), layout="constrained")
    axes = figure.subplots()
    for site in dict.fromkeys(table.column("site")):
        groups: list[Any] = [row[2:] for row in table.rows if row[0] == site]
        predicted, observed, _, low, high = np.array(groups, float).T
        (line,) = axes.plot(predicted, observed, "o-", label=site, linewidth=1, clip_on=False)
        axes.vlines(predicted, low, high, color=line.get_color(), alpha=0.4)

    top = min(1, max(axes.get_xlim()[1], axes.get_ylim()[1]))
    axes.plot([0, top], [0, top], "--", color="gray", linewidth=1, zorder=0)
    axes.set(xlim=(0, top), ylim=(0, top), title=table.title)
    intervals = " (95% CI)" if any(table.column("std_error")) else ""
    axes.set(xlabel="Predicted risk", ylabel=f"Observed risk{intervals}")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    return figure
