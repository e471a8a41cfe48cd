"""Heatmaps of workers by round, with a plot of the median and the range from p10 to p90 above.

With many workers, the heatmap shows only the worst ones. The plot above always includes all.
"""

from __future__ import annotations

import math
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
    from matplotlib.figure import Figure

    from fedcore.reporting.run_history import RunHistory, WorkerTotals
    from fedcore.reporting.worker_rounds import WorkerRound

_ALL_WORKERS = 60
_WORST_WORKERS = 40
_MAX_COLUMNS = 300
"""With more rounds, each column shows the maximum of several."""
_SLOW = 2.0
"""Workers that are slower than the median by this factor are stragglers, even if no update was
late."""
_LOG_RANGE = 20.0
"""If the values differ by more than this factor, the scale is logarithmic."""
_MIN_ROWS = 4
_ROW_INCHES = 0.17


@dataclass(frozen=True, slots=True)
class _Quantity:
    """A quantity that a heatmap shows."""

    title: str
    unit: str
    value: Callable[[WorkerRound], float | None]
    band_value: Callable[[WorkerRound], float | None]
    """The value for the plot above the heatmap."""
    marks_stragglers: bool
    """Whether stragglers, late updates and missing ones are marked."""


_TRIP = _Quantity(
    "Round trips",
    "seconds",
    value=lambda entry: entry.trip_s,
    band_value=lambda entry: entry.trip_s if entry.accepted else None,
    marks_stragglers=True,
)
_EPOCHS = _Quantity(
    "Epochs given to each worker",
    "epochs",
    value=lambda entry: entry.epochs,
    band_value=lambda entry: entry.epochs,
    marks_stragglers=False,
)


def round_trip(history: RunHistory) -> Figure | None:
    """Draw round trips, or return None if there is no data."""
    return _heatmap(history, _TRIP)


def epochs(history: RunHistory) -> Figure | None:
    """Draw the epochs given to each worker, or return None if there is no data."""
    return _heatmap(history, _EPOCHS)


def stragglers(workers: Sequence[WorkerTotals]) -> list[WorkerTotals]:
    """Return the workers that were late, missing, or over twice as slow as the median worker."""
    medians = [totals.trip_median_s for totals in workers if totals.trip_median_s is not None]
    typical = float(np.median(medians)) if medians else math.inf
    return [
        totals
        for totals in workers
        if totals.late or totals.missing or (totals.trip_median_s or 0.0) > _SLOW * typical
    ]


def _heatmap(history: RunHistory, quantity: _Quantity) -> Figure | None:
    """Draw a heatmap of a quantity by worker and round, or return None if there is no data.

    Above the heatmap's cells is the band: a plot of the quantity's spread over all workers.
    """
    rounds_with_orders: set[int] = set()
    for entries_by_round in history.entries.values():
        rounds_with_orders.update(entries_by_round.keys())
    round_numbers = sorted(rounds_with_orders)
    everyone = list(history.entries)
    values = _values(history, everyone, round_numbers, quantity.value)
    if not round_numbers or np.isnan(values).all():
        return None
    # If all values are equal and there are no stragglers to mark, a heatmap would show nothing.
    if not quantity.marks_stragglers and np.nanmin(values) == np.nanmax(values):
        return None

    # Choose the workers to show, and make the figure tall enough for their rows.
    worst_first = history.worker_totals()
    shown = everyone
    if len(everyone) > _ALL_WORKERS:
        shown = [totals.worker for totals in worst_first[:_WORST_WORKERS]]
    cells_inches = _ROW_INCHES * max(len(shown), _MIN_ROWS)
    figure = style.figure(2.4 + cells_inches)
    band, cells = figure.subplots(2, 1, sharex=True, height_ratios=[1.5, cells_inches + 0.1])
    norm = _color_scale(values)
    is_logarithmic = isinstance(norm, LogNorm)

    band.set_title(quantity.title)
    # The band may use fewer values than the cells, such as only those of accepted updates.
    band_values = _values(history, everyone, round_numbers, quantity.band_value)
    _draw_band(band, band_values, round_numbers, quantity, logarithmic=is_logarithmic)

    image = _draw_cells(cells, history, shown, round_numbers, quantity, norm)
    font_size = 8.5 if len(shown) <= 24 else 7.5
    cells.set_yticks(range(len(shown)), shown, fontsize=font_size)
    if len(shown) < len(everyone):
        cells.set_ylabel(f"the {len(shown)} worst of {len(everyone)} workers")
    color_bar = figure.colorbar(image, ax=cells, pad=0.01, aspect=30, fraction=0.03)
    color_bar.set_label(quantity.unit)
    if is_logarithmic:
        _plain_axis(color_bar.ax.yaxis)
    style.limit_rounds(cells, round_numbers)
    if quantity.marks_stragglers:
        _name_stragglers(cells, [totals.worker for totals in stragglers(worst_first)])
    return figure


def _name_stragglers(axes: Axes, names: Sequence[str]) -> None:
    """Print their names in bold, and list the first ones below the plot."""
    for label in axes.get_yticklabels():
        if label.get_text() in names:
            label.set_fontweight("bold")
    remark = f"stragglers: {first_names(names, 3)}" if names else "no stragglers"
    axes.set_xlabel(f"round        {remark}")


