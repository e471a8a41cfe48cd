"""Stop the worker on SIGTERM and SIGINT, and when the process that started it dies.

A thread reads the signals through `signal.set_wakeup_fd`. Unlike a signal handler, it runs while
the main thread computes a matrix product, and it may take locks. The first signal asks the worker
to stop: to end its training, leave the job and exit. At the second, the watchdog kills it.

In a pod, the signal is usually the warning of an eviction. There the worker *drains* first: it
finishes and sends the work that it has begun, and takes no more. The task must not notice that
warning, or it might stop early and pass that off as all of its work.
"""

from __future__ import annotations

import math
import os
import select
import signal
import sys
import threading
import time
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event

if TYPE_CHECKING:
    from collections.abc import Callable


EXIT_KILLED = 143
DRAIN_SIGNAL = signal.Signals["SIGRTMIN" if sys.platform == "linux" else "SIGIO"]
"""What the watchdog sends in place of SIGTERM, for which a task may have a handler of its own."""
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, DRAIN_SIGNAL)
_READ_BYTES = 4096
_TICK_SECONDS = 0.1
_TRAINING_SHARE = 0.5
"""Share of the drain time after which partial work is cut short. The rest is for sending it."""


class SignalHandler:
    """Asks the worker to stop, and ends the process if that takes too long.

    Parameters
    ----------
    stop_seconds : float
        Maximum time from `stop` to the end of the process.
    drain_seconds : float
        Maximum time from `DRAIN_SIGNAL` to the end of the process.

    Attributes
    ----------
    leaving : threading.Event
        Set by the first signal. The worker takes no new work.
    stopping : threading.Event
        Set when it abandons its current work too.
    """

    def __init__(self, stop_seconds: float, drain_seconds: float = 0.0) -> None:
        self.leaving = threading.Event()
        self.stopping = threading.Event()
        self._stop_seconds = stop_seconds
        self._drain_seconds = drain_seconds
        self._hurry_at = math.inf
        self._exit_at = math.inf
        self._has_work: Callable[[], bool] = lambda: False
        self._hurry: Callable[[], None] = lambda: None
        self._on_stop: list[Callable[[], None]] = []
        self._on_overdue: Callable[[], None] = lambda: None

    def allow_drain(self, has_work: Callable[[], bool], hurry: Callable[[], None]) -> None:
        """Set the functions that say whether there is work to finish, and that cut it short."""
        self._has_work = has_work
        self._hurry = hurry

    def on_stop(self, action: Callable[[], None]) -> None:
        """Add a function that `stop` calls, on any thread."""
        self._on_stop.append(action)

    def on_overdue(self, action: Callable[[], None]) -> None:
        """Set the function to call before the process is ended because its time is up."""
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

    def receive(self, number: signal.Signals) -> None:
        """Ask the worker to leave: after its current work if it may drain, or else at once."""
        may_drain = number == DRAIN_SIGNAL and self._drain_seconds > 0
        log_event("leaving", signal="drain" if may_drain else number.name)
        self.leaving.set()
        if may_drain:
            now = time.monotonic()
            self._hurry_at = now + _TRAINING_SHARE * self._drain_seconds
            self._exit_at = now + self._drain_seconds
        if not may_drain or not self._has_work():
            self.stop()

    def stop(self) -> None:
        """Ask the worker to abandon its work and exit."""
        self._exit_at = min(self._exit_at, time.monotonic() + self._stop_seconds)
        self.leaving.set()
        self.stopping.set()
        for action in self._on_stop:
            action()

    def end_drain(self) -> None:
        """Stop the worker if it is draining."""
        if self.leaving.is_set():
            self.stop()

    def check_time(self, now: float) -> None:
        """Cut the work short, or end the process, if that is due by `time.monotonic`."""
        if now >= self._hurry_at:
            self._hurry()
        if now >= self._exit_at:
            log_event("stop_overdue")
            self._on_overdue()
            os._exit(0)  # the worker was asked to stop, so this is no failure

    def _watch(self, signal_pipe: int, lifeline: int | None) -> None:
        """Wait for a signal, ask the worker to leave, and end the process if that takes too long.

        If the parent process ends, end this one at once.
        """
        pipes = SignalPipes(signal_pipe, lifeline)
        while True:
            stop_signals = pipes.wait(_TICK_SECONDS if self.leaving.is_set() else None)
            if pipes.parent_has_ended:
                os._exit(EXIT_KILLED)
            # A worker that is stopping ignores signals. Ctrl-C and systemd send one to this process
            # and one to its watchdog, which forwards it. So only the watchdog can tell whether a
            # signal was repeated.
            for number in stop_signals:
                if not self.stopping.is_set():
                    self.receive(number)
            self.check_time(time.monotonic())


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
