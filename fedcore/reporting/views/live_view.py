"""The live view of a job on a terminal, drawn on stderr."""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Self

from rich.console import ConsoleDimensions, Group, RenderableType
from rich.control import Control
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.segment import ControlType, Segment
from rich.table import Table
from rich.text import Text

from fedcore._util.text import metric_value, printable
from fedcore.protocol.events import Event, FaultInjected
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.round_outlook import percent
from fedcore.reporting.views.worker_status import SIGNS, WorkerStatus
from fedcore.spec.main_metric import TRAIN_PREFIX, main_first

if TYPE_CHECKING:
    from rich.console import Console

    from fedcore.protocol.progress_response import WorkerProgress
    from fedcore.reporting.views.live_state import LiveState

_SHOWN_WORKERS = 20
_REFRESH_SECONDS = 0.1
_TWO_COLUMNS_WIDTH = 96
_BARS = "▂▃▄▅▆▇█"
_SPARKS = 24
_MIN_NAME_WIDTH = 11
_WORKER_BAR_WIDTH = 10
_WORK_WIDTHS = (8, 12, 13)
"""Of an order's duration, its epochs, and the privacy budget spent."""


class LiveView:
    """Draws the state of a job, at most ten times a second, below a header line."""

    refresh_seconds: float | None = _REFRESH_SECONDS

    def __init__(self, console: Console, state: LiveState, header: str) -> None:
        self._state = state
        self._header = header
        self._console = console
        self._drawn_at = 0.0
        self._width = console.width
        self._live = Live(console=console, auto_refresh=False)

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._draw()
        self._live.stop()

    def event(self, event: Event) -> None:
        """Update the state with an event."""
        self._state.feed(event)
        if isinstance(event, FaultInjected):
            self._console.print(
                Text(f"killed {event.kill} in round {event.round}, as requested", style="yellow")
            )

    def refresh(self) -> None:
        """Redraw the current state, unless it was just drawn."""
        now = time.monotonic()
        if now - self._drawn_at >= _REFRESH_SECONDS:
            self._drawn_at = now
            self._draw()

    def _draw(self) -> None:
        with suppress(OSError, ValueError):  # not a terminal
            columns, rows = os.get_terminal_size(self._console.file.fileno())
            if columns:
                # Keep the size fixed during this redraw.
                self._console.size = ConsoleDimensions(columns, rows)
        if self._console.width != self._width:
            self._erase_wrapped_lines()
            self._width = self._console.width
        self._live.update(
            render(self._state, self._header, datetime.now(UTC), self._console.width), refresh=True
        )

    def _erase_wrapped_lines(self) -> None:
        """Erase the rows that the previous frame has gained because the terminal was narrowed."""
        old_options = self._console.options.update_width(self._width)
        lines = self._console.render_lines(self._live.renderable, old_options, pad=False)
        extra_rows = 0
        for line in lines:
            rows = math.ceil(Segment.get_line_length(line) / self._console.width)
            extra_rows += max(rows - 1, 0)
        for _ in range(extra_rows):
            self._console.control(
                Control((ControlType.ERASE_IN_LINE, 2), (ControlType.CURSOR_UP, 1))
            )


def render(state: LiveState, header: str, now: datetime, width: int) -> RenderableType:
    """Draw the whole view: the header, the progress, the metrics, warnings and the workers."""
    lines: list[RenderableType] = [
        Text(header, style="bold", overflow="ellipsis", no_wrap=True),
        _progress(state, now, width),
    ]
    others = _other_metrics(state)
    if others:
        lines.append(Text(others, style="dim", overflow="ellipsis", no_wrap=True))
    outlook = state.outlook()
    if outlook:
        lines.append(Text(f"  {outlook}"))
    warning = state.warning(now)
    if warning:
        lines.append(Text(warning, style="yellow"))
    lines.append(_workers(state, now, width))
    lines += [Text(remark, style="yellow") for remark in state.remarks()]
    return Group(*lines)