def _values(
    history: RunHistory,
    workers: Sequence[str],
    round_numbers: Sequence[int],
    get_value: Callable[[WorkerRound], float | None],
) -> npt.NDArray[np.float64]:
    """Return a float array of shape (workers, rounds), with NaN for missing values."""
    column_of = {number: column for column, number in enumerate(round_numbers)}
    values = np.full((len(workers), len(round_numbers)), np.nan)
    for row, worker in enumerate(workers):
        for number, entry in history.entries[worker].items():
            value = get_value(entry)
            if value is not None:
                values[row, column_of[number]] = value
    return values


def _color_scale(values: npt.NDArray[np.float64]) -> Normalize:
    """Return a linear scale from 0, or a logarithmic one if the values differ a lot.

    A few small outliers are ignored.
    """
    low = float(np.nanquantile(values, 0.05))
    high = float(np.nanmax(values))
    if low > 0 and high > _LOG_RANGE * low:
        return LogNorm(low, high, clip=True)
    return Normalize(0.0, high or 1.0)


def _draw_band(
    axes: Axes,
    values: npt.NDArray[np.float64],
    round_numbers: Sequence[int],
    quantity: _Quantity,
    *,
    logarithmic: bool,
) -> None:
    """Draw the median, the range from p10 to p90, and the maximum over the workers, by round."""
    # `values` has a row for each worker and a column for each round. Skip the empty columns.
    has_values = ~np.isnan(values).all(axis=0)
    rounds = np.array(round_numbers)[has_values]
    values = values[:, has_values]
    low, middle, high = np.nanquantile(values, [0.1, 0.5, 0.9], axis=0)
    largest = np.nanmax(values, axis=0)
    has_markers = len(rounds) <= style.FEW_ROUNDS
    axes.fill_between(
        rounds, low, high, color=style.SKY, alpha=0.45, linewidth=0, label="p10 to p90"
    )
    marker = "o" if has_markers else ""
    axes.plot(rounds, middle, color=style.BLUE, marker=marker, label="median")
    marker = "^" if has_markers else ""
    axes.plot(rounds, largest, color=style.VERMILION, linestyle=":", marker=marker, label="largest")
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
    round_numbers: Sequence[int],
    quantity: _Quantity,
    norm: Normalize,
) -> mpl.cm.ScalarMappable:
    """Draw a cell for each shown worker and round, and return the image for the color bar.

    A cell is colored by its value. It is gray if the worker had an order but the value is unknown,
    and white if the worker had no order.
    """
    # In a long run, several rounds share a column, which shows their maximum.
    rounds_per_column = math.ceil(len(round_numbers) / _MAX_COLUMNS)

    def cells_of(get_value: Callable[[WorkerRound], float | None]) -> npt.NDArray[np.float64]:
        """Return an array of shape (shown workers, columns), with NaN where there is no value."""
        return _max_of_column_groups(
            _values(history, shown, round_numbers, get_value), rounds_per_column
        )

    values = cells_of(quantity.value)
    _, column_count = values.shape
    # Rounds and rows are centered on whole numbers, so the edges of the image are at halves.
    left = round_numbers[0] - 0.5
    right = left + rounds_per_column * column_count
    top = -0.5
    bottom = len(shown) - 0.5
    extent = (left, right, bottom, top)

    # Paint the cells of all orders gray, then paint the values over them. NaN is transparent, so
    # the gray remains wherever an order has no value.
    order_cells = cells_of(lambda _entry: 1.0)
    axes.imshow(
        order_cells,
        aspect="auto",
        interpolation="nearest",
        extent=extent,
        cmap=mpl.colors.ListedColormap([style.PALE]),
        norm=Normalize(0, 2),  # any range will do, because there is only one color
    )
    image = axes.imshow(
        values, aspect="auto", interpolation="nearest", extent=extent, cmap="cividis_r", norm=norm
    )

    # Put a marker on each cell whose update was late or missing.
    if quantity.marks_stragglers:
        is_crowded = column_count > 80 or len(shown) > 40
        marker_size = 3.0 if is_crowded else 5.0
        late = cells_of(lambda entry: 1.0 if entry.only_late else None)
        missing = cells_of(lambda entry: 1.0 if entry.missing else None)
        for marked, marker, label in ((late, "o", "late"), (missing, "x", "no update")):
            rows, columns = np.nonzero(~np.isnan(marked))
            if len(rows):
                axes.plot(
                    left + rounds_per_column * (columns + 0.5),
                    rows,
                    linestyle="",
                    marker=marker,
                    markersize=marker_size,
                    color=style.VERMILION,
                    markeredgewidth=1.2,
                    label=label,
                )
    style.legend(axes)
    axes.grid(visible=False)
    return image


def _max_of_column_groups(values: npt.NDArray[np.float64], size: int) -> npt.NDArray[np.float64]:
    """Combine groups of columns into their maximum."""
    if size == 1:
        return values
    missing_columns = -values.shape[1] % size  # in the last group
    padded = np.pad(values, ((0, 0), (0, missing_columns)), constant_values=np.nan)
    grouped: npt.NDArray[np.float64] = np.fmax.reduce(padded.reshape(len(values), -1, size), axis=2)
    return grouped


def _plain_axis(axis: Axis) -> None:
    """Use labels such as 0.5 and 20 instead of powers of ten."""
    axis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axis.set_minor_formatter(NullFormatter())
