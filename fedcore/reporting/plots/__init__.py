"""Draw the plots of a run as PNG and SVG. Requires matplotlib (the extra ``report``).

Read `style` first, which all plots share. Each of the other modules draws one family of plots.
"""

from __future__ import annotations

import io
from itertools import chain
from typing import TYPE_CHECKING, Any

from fedcore.reporting.model_plots import model_plots
from fedcore.reporting.plots import comparison, rounds, style, worker_round_trips
from fedcore.reporting.plots.model import draw_model
from fedcore.spec.main_metric import main_first

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from matplotlib.figure import Figure

    from fedcore.reporting.model_plots import ModelPlot
    from fedcore.reporting.run_history import RunHistory

__all__ = ["PLOTS", "draw", "draw_compared", "draw_models", "picture"]

PLOTS: dict[str, Callable[[RunHistory], Figure | None]] = {
    "round_trip": worker_round_trips.round_trip,
    "quorum": rounds.quorum,
    "round_duration": rounds.round_duration,
    "epochs": worker_round_trips.epochs,
    "bytes": rounds.traffic,
}
"""Plots of the operations by file name, in the order of the report. A plot without data is left
out."""
_MAX_COMPARED_METRICS = 6


def draw(history: RunHistory) -> dict[str, dict[str, bytes]]:
    """Return all plots for which there is data, by name, each as ``png`` and ``svg``."""
    pictures = draw_models(model_plots(history, taken=PLOTS))
    with style.styled():
        for name, draw_figure in PLOTS.items():
            figure = draw_figure(history)
            if figure is not None:
                pictures[name] = picture(figure)
    return pictures


def draw_models(plots: Mapping[str, ModelPlot]) -> dict[str, dict[str, bytes]]:
    """Return the plots of the model, as in `draw`."""
    with style.styled():
        return {name: picture(draw_model(plot)) for name, plot in plots.items()}


def draw_compared(histories: Mapping[str, Sequence[RunHistory]]) -> dict[str, dict[str, bytes]]:
    """Return plots that compare settings, as in `draw`.

    ``histories`` has the runs of each setting, by its name.
    """
    all_runs = list(chain.from_iterable(histories.values()))
    # Plot the metrics of all runs, starting with the first main metric that any run names.
    main = next((run.main_metric for run in all_runs if run.main_metric), None)
    names = set(chain.from_iterable(run.metric_names for run in all_runs))
    metrics = main_first(names, main)[:_MAX_COMPARED_METRICS]

    curves_over_time = {}
    durations = {}
    round_trips = {}
    for setting, runs in histories.items():
        curves_over_time[setting] = [_curve_by_seconds(run, main or "") for run in runs]
        durations[setting] = [_round_durations(run) for run in runs]
        round_trips[setting] = list(chain.from_iterable(run.trips() for run in runs))

    with style.styled():
        figures = {}
        for position, metric in enumerate(metrics):
            curves = {
                setting: [run.curve(metric) for run in runs] for setting, runs in histories.items()
            }
            figures[f"metric_{position}"] = comparison.lines(
                curves, style.literal(metric), "completed rounds", y_label=""
            )
        figures["in_time"] = comparison.lines(
            curves_over_time,
            style.literal(f"{main} over time"),
            "seconds since the start",
            y_label="",
        )
        figures["round_duration"] = comparison.lines(
            durations, "Rounds", "round", "seconds", from_zero=True
        )
        figures["round_trip"] = comparison.spreads(round_trips, "Round trips", "seconds")
        return {name: picture(figure) for name, figure in figures.items() if figure is not None}


def _curve_by_seconds(run: RunHistory, metric: str) -> dict[float, float]:
    return {
        run.measured_at[version]: value
        for version, value in run.curve(metric).items()
        if version in run.measured_at
    }


def _round_durations(run: RunHistory) -> dict[int, float]:
    return {row["round"]: row["duration_s"] for row in run.rounds if row["duration_s"] is not None}


def picture(figure: Figure) -> dict[str, bytes]:
    """Return a figure as PNG and SVG, without a date, so that the same run gives the same bytes."""
    engine = figure.get_layout_engine()
    # Compute the layout once for both formats, because it takes half the time.
    if engine is not None:
        engine.execute(figure)
        # "none" would leave a placeholder, for which savefig draws everything twice
        figure.set_layout_engine(None)
    return {
        "png": _saved(figure, format="png", dpi=style.DPI, metadata={"Software": None}),
        "svg": _saved(figure, format="svg", metadata={"Date": None}),
    }


def _saved(figure: Figure, **how: Any) -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, **how)
    return buffer.getvalue()