def _progress(state: LiveState, now: datetime, width: int) -> RenderableType:
    """Draw the line with the round, the progress bar, the main metric and the remaining time."""
    line = Text(state.progress(now))
    if state.main_metric is not None:
        versions = sorted(state.main_values)
        values = [state.main_values[version] for version in versions]
        latest = f"{metric_value(values[-1])} (round {versions[-1]})"
        line.append(f"    {printable(state.main_metric)} {latest} ")
        line.append(sparkline(values), style="cyan")
    remaining = state.remaining(now)
    if remaining:
        line.append(f"    {remaining}", style="dim")
    bar_width = 28 if width >= _TWO_COLUMNS_WIDTH else 12
    bar = ProgressBar(total=state.rounds, completed=state.done, width=bar_width)
    row = Table.grid(padding=(0, 1))
    row.add_row(f"Round {state.round}/{state.rounds}", bar, line)
    return row


def _other_metrics(state: LiveState) -> str:
    """Describe the best value of the main metric, and the latest values of the others."""
    best = state.best_version
    parts = []
    if best in state.main_values:
        parts.append(f"best {metric_value(state.main_values[best])} (round {best})")
    others = {
        name: state.metrics[name]
        for name in main_first(state.metrics, None)
        if name != state.main_metric
    }
    others |= {TRAIN_PREFIX + name: value for name, value in state.train_metrics.items()}
    parts += [f"{printable(name)} {metric_value(value)}" for name, value in others.items()]
    return "  " + " · ".join(parts) if parts else ""


def _workers(state: LiveState, now: datetime, width: int) -> RenderableType:
    """Draw the workers in one or two columns, each filled from top to bottom."""
    shown = state.shown(_SHOWN_WORKERS, now)
    columns = 2 if width >= _TWO_COLUMNS_WIDTH else 1
    height = math.ceil(len(shown) / columns)
    longest_site = max((len(worker.site) for worker in shown), default=0)
    name_width = max(longest_site, _MIN_NAME_WIDTH)
    table = Table.grid(padding=(0, 2))
    # Each column of workers takes two columns of the table.
    for _ in range(columns):
        table.add_column(no_wrap=True)
        table.add_column()
    for row in range(height):
        cells: list[Text] = []
        # The columns are filled from top to bottom, so neighbors in a row are `height` apart.
        for worker in shown[row::height]:
            cells += _worker(worker, now, name_width, is_round_open=state.opened is not None)
        table.add_row(*cells)
    hidden = len(state.workers) - len(shown)
    if hidden:
        table.add_row(Text(f"  and {hidden} more", style="dim"))
    return table


def _worker(
    worker: WorkerStatus, now: datetime, name_width: int, *, is_round_open: bool
) -> tuple[Text, Text]:
    """Return a worker's name, state and note. The note wraps in its own column."""
    sign, label, color = SIGNS[worker.state]
    name = Text(f"  {worker.label:<{name_width}} ").append(f"{sign} {label:<8}", style=color)
    progress = worker.progress if is_round_open else None
    if worker.is_missing:
        if progress is None:
            return name, Text(worker.note)
        return name, _worker_bar(progress, color).append(f"  {worker.note}")
    if progress is None:
        work = zip(worker.work(now), _WORK_WIDTHS, strict=False)
        text = Text(" ".join(part.rjust(width) for part, width in work))
    else:
        text = _worker_bar(progress, color)
        if progress.left_s:
            text.append(f"  {span(progress.left_s)} left")
    if worker.last_late_round is not None:
        text.append(f"   late in round {worker.last_late_round}", style="yellow")
    if worker.note:
        text.append(f"   {worker.note}", style="dim")
    return name, text


def _worker_bar(progress: WorkerProgress, color: str) -> Text:
    """Draw how much of its work a worker has done, as a bar and in percent."""
    filled = int(progress.done * _WORKER_BAR_WIDTH)
    bar = Text().append("█" * filled, style=color)
    bar.append("░" * (_WORKER_BAR_WIDTH - filled), style="dim")
    return bar.append(f" {percent(progress.done):>5}")


def sparkline(values: list[float]) -> str:
    """Draw the last values as bars, scaled to their minimum and maximum."""
    values = values[-_SPARKS:]
    if not values:
        return ""
    low = min(values)
    high = max(values)
    if high == low:
        return "▄" * len(values)
    top = len(_BARS) - 1
    return "".join(_BARS[round((value - low) / (high - low) * top)] for value in values)
