"""The common style of all plots.

The colors are those of Okabe and Ito, *Color Universal Design* (2008), which are suitable for
color-blind readers. Hatches, dashes and markers differ too. Figures are created without pyplot,
which would look for a display and share state.
"""

from __future__ import annotations

from contextlib import contextmanager
from textwrap import fill
from typing import TYPE_CHECKING, Any

import matplotlib as mpl
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from fedcore._util.text import printable

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from matplotlib.axes import Axes

BLACK = "#222222"
GREY = "#767676"
PALE = "#e4e4e4"
BLUE = "#0072b2"
ORANGE = "#e69f00"
GREEN = "#009e73"
VERMILION = "#d55e00"
SKY = "#56b4e9"
PURPLE = "#cc79a7"
SERIES = (
    (BLUE, "-", "o"),
    (ORANGE, "--", "s"),
    (GREEN, "-.", "^"),
    (VERMILION, ":", "D"),
    (SKY, "-", "v"),
    (PURPLE, "--", "P"),
)
"""Colour, dash and marker of the lines in a plot."""
DPI = 180
WIDTH_INCHES = 5.4
"""Narrow, so that the text can be read on a phone. A wide page has two plots in a row."""
FEW_ROUNDS = 60
"""Up to this number of rounds, each has its own bar and marker."""

_STYLE: Any = {
    "font.family": "DejaVu Sans",  # part of matplotlib
    "font.size": 10.5,
    "axes.titlesize": 12,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.edgecolor": GREY,
    "axes.labelcolor": BLACK,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.axisbelow": True,
    "grid.color": PALE,
    "xtick.color": BLACK,
    "ytick.color": BLACK,
    "xtick.labelsize": 9.5,
    "ytick.labelsize": 9.5,
    "hatch.linewidth": 0.7,
    "legend.frameon": False,
    "legend.fontsize": 9,
    "lines.linewidth": 1.8,
    "lines.markersize": 4.5,
    "figure.facecolor": "white",
    "savefig.facecolor": "white",
    "figure.constrained_layout.w_pad": 0.1,  # the width of text differs between the formats
    "svg.hashsalt": "fedcore",  # the same run gives the same file
}


_LEGEND_POINTS = 22
"""Height of a legend and its margins."""


@contextmanager
def styled() -> Iterator[None]:
    """Use this style, and ignore the user's matplotlibrc."""
    with mpl.rc_context():
        mpl.rcdefaults()
        mpl.rcParams.update(_STYLE)
        yield


def figure(height: float, width: float = WIDTH_INCHES) -> Figure:
    """Return an empty figure. ``height`` and ``width`` are in inches."""
    empty = Figure(figsize=(width, height), dpi=DPI, layout="constrained")
    FigureCanvasAgg(empty)  # attaches itself to the figure
    return empty


def titled_axes(title: str, height: float) -> tuple[Figure, Axes]:
    """Return a figure with one empty plot. ``height`` is in inches."""
    whole = figure(height)
    axes = whole.subplots()
    axes.set_title(title)
    return whole, axes


def literal(text: str, width: int = 28) -> str:
    """Wrap a name that the user chose at ``width`` characters, and keep it from being a formula."""
    return fill(printable(text), width, max_lines=3, placeholder="...").replace("$", r"\$")


def line(axes: Axes, points: Mapping[int, float], look: tuple[str, str, str], label: str) -> None:
    """Draw values by round. ``look`` is one of `SERIES`."""
    color, dash, marker = look
    if len(points) > FEW_ROUNDS:
        marker = ""
    axes.plot(
        list(points), list(points.values()), color=color, linestyle=dash, marker=marker, label=label
    )


def legend(axes: Axes) -> None:
    """Add a legend between the title and the plot, if there are labels."""
    handles, _labels = axes.get_legend_handles_labels()
    if not handles:
        return
    axes.legend(
        loc="lower left",
        bbox_to_anchor=(0.0, 1.0),
        ncols=5,
        borderaxespad=0.2,
        borderpad=0.2,
        handlelength=2,
        columnspacing=1.2,
    )
    # Move the title up, above the legend.
    title = axes.get_title(loc="left")
    if title:
        axes.set_title(title, pad=_LEGEND_POINTS)


def limit_rounds(axes: Axes, numbers: Sequence[int]) -> None:
    """Set the range of the horizontal axis, with integer ticks."""
    axes.set_xlim(min(numbers, default=1) - 0.6, max(numbers, default=1) + 0.6)
    axes.xaxis.set_major_locator(MaxNLocator(nbins=10, integer=True))
    axes.set_xlabel("round")


def columns(
    axes: Axes,
    numbers: Sequence[int],
    heights: Sequence[float],
    *,
    on: Sequence[float] | None = None,
    **look: Any,
) -> None:
    """Draw a bar for each round in ``numbers``, or one filled area if there are many rounds.

    ``on`` has the heights at which the bars start, for stacking. ``look`` is passed to matplotlib.
    """
    base = list(on) if on is not None else [0.0] * len(numbers)
    if len(numbers) <= FEW_ROUNDS:
        axes.bar(numbers, heights, bottom=base, width=0.72, linewidth=0, **look)
        return
    tops = [low + height for low, height in zip(base, heights, strict=True)]
    axes.fill_between(numbers, base, tops, step="mid", linewidth=0, **look)
