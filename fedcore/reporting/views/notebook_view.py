"""The live view of a job in a notebook: the table of the terminal, as HTML."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from importlib import import_module
from io import StringIO
from typing import TYPE_CHECKING, Any, Self

from rich.console import Console

from fedcore.reporting.views.live_view import render

if TYPE_CHECKING:
    from fedcore.protocol.events import Event
    from fedcore.reporting.views.live_state import LiveState

_REFRESH_SECONDS = 0.5
_WIDTH = 95
"""In characters. From 96 on, workers are in two columns, whose notes wrap."""
_PRE = '<pre style="line-height: 1.3">{code}</pre>'


class NotebookView:
    """Shows the state of a job below the current cell, and updates it twice a second."""

    refresh_seconds: float | None = _REFRESH_SECONDS

    def __init__(self, state: LiveState, header: str) -> None:
        self._state = state
        self._header = header
        self._shown: Any = None
        self._shown_at = 0.0

    def __enter__(self) -> Self:
        self._shown = import_module("IPython.display").display(self, display_id=True)
        return self

    def __exit__(self, *_: object) -> None:
        self._shown.update(self)

    def event(self, event: Event) -> None:
        """Update the state with an event."""
        self._state.feed(event)

    def refresh(self) -> None:
        """Show the current state, unless it was shown a moment ago."""
        now = time.monotonic()
        if now - self._shown_at >= _REFRESH_SECONDS:
            self._shown_at = now
            self._shown.update(self)

    def _repr_html_(self) -> str:
        console = self._printed()
        return console.export_html(inline_styles=True, code_format=_PRE)

    def __repr__(self) -> str:
        return self._printed().export_text()

    def _printed(self) -> Console:
        console = Console(
            record=True,
            file=StringIO(),
            width=_WIDTH,
            color_system="truecolor",
            force_terminal=True,
            force_jupyter=False,
        )
        console.print(render(self._state, self._header, datetime.now(UTC), _WIDTH))
        return console
