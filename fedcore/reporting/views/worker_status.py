"""What the live views show of one worker: its state, and the sign for that."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING

from fedcore.protocol.site_labels import site_of_label
from fedcore.reporting.views.durations import stopwatch

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.protocol.progress_response import WorkerProgress


class WorkerState(IntEnum):
    """State of a worker, worst first."""

    GONE = 0
    EXITED = 1
    LOST = 2
    WAITING = 3
    TRAINING = 4
    IDLE = 5
    READY = 6
    IN = 7


SIGNS = {
    WorkerState.GONE: ("✕", "gone", "red"),
    WorkerState.EXITED: ("✕", "lost", "red"),
    WorkerState.LOST: ("✕", "lost", "red"),
    WorkerState.WAITING: ("◌", "waiting", "yellow"),
    WorkerState.TRAINING: ("◐", "training", "cyan"),
    WorkerState.IDLE: ("○", "idle", "dim"),
    WorkerState.READY: ("●", "ready", "green"),
    WorkerState.IN: ("●", "done", "green"),
}
"""Symbol, label and color of each state."""


@dataclass(slots=True)
class WorkerStatus:
    """What a view shows of one worker."""

    name: str
    state: WorkerState = WorkerState.IDLE
    since: datetime | None = None
    """Time at which the state began."""
    round_trip_s: float | None = None
    epochs: float | None = None
    epsilon: float | None = None
    last_late_round: int | None = None
    note: str = ""
    attempt: int = 0
    """The worker's latest registered incarnation. A supervisor may still report the exit of an
    older one."""
    evaluates_only: bool = False
    is_absent: bool = True
    """Whether it has not registered yet, or has left or was lost since."""
    site: str = ""
    """Its name as a site's worker (`fedcore.spec.Workers.display_name`), or empty."""
    progress: WorkerProgress | None = None
    """How far it is, if the open round is known to wait for it."""

    @property
    def label(self) -> str:
        """The name to show."""
        return self.site or self.name

    @property
    def site_name(self) -> str:
        """The name of its site, without the number that a site with several workers gives it."""
        return site_of_label(self.site)

    @property
    def is_missing(self) -> bool:
        """Whether it cannot take an order, because it is gone, lost, or has not started yet."""
        return self.state <= WorkerState.WAITING

    @property
    def is_lost(self) -> bool:
        """Whether it has fallen silent, or its process has ended."""
        return self.state <= WorkerState.LOST

    def was_late_since(self, round_number: int) -> bool:
        """Return whether it was late in this round or a later one."""
        return self.last_late_round is not None and self.last_late_round >= round_number

    def change(self, state: WorkerState, note: str) -> None:
        """Enter a state, with a note that explains it."""
        self.state = state
        self.note = note

    def work(self, now: datetime) -> list[str]:
        """Return the duration and size of the latest order and the privacy budget spent, if known.

        Empty if the worker is missing.
        """
        if self.is_missing:
            return []
        if self.evaluates_only:
            return ["only evaluates"]
        seconds = self.round_trip_s
        if self.state is WorkerState.TRAINING and self.since is not None:
            seconds = (now - self.since).total_seconds()
        parts = []
        if seconds is not None:
            parts.append(stopwatch(seconds, decimals=2))
        if self.epochs is not None:
            epochs_text = f"{self.epochs:.2f}"
            parts.append(f"{epochs_text} epochs")  # always the plural, even after "1.00"
        if self.epsilon is not None:
            parts.append(f"epsilon {self.epsilon:.2f}")
        return parts
