"""Plots by round."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from matplotlib.ticker import MaxNLocator

from fedcore.protocol.reasons import Outcome
from fedcore.reporting.incidents import FAULTS
from fedcore.reporting.plots import style

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from fedcore.reporting.run_history import RunHistory

_UNITS = ((1e9, "GB"), (1e6, "MB"), (1e3, "kB"))
_MARKS = {
    "coordinator_resumed": ("v", style.BLACK),
    "worker_restarted": ("^", style.GREEN),
    "worker_lost": ("x", style.VERMILION),
    "worker_left": ("<", style.GREY),
    "update_rejected": ("s", style.ORANGE),
    "update_declined": (">", style.SKY),
    "deadline_missed": ("d", style.PURPLE),
    "precision_lost": ("P", style.ORANGE),
    "quorum_lost": ("X", style.VERMILION),
    "ended": ("X", style.BLACK),
}


def quorum(history: RunHistory) -> Figure | None:
    """Draw accepted, late and required updates, or return None if there is no data."""
    if not history.rounds:
        return None
    numbers = [row["round"] for row in history.rounds]
    late_by_round = history.late_by_round()
    accepted = [float(row["accepted"] or 0) for row in history.rounds]
    late = [float(late_by_round.get(number, 0)) for number in numbers]
    required = [row["required"] for row in history.rounds]
    figure = style.figure(3.2)
    axes = figure.subplots()
    axes.set_title("Updates and quorum")
    style.columns(axes, numbers, accepted, color=style.BLUE, label="accepted")
    if any(late):
        style.columns(
            axes, numbers, late, on=accepted, color=style.ORANGE, hatch="////", label="late"
        )
    _steps(axes, numbers, required, color=style.VERMILION, linestyle="--", label="required")
    _steps(
        axes,
        numbers,
        [row["participants"] for row in history.rounds],
        color=style.GREY,
        linestyle=":",
        label="selected",
    )
    axes.set_ylim(0, None)
    axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set_ylabel("updates")
    style.legend(axes)
    style.limit_rounds(axes, numbers)
    return figure


def round_duration(history: RunHistory) -> Figure | None:
    """Draw the duration of rounds, with incidents above, or return None if there is no data."""
    if not history.rounds:
        return None
    present = [kind for kind in FAULTS if any(one.kind == kind for one in history.incidents)]
    figure = style.figure(3.0 + 0.26 * len(present))
    if present:
        lanes, axes = figure.subplots(2, 1, sharex=True, height_ratios=[0.26 * len(present), 2.4])
        _lanes(lanes, history, present)
        lanes.set_title("Rounds and incidents")
    else:
        axes = figure.subplots()
        axes.set_title("Rounds")
    looks: dict[str | None, dict[str, Any]] = {
        Outcome.FULL: {"color": style.BLUE, "label": "all updates"},
        Outcome.QUORUM: {"color": style.SKY, "hatch": "//", "label": "quorum"},
        Outcome.ABORTED: {"color": style.GREY, "hatch": "xx", "label": "aborted"},
    }
    outages = [history.outages.get(row["round"], 0.0) for row in history.rounds]
    numbers = [row["round"] for row in history.rounds]
    for outcome, look in looks.items():
        seconds = [
            (row["duration_s"] or 0.0) if row["outcome"] == outcome else 0.0
            for row in history.rounds
        ]
        if any(seconds):
            style.columns(axes, numbers, seconds, on=outages, edgecolor="white", **look)
    if any(outages):
        style.columns(
            axes,
            numbers,
            outages,
            color=style.PALE,
            edgecolor=style.GREY,
            hatch="\\\\",
            label="until reopened",
        )
    axes.set_ylim(0, None)
    axes.set_ylabel("seconds")
    style.legend(axes)
    style.limit_rounds(axes, numbers)
    return figure


def traffic(history: RunHistory) -> Figure | None:
    """Draw the bytes transferred in each round, or return None if there is no data."""
    known = [
        row
        for row in history.rounds
        if row["bytes_sent"] is not None or row["bytes_received"] is not None
    ]
    if not known:
        return None
    maximum = max(max(row["bytes_sent"] or 0, row["bytes_received"] or 0) for row in known)
    scale, unit = next(((size, name) for size, name in _UNITS if maximum >= size), (1.0, "B"))
    figure = style.figure(3.0)
    axes = figure.subplots()
    axes.set_title("Transferred data")
    for key, name, look in (
        ("bytes_sent", "sent", style.SERIES[0]),
        ("bytes_received", "received", style.SERIES[1]),
    ):
        style.line(
            axes,
            {row["round"]: row[key] / scale for row in known if row[key] is not None},
            look,
            name,
        )
    axes.set_ylim(0, None)
    axes.set_ylabel(f"{unit} per round")
    style.legend(axes)
    style.limit_rounds(axes, [row["round"] for row in known])
    return figure


def _steps(axes: Axes, numbers: Sequence[int], values: Sequence[float | None], **look: Any) -> None:
    """Draw a line with a step for each round."""
    edges = [number + side for number in numbers for side in (-0.5, 0.5)]
    heights = [
        float("nan") if value is None else float(value) for value in values for _ in range(2)
    ]
    axes.plot(edges, heights, **look)


def _lanes(axes: Axes, history: RunHistory, kinds: Sequence[str]) -> None:
    """Mark incidents by round, with a lane for each kind, and a number if there are several."""
    for lane, kind in enumerate(kinds):
        counts: dict[int, int] = {}
        for one in history.incidents:
            if one.kind == kind:
                counts[max(one.round, 1)] = counts.get(max(one.round, 1), 0) + 1
        marker, color = _MARKS[kind]
        axes.plot(
            list(counts),
            [lane] * len(counts),
            linestyle="",
            marker=marker,
            color=color,
            markersize=7,
            clip_on=False,
        )
        if len(counts) <= style.FEW_ROUNDS:
            for number, count in counts.items():
                if count > 1:
                    axes.annotate(
                        str(count),
                        (number, lane),
                        xytext=(6, 0),
                        textcoords="offset points",
                        va="center",
                        fontsize=8.5,
                    )
    axes.set_yticks(range(len(kinds)), [FAULTS[kind] for kind in kinds])
    axes.set_ylim(-0.6, len(kinds) - 0.4)
    axes.grid(visible=True, axis="both")
    axes.tick_params(length=0, labelbottom=False)
    for spine in axes.spines.values():
        spine.set_visible(False)
