"""Stop the worker on SIGTERM and SIGINT, and when the process that started it dies.

A thread reads the signals through `signal.set_wakeup_fd`. Unlike a signal handler, it runs while
the main thread computes a matrix product, and it may take locks. The first signal asks the worker
to drain: to stop training, leave the job and exit. At the second, the watchdog kills it.
"""

from __future__ import annotations

import os
import select
import signal
import threading
import time
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event

if TYPE_CHECKING:
    from collections.abc import Callable


EXIT_KILLED = 143
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_READ_BYTES = 4096


class SignalHandler:
    """Asks the worker to stop, and ends the process if that takes too long.

    Parameters
    ----------
    drain_seconds : float
        Maximum time from the first signal to the end of the process.

    Attributes
    ----------
    stopping : threading.Event
        Set by the first signal.
    """

    def __init__(self, drain_seconds: float) -> None:
        self.stopping = threading.Event()
        self._drain_seconds = drain_seconds
        self._on_stop: list[Callable[[], None]] = []
        self._on_overdue: Callable[[], None] = lambda: None

    def on_stop(self, action: Callable[[], None]) -> None:
        """Add a function that the first signal calls, on another thread."""
        self._on_stop.append(action)

    def on_overdue(self, action: Callable[[], None]) -> None:
        """Set the function to call before the process is ended because it did not drain in time."""
        self._on_overdue = action

    def install(self, lifeline_fd: int | None) -> None:
        """Handle the signals of this process from now on; call it once, from the main thread.

        Parameters
        ----------
        lifeline_fd : int or None
            Read end of a pipe to the process that started this one. When the pipe closes, this
            process ends at once.
        """
        reading, writing = os.pipe()
        os.set_blocking(writing, False)
        for number in STOP_SIGNALS:
            signal.signal(number, _ignore)
        signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        # A process forked by the task, such as a data loader, must react to its own signals, and
        # not pass them on to this one.
        os.register_at_fork(after_in_child=_restore_signals)
        threading.Thread(
            target=self._watch, args=(reading, lifeline_fd), name="signals", daemon=True
        ).start()

    def stop(self, signal_name: str) -> None:
        """Ask the worker to stop."""
        log_event("drain", signal=signal_name)
        self.stopping.set()
        for action in self._on_stop:
            action()

    def _watch(self, signal_pipe: int, lifeline: int | None) -> None:
        """Wait for a signal, ask the worker to stop, and end the process if that takes too long.

        If the parent process ends, end this one at once.
        """
        pipes = SignalPipes(signal_pipe, lifeline)
        deadline: float | None = None
        while True:
            timeout = None if deadline is None else max(0.0, deadline - time.monotonic())
            stop_signals = pipes.wait(timeout)
            if pipes.parent_has_ended:
                os._exit(EXIT_KILLED)
            # Only the first signal counts here. Ctrl-C and systemd send one to this process and
            # one to its watchdog, which forwards it. So only the watchdog can tell whether a signal
            # was repeated.
            if stop_signals and deadline is None:
                deadline = time.monotonic() + self._drain_seconds
                self.stop(stop_signals[0].name)
            if deadline is not None and time.monotonic() >= deadline:
                log_event("drain_overdue", after_s=self._drain_seconds)
                self._on_overdue()
                os._exit(0)  # the worker was asked to stop, so this is no failure


class SignalPipes:
    """Waits for the two things that end a process from outside: a signal, and its parent's end.

    Parameters
    ----------
    signal_pipe : int
        Read end of the pipe to which `signal.set_wakeup_fd` writes one byte for each signal.
    lifeline : int or None
        Read end of a pipe that the parent keeps open.
    """

    def __init__(self, signal_pipe: int, lifeline: int | None) -> None:
        self._signal_pipe = signal_pipe
        self._lifeline = lifeline
        self.parent_has_ended = False
        self._poll = select.poll()
        self._poll.register(signal_pipe, select.POLLIN)
        if lifeline is not None:
            self._poll.register(lifeline, select.POLLIN)

    def wait(self, seconds: float | None) -> list[signal.Signals]:
        """Wait for any signal or the parent's end, and return the `STOP_SIGNALS` that have come."""
        milliseconds = None if seconds is None else seconds * 1000
        readable = [descriptor for descriptor, _ in self._poll.poll(milliseconds)]
        if self._lifeline in readable and not os.read(self._lifeline, _READ_BYTES):
            self.parent_has_ended = True
        if self._signal_pipe not in readable:
            return []
        numbers = os.read(self._signal_pipe, _READ_BYTES)
        return [signal.Signals(number) for number in numbers if number in STOP_SIGNALS]


def _ignore(_number: int, _frame: object) -> None:
    """Let `set_wakeup_fd` pass the signal to the thread; with SIG_IGN it would not."""


def _restore_signals() -> None:
    try:
        signal.set_wakeup_fd(-1)
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
    except ValueError:
        pass  # forked from a thread other than the main one, which cannot set handlers
