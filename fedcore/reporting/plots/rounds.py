"""Plots by round."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from matplotlib.ticker import MaxNLocator

from fedcore.protocol.reasons import Outcome
from fedcore.reporting.html_page import byte_unit
from fedcore.reporting.incidents import FAULTS
from fedcore.reporting.plots import style

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from fedcore.reporting.run_history import RunHistory

_LANE_INCHES = 0.26
_OUTCOME_LOOKS: dict[Outcome, dict[str, Any]] = {
    Outcome.FULL: {"color": style.BLUE, "label": "all updates"},
    Outcome.QUORUM: {"color": style.SKY, "hatch": "//", "label": "quorum"},
    Outcome.ABORTED: {"color": style.GREY, "hatch": "xx", "label": "aborted"},
}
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
    """Draw accepted, late and required updates, or return None if all rounds were complete."""
    if not history.rounds:
        return None
    numbers = [row["round"] for row in history.rounds]
    late_by_round = history.late_by_round()
    accepted = [float(row["accepted"] or 0) for row in history.rounds]
    late = [float(late_by_round.get(number, 0)) for number in numbers]
    required = [row["required"] for row in history.rounds]
    selected = [row["participants"] for row in history.rounds]
    is_uneventful = accepted == selected and len(set(accepted)) == 1 and not any(late)
    if is_uneventful:
        return None
    figure, axes = style.titled_axes("Updates and quorum", 3.2)
    style.columns(axes, numbers, accepted, color=style.BLUE, label="accepted")
    if any(late):
        style.columns(
            axes, numbers, late, on=accepted, color=style.ORANGE, hatch="////", label="late"
        )
    _steps(axes, numbers, required, color=style.VERMILION, linestyle="--", label="required")
    _steps(axes, numbers, selected, color=style.GREY, linestyle=":", label="selected")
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
    occurred = {incident.kind for incident in history.incidents}
    kinds = [kind for kind in FAULTS if kind in occurred]
    lanes_inches = _LANE_INCHES * len(kinds)
    figure = style.figure(3.0 + lanes_inches)
    # Each kind of fault that has occurred gets a lane: a row of markers above the bars.
    if kinds:
        lanes, axes = figure.subplots(2, 1, sharex=True, height_ratios=[lanes_inches, 2.4])
        _lanes(lanes, history, kinds)
        lanes.set_title("Rounds and incidents")
    else:
        axes = figure.subplots()
        axes.set_title("Rounds")

    # A round's bar is styled by the round's outcome. It is stacked on a bar for the round's outage,
    # which is the time that was lost to restarts of the coordinator.
    numbers = [row["round"] for row in history.rounds]
    outages = [history.outages.get(number, 0.0) for number in numbers]
    for outcome, look in _OUTCOME_LOOKS.items():
        # Rounds with another outcome get a bar of height 0.
        seconds = [_duration_if(outcome, row) for row in history.rounds]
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


def _duration_if(outcome: Outcome, row: Mapping[str, Any]) -> float:
    """Return the duration of a round if it has this outcome, otherwise 0."""
    if row["outcome"] != outcome:
        return 0.0
    return row["duration_s"] or 0.0


def traffic(history: RunHistory) -> Figure | None:
    """Draw the bytes transferred in each round, or return None if they hardly vary."""
    sent = _by_round(history, "bytes_sent")
    received = _by_round(history, "bytes_received")
    if not (_varies(sent) or _varies(received)):
        return None
    scale, unit = byte_unit(max([*sent.values(), *received.values()]))
    figure, axes = style.titled_axes("Transferred data", 3.0)
    curves = {"sent": sent, "received": received}
    for position, (label, bytes_by_round) in enumerate(curves.items()):
        points = {number: value / scale for number, value in bytes_by_round.items()}
        style.line(axes, points, style.SERIES[position], label)
    axes.set_ylim(0, None)
    axes.set_ylabel(f"{unit} per round")
    style.legend(axes)
    style.limit_rounds(axes, [*sent, *received])
    return figure


def _varies(bytes_by_round: dict[int, float]) -> bool:
    """Return whether the rounds differ, apart from the first, which includes the initial model."""
    later = [value for number, value in bytes_by_round.items() if number > 1]
    return bool(later) and min(later) < 0.99 * max(later)


def _by_round(history: RunHistory, column: str) -> dict[int, float]:
    return {row["round"]: row[column] for row in history.rounds if row[column] is not None}


def _steps(axes: Axes, numbers: Sequence[int], values: Sequence[float | None], **look: Any) -> None:
    """Draw a line with a step for each round."""
    edges = []
    heights = []
    for number, value in zip(numbers, values, strict=True):
        height = float("nan") if value is None else float(value)  # NaN leaves a gap
        edges += [number - 0.5, number + 0.5]
        heights += [height, height]
    axes.plot(edges, heights, **look)


def _lanes(axes: Axes, history: RunHistory, kinds: Sequence[str]) -> None:
    """Draw a row of markers (a lane) for each kind of incident, at the rounds where it occurred.

    If a round has several incidents of a kind, their number is written beside the marker.
    """
    for lane, kind in enumerate(kinds):
        # Incidents before the first round are shown in round 1.
        counts = Counter(
            max(incident.round, 1) for incident in history.incidents if incident.kind == kind
        )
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
        has_room_for_numbers = len(counts) <= style.FEW_ROUNDS
        if has_room_for_numbers:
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
