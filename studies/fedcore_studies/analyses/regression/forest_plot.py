"""Draw the estimates of a regression. This needs matplotlib."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from matplotlib import rc_context
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, MaxNLocator, NullLocator

if TYPE_CHECKING:
    from fedcore_studies.analyses.base.result import AnalysisResult


@rc_context({"text.parse_math": False})
def draw_forest(result: AnalysisResult, ratio: str | None) -> Figure:
    """Draw each slope with its interval. ``ratio`` names the column of the ratios, if any."""
    table = result.tables["coefficients"]
    rows: list[dict[str, Any]] = [
        dict(zip(table.head, row, strict=True)) for row in table.rows if row[0] != "Intercept"
    ]
    figure = Figure(figsize=(8, 1.4 + 0.35 * len(rows)), layout="constrained")
    figure.suptitle(result.title, wrap=True)
    axes = figure.subplots()
    axes.axvline(1 if ratio else 0, color="gray", linewidth=0.8)

    prefix = "ratio_" if ratio else ""
    for position, row in enumerate(rows):
        estimate = row[ratio or "coefficient"]
        axes.plot(estimate, position, "s", color="C0")
        text = f"{estimate:#.3g}"
        if "ci_low" in row:
            low = row[f"{prefix}ci_low"]
            high = row[f"{prefix}ci_high"]
            axes.hlines(position, low, high)
            text += f" ({low:#.3g} to {high:#.3g})"
        axes.text(1.02, position, text, va="center", transform=axes.get_yaxis_transform())

    if ratio:
        axes.set_xscale("log")
        left, right = axes.get_xlim()
        # In a narrow range, 1 would be the only logarithmic tick.
        if right < 5 * left:
            axes.xaxis.set_major_locator(MaxNLocator(6, steps=(1, 2, 5, 10)))
        else:
            axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if right < 500 * left else (1,)))
        axes.xaxis.set_minor_locator(NullLocator())
        axes.xaxis.set_major_formatter("{x:g}")
    axes.set_yticks(range(len(rows)), [row["label"] for row in rows])
    axes.set(xlabel=table.title, ylim=(len(rows) - 0.5, -0.5))
    axes.spines[["top", "right"]].set_visible(False)
    return figure
