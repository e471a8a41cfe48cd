"""The live view of a job on a terminal, drawn on stderr."""

from __future__ import annotations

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
from fedcore.protocol.events import Event, FaultInjected, Listening
from fedcore.reporting.views.live_state import SIGNS, LiveState, WorkerState, WorkerStatus
from fedcore.spec.main_metric import TRAIN_PREFIX, main_first

if TYPE_CHECKING:
    from rich.console import Console

_SHOWN_WORKERS = 20
_REFRESH_SECONDS = 0.1
_TWO_COLUMNS_WIDTH = 96
_BARS = "▁▂▃▄▅▆▇█"
_SPARKS = 24


class LiveView:
    """Draws the state of a job, at most ten times a second, below a header line."""

    refresh_seconds: float | None = _REFRESH_SECONDS

    def __init__(self, console: Console, state: LiveState, header: str) -> None:
        self._state = state
        self._header = header
        self._console = console
        self._drawn_at = 0.0
        self._address = ""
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
        if isinstance(event, Listening) and event.metrics != self._address:
            self._address = event.metrics
            # Not in the table: there it could not be selected.
            self._console.print(Text(f"Live page: {event.metrics}/"))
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
        """Erase the extra rows that the previous frame occupies after the terminal was narrowed and
        its lines wrapped.
        """
        lines = self._console.render_lines(
            self._live.renderable, self._console.options.update_width(self._width), pad=False
        )
        rows = sum(
            max(1, -(-Segment.get_line_length(line) // self._console.width)) for line in lines
        )
        for _ in range(rows - len(lines)):
            self._console.control(
                Control((ControlType.ERASE_IN_LINE, 2), (ControlType.CURSOR_UP, 1))
            )


def render(state: LiveState, header: str, now: datetime, width: int) -> RenderableType:
    """Draw a state."""
    lines: list[RenderableType] = [
        Text(header, style="bold", overflow="ellipsis", no_wrap=True),
        _progress(state, now, width),
    ]
    if others := _other_metrics(state):
        lines.append(Text(others, style="dim", overflow="ellipsis", no_wrap=True))
    if warning := state.warning(now):
        lines.append(Text(warning, style="yellow"))
    return Group(
        *lines,
        _workers(state, now, width),
        *(Text(note, style="yellow") for note in state.site_notes()),
    )


def _progress(state: LiveState, now: datetime, width: int) -> RenderableType:
    line = Text(state.progress(now))
    if state.main_metric is not None:
        version, value = max(state.main_values.items())
        line.append(f"    {printable(state.main_metric)} {metric_value(value)} (v{version}) ")
        line.append(
            sparkline([value for _, value in sorted(state.main_values.items())]), style="cyan"
        )
    if left := state.remaining(now):
        line.append(f"    {left}", style="dim")
    row = Table.grid(padding=(0, 1))
    bar = ProgressBar(
        total=state.rounds, completed=state.done, width=28 if width >= _TWO_COLUMNS_WIDTH else 12
    )
    row.add_row(f"Round {state.round}/{state.rounds}", bar, line)
    return row


def _other_metrics(state: LiveState) -> str:
    """Describe the best value of the main metric, and the latest values of the others."""
    best = state.best_version
    parts = (
        [f"best {metric_value(state.main_values[best])} (v{best})"]
        if best in state.main_values
        else []
    )
    others = {
        name: state.metrics[name]
        for name in main_first(state.metrics, None)
        if name != state.main_metric
    }
    others |= {TRAIN_PREFIX + name: value for name, value in state.train_metrics.items()}
    parts += [f"{printable(name)} {metric_value(value)}" for name, value in others.items()]
    return "  " + " · ".join(parts) if parts else ""


def _workers(state: LiveState, now: datetime, width: int) -> RenderableType:
    shown = state.shown(_SHOWN_WORKERS, now)
    columns = 2 if width >= _TWO_COLUMNS_WIDTH else 1
    height = -(-len(shown) // columns)
    name_width = max([11, *(len(worker.site) for worker in shown)])
    table = Table.grid(padding=(0, 2))
    for _ in range(columns):
        table.add_column(no_wrap=True)
        table.add_column()
    for number in range(height):
        table.add_row(
            *(cell for worker in shown[number::height] for cell in _worker(worker, now, name_width))
        )
    if len(state.workers) > len(shown):
        table.add_row(Text(f"  and {len(state.workers) - len(shown)} more", style="dim"))
    return table


def _worker(worker: WorkerStatus, now: datetime, name_width: int) -> tuple[Text, Text]:
    """Return a worker's name, state and note. The note wraps in its own column."""
    sign, label, color = SIGNS[worker.state]
    name = Text(f"  {worker.label:<{name_width}} ").append(f"{sign} {label:<8}", style=color)
    if worker.state <= WorkerState.WAITING:
        return name, Text(worker.note)
    text = Text(
        " ".join(
            part.rjust(width) for part, width in zip(worker.work(now), (8, 12, 13), strict=False)
        )
    )
    if worker.late_in is not None:
        text.append(f"   late in round {worker.late_in}", style="yellow")
    if worker.note:
        text.append(f"   {worker.note}", style="dim")
    return name, text


def sparkline(values: list[float]) -> str:
    """Draw the last values as bars, scaled to their minimum and maximum."""
    values = values[-_SPARKS:]
    if not values:
        return ""
    low, high = min(values), max(values)
    if high == low:
        return _BARS[3] * len(values)
    return "".join(_BARS[1 + round((value - low) / (high - low) * 6)] for value in values)
