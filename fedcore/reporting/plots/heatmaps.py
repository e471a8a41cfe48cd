"""Heatmaps of workers by round, with a plot of the median and the range from p10 to p90 above.

With many workers, the heatmap shows only the worst ones. The plot above always includes all.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import matplotlib as mpl
import numpy as np
from matplotlib.colors import LogNorm, Normalize
from matplotlib.ticker import NullFormatter, StrMethodFormatter

from fedcore._util.text import first_names
from fedcore.reporting.plots import style

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import numpy.typing as npt
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.colorbar import Colorbar
    from matplotlib.figure import Figure

    from fedcore.reporting.run_history import RunHistory, WorkerRound, WorkerTotals

_ALL_WORKERS = 60
_WORST_WORKERS = 40
_MAX_COLUMNS = 300
"""With more rounds, each column shows the maximum of several."""
_SLOW = 2.0
"""Workers that are slower than the median by this factor are stragglers, even if no update was
late."""
_LOG_RANGE = 20.0
_ROW_INCHES = 0.17


@dataclass(frozen=True, slots=True)
class _Quantity:
    """A quantity that a heatmap shows."""

    title: str
    unit: str
    value: Callable[[WorkerRound], float | None]
    counts: Callable[[WorkerRound], bool]
    """Whether the plot above includes it."""
    blames: bool
    """Whether late and missing updates are marked."""


_TRIP = _Quantity(
    "Round trips", "seconds", lambda entry: entry.trip_s, lambda entry: entry.accepted, blames=True
)
_EPOCHS = _Quantity(
    "Epochs given to each worker",
    "epochs",
    lambda entry: entry.epochs,
    lambda _: True,
    blames=False,
)


def round_trip(history: RunHistory) -> Figure | None:
    """Draw round trips, or return None if there is no data."""
    return _heatmap(history, _TRIP)


def epochs(history: RunHistory) -> Figure | None:
    """Draw the epochs given to each worker, or return None if there is no data."""
    return _heatmap(history, _EPOCHS)


def stragglers(parts: Sequence[WorkerTotals]) -> list[WorkerTotals]:
    """Return workers that were late or missing, or took more than twice as long as the median
    worker, worst first.
    """
    medians = sorted(part.trip_median_s for part in parts if part.trip_median_s is not None)
    middle = float(np.median(medians)) if medians else float("inf")
    return [
        part
        for part in parts
        if part.late or part.missing or (part.trip_median_s or 0.0) > _SLOW * middle
    ]


def _heatmap(history: RunHistory, quantity: _Quantity) -> Figure | None:
    numbers = sorted({number for entries in history.entries.values() for number in entries})
    everyone = list(history.entries)
    values = _values(history, everyone, numbers, quantity.value)
    if not numbers or np.isnan(values).all():
        return None
    parts = history.worker_totals()
    bad = [part.worker for part in stragglers(parts)] if quantity.blames else []
    shown = (
        everyone
        if len(everyone) <= _ALL_WORKERS
        else [part.worker for part in parts[:_WORST_WORKERS]]
    )
    if not quantity.blames and np.nanmin(values) == np.nanmax(values):
        return _draw_constant(values, numbers, quantity)
    figure = style.figure(2.4 + _ROW_INCHES * max(len(shown), 4))
    band, strip = figure.subplots(
        2, 1, sharex=True, height_ratios=[1.5, _ROW_INCHES * max(len(shown), 4) + 0.1]
    )
    norm = _norm(values)
    band.set_title(quantity.title)
    _draw_band(
        band,
        _masked(history, everyone, numbers, values, quantity),
        numbers,
        quantity,
        logarithmic=isinstance(norm, LogNorm),
    )
    image = _draw_cells(strip, history, shown, numbers, quantity, norm)
    strip.set_yticks(range(len(shown)), shown, fontsize=8.5 if len(shown) <= 24 else 7.5)
    for label in strip.get_yticklabels():
        if label.get_text() in bad:
            label.set_fontweight("bold")
    if len(shown) < len(everyone):
        strip.set_ylabel(f"the {len(shown)} worst of {len(everyone)} workers")
    bar = figure.colorbar(image, ax=strip, pad=0.01, aspect=30, fraction=0.03)
    bar.set_label(quantity.unit)
    _plain(bar)
    style.limit_rounds(strip, numbers)
    if quantity.blames:
        strip.set_xlabel(
            f"round        stragglers: {first_names(bad, 3)}"
            if bad
            else "round        no stragglers"
        )
    return figure


def _draw_constant(
    values: npt.NDArray[np.float64], numbers: Sequence[int], quantity: _Quantity
) -> Figure:
    """Draw only the upper plot, for a value that is the same for all workers and rounds."""
    figure = style.figure(2.2)
    axes = figure.subplots()
    axes.set_title(f"{quantity.title}:\nalways {np.nanmax(values):g}")
    _draw_band(axes, values, numbers, quantity, logarithmic=False)
    axes.tick_params(labelbottom=True)
    style.limit_rounds(axes, numbers)
    return figure


def _values(
    history: RunHistory,
    workers: Sequence[str],
    numbers: Sequence[int],
    value: Callable[[WorkerRound], float | None],
) -> npt.NDArray[np.float64]:
    """Return a float array of shape (workers, rounds), with NaN for missing values."""
    column_of = {number: column for column, number in enumerate(numbers)}
    values = np.full((len(workers), len(numbers)), np.nan)
    for row, worker in enumerate(workers):
        for number, entry in history.entries[worker].items():
            found = value(entry)
            if found is not None:
                values[row, column_of[number]] = found
    return values


def _masked(
    history: RunHistory,
    workers: Sequence[str],
    numbers: Sequence[int],
    values: npt.NDArray[np.float64],
    quantity: _Quantity,
) -> npt.NDArray[np.float64]:
    counted = _values(
        history, workers, numbers, lambda entry: 1.0 if quantity.counts(entry) else None
    )
    return np.where(np.isnan(counted), np.nan, values)


def _norm(values: npt.NDArray[np.float64]) -> Normalize:
    """Return a linear scale from 0, or a logarithmic one if the values differ a lot.

    A few small outliers are ignored.
    """
    low, high = float(np.nanquantile(values, 0.05)), float(np.nanmax(values))
    if low > 0 and high > _LOG_RANGE * low:
        return LogNorm(low, high, clip=True)
    return Normalize(0.0, high or 1.0)


def _draw_band(
    axes: Axes,
    values: npt.NDArray[np.float64],
    numbers: Sequence[int],
    quantity: _Quantity,
    *,
    logarithmic: bool,
) -> None:
    known = ~np.isnan(values).all(axis=0)
    rounds = np.array(numbers)[known]
    low, middle, high = np.nanquantile(values[:, known], [0.1, 0.5, 0.9], axis=0)
    few = len(rounds) <= style.FEW_ROUNDS
    axes.fill_between(
        rounds, low, high, color=style.SKY, alpha=0.45, linewidth=0, label="p10 to p90"
    )
    axes.plot(rounds, middle, color=style.BLUE, marker="o" if few else "", label="median")
    axes.plot(
        rounds,
        np.nanmax(values[:, known], axis=0),
        color=style.VERMILION,
        linestyle=":",
        marker="^" if few else "",
        label="largest",
    )
    if logarithmic:
        axes.set_yscale("log")
        _plain_axis(axes.yaxis)
    else:
        axes.set_ylim(0, None)
    axes.set_ylabel(quantity.unit)
    axes.tick_params(labelbottom=False)
    style.legend(axes)


def _draw_cells(
    axes: Axes,
    history: RunHistory,
    shown: Sequence[str],
    numbers: Sequence[int],
    quantity: _Quantity,
    norm: Normalize,
) -> mpl.cm.ScalarMappable:
    """Draw the cells: colored by value, gray for a task with an unknown value, white for
    no task.
    """
    size = -(-len(numbers) // _MAX_COLUMNS)
    values = _grouped(_values(history, shown, numbers, quantity.value), size)
    given = _grouped(_values(history, shown, numbers, lambda _: 1.0), size)
    missing = _grouped(
        _values(history, shown, numbers, lambda entry: 1.0 if entry.missing else None), size
    )
    late = _grouped(
        _values(
            history,
            shown,
            numbers,
            lambda entry: 1.0 if entry.late and not entry.accepted else None,
        ),
        size,
    )
    first, last = numbers[0] - 0.5, numbers[0] - 0.5 + size * values.shape[1]
    extent = (first, last, len(shown) - 0.5, -0.5)
    pale = mpl.colors.ListedColormap([style.PALE])
    axes.imshow(
        given,
        aspect="auto",
        interpolation="nearest",
        extent=extent,
        cmap=pale,
        norm=Normalize(0, 2),
    )
    image = axes.imshow(
        values, aspect="auto", interpolation="nearest", extent=extent, cmap="cividis_r", norm=norm
    )
    small = 3.0 if values.shape[1] > 80 or len(shown) > 40 else 5.0
    for cells, marker, name in (
        ((late, "o", "late"), (missing, "x", "no update")) if quantity.blames else ()
    ):
        rows, column_indices = np.nonzero(~np.isnan(cells))
        if len(rows):
            at = first + size * (column_indices + 0.5)
            axes.plot(
                at,
                rows,
                linestyle="",
                marker=marker,
                markersize=small,
                color=style.VERMILION,
                markeredgewidth=1.2,
                label=name,
            )
    style.legend(axes)
    axes.grid(visible=False)
    return image


def _grouped(values: npt.NDArray[np.float64], size: int) -> npt.NDArray[np.float64]:
    """Combine groups of columns into their maximum."""
    if size == 1:
        return values
    padded = np.pad(values, ((0, 0), (0, -values.shape[1] % size)), constant_values=np.nan)
    grouped: npt.NDArray[np.float64] = np.fmax.reduce(padded.reshape(len(values), -1, size), axis=2)
    return grouped


def _plain(bar: Colorbar) -> None:
    if isinstance(bar.norm, LogNorm):
        _plain_axis(bar.ax.yaxis)


def _plain_axis(axis: Axis) -> None:
    """Use labels such as 0.5 and 20 instead of powers of ten."""
    axis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axis.set_minor_formatter(NullFormatter())
