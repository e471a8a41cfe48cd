"""The effects of restricted cubic splines, as a table and as figures."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore_studies.analyses.regression.prediction import design_matrix

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.figure import Figure

    from fedcore_studies.analyses.base.result import ResultTable
    from fedcore_studies.analyses.regression.blocks import Floats
    from fedcore_studies.analyses.regression.design import DesignColumn


def contrast_spline(
    columns: Sequence[DesignColumn], index: int, knots: Sequence[float]
) -> tuple[Floats, Floats]:
    """Return values of a predictor, and how its main effect's columns differ from the median knot.

    Both are float64, of the shapes (values,) and (values, columns).
    """
    values = np.linspace(knots[0], knots[-1], 101)
    points = np.append(values, np.median(knots))
    # The other columns become constants, which cancel.
    factors = [column.factors if column.predictors == [index] else () for column in columns]
    design = design_matrix(factors, [points] * (index + 1), len(points))
    return values, design[:-1] - design[-1]


def draw_splines(table: ResultTable, ratio: str | None) -> dict[str, Figure]:
    """Draw each effect with its interval. ``ratio`` is the name of its exponential, if any."""
    from matplotlib.figure import Figure

    curves: dict[Any, list[Any]] = {}
    for label, reference, *numbers in table.rows:
        curves.setdefault((label, reference), []).append(numbers)
    measure = (ratio or "difference").replace("_", " ").capitalize()
    figures = {}
    for number, ((label, reference), rows) in enumerate(curves.items(), 1):
        values, *effects = np.array(rows).T
        effect, low, high = np.exp(effects) if ratio else effects
        figure = Figure(figsize=(7, 4), layout="constrained")
        axes = figure.subplots()
        axes.axhline(1 if ratio else 0, color="gray", linewidth=0.8)
        axes.fill_between(values, low, high, alpha=0.2)
        axes.plot(values, effect)
        if ratio and high.max() > 4 * low.min():  # a narrower axis would have too few ticks
            axes.set_yscale("log", base=2)
            axes.yaxis.set_major_formatter("{x:g}")
        axes.set(title=table.title, ylabel=f"{measure}, compared with {reference:g}")
        axes.set_xlabel(label, parse_math=False)
        axes.spines[["top", "right"]].set_visible(False)
        figures[f"spline_{number}"] = figure
    return figures
