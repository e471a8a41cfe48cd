"""Draw the plots of a run as PNG and SVG. Requires matplotlib (the extra ``report``).

Read `style` first, which all plots share. Each of the other modules draws one family of plots.
"""

from __future__ import annotations

import io
from typing import TYPE_CHECKING, Any

from fedcore.reporting.model_plots import model_plots
from fedcore.reporting.plots import rounds, style, worker_round_trips
from fedcore.reporting.plots.model import draw_model

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from matplotlib.figure import Figure

    from fedcore.reporting.model_plots import ModelPlot
    from fedcore.reporting.run_history import RunHistory

__all__ = ["PLOTS", "draw", "draw_models", "picture"]

PLOTS: dict[str, Callable[[RunHistory], Figure | None]] = {
    "round_trip": worker_round_trips.round_trip,
    "quorum": rounds.quorum,
    "round_duration": rounds.round_duration,
    "epochs": worker_round_trips.epochs,
    "bytes": rounds.traffic,
}
"""Plots of the operations by file name, in the order of the report. A plot without data, or with
nothing but a constant, is left out."""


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
