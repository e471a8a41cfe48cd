"""Draw the figures of experiments, in the style of the reports. Requires matplotlib."""

from __future__ import annotations

from statistics import mean
from typing import TYPE_CHECKING

from fedcore.reporting.plots import picture, style

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.axes import Axes

    from bench.experiments.experiment import Experiment, Row


_WIDTH_INCHES = 9.0


def draw_figure(experiment: Experiment, rows: Sequence[Row]) -> dict[str, bytes]:
    """Return an experiment's figure as ``png`` and ``svg``. The same rows give the same bytes."""
    with style.styled():
        figure = style.figure(experiment.HEIGHT, _WIDTH_INCHES)
        experiment.draw(figure, rows)
        return picture(figure)


def draw_spread(
    axes: Axes,
    groups: Mapping[float, Sequence[float]],
    label: str,
    color: str,
    *,
    shift: float = 0.0,
) -> None:
    """Draw all values, and a line through the means with bars from minimum to maximum.

    ``groups`` has the values by x position. ``shift`` moves all positions, so that two lines do not
    hide each other.
    """
    positions = sorted(groups)
    for x in positions:
        axes.plot(
            [x + shift] * len(groups[x]),
            groups[x],
            color=color,
            marker="o",
            alpha=0.5,
            linestyle="",
        )
    means = [mean(groups[x]) for x in positions]
    below = [middle - min(groups[x]) for x, middle in zip(positions, means, strict=True)]
    above = [max(groups[x]) - middle for x, middle in zip(positions, means, strict=True)]
    axes.errorbar(
        [x + shift for x in positions],
        means,
        yerr=[below, above],
        color=color,
        capsize=4,
        label=label,
    )
