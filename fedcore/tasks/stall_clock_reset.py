"""Tell the worker that the task is still making progress, so that it does not count as stalled."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

_listeners: list[Callable[[], None]] = []


def report_progress() -> None:
    """Report that a training or evaluation is still making progress.

    This restarts the clock of ``task.stallSeconds``.

    ``work.report(done)`` does this too. Use this function where there is no ``work``, as in
    ``evaluate``, or where the fraction that is done is unknown. It is cheap enough to call after
    every batch, sends nothing to the coordinator, and does nothing outside a job.
    """
    for listener in _listeners:
        listener()


def on_progress(listener: Callable[[], None]) -> None:
    """Let `report_progress` call a function for the rest of this process."""
    _listeners.append(listener)
