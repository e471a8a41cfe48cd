"""Kill and restart a worker whose training has stalled.

A thread could not do this, because code that hangs may hold the GIL. So ``fedcore worker`` forks
before it imports the task. The child is the worker. The parent only watches it, forwards signals,
and exits with its code. Whatever started the command (a shell, ``fedcore run``,
``fedcore site run`` or the kubelet) thus sees one process that keeps running.
"""

from __future__ import annotations

import ctypes
import faulthandler
import gc
import math
import os
import shutil
import signal
import sys
import tempfile
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.client.exit_status import EXIT_QUORUM_FAILED, STOP_OVERDUE, write_termination
from fedcore.worker.busy_check import BusyCheck
from fedcore.worker.failure_log import FailureLog
from fedcore.worker.signals import DRAIN_SIGNAL, EXIT_KILLED, STOP_SIGNALS, SignalPipes
from fedcore.worker.stalls import MAX_TICK_SECONDS, StallTimer

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.client.options import WorkerOptions

_HANDLED = (*STOP_SIGNALS, signal.SIGCHLD)
_TRACEBACK_SIGNAL = signal.SIGUSR2
_TRACEBACK_SECONDS = 0.2
_LEAVE_SECONDS = 7.0
"""Time for a worker whose stop is overdue to tell the coordinator and exit by itself."""
_PR_SET_PDEATHSIG = 1
_EXIT_BY_SIGNAL = 128
"""A shell adds this to the number of the signal that has killed a process."""


def run_watched(
    options: WorkerOptions, work: Callable[[WorkerOptions, StallTimer, FailureLog | None], int]
) -> int:
    """Call ``work`` in a child process, and again in a new one whenever it stalls.

    Return its exit code, in both processes.
    """
    # The task's state has to survive the restart of a child, so the parent provides a folder.
    if options.state_dir is None:
        options = _with_temporary_state(options)
    stalls_file = None
    if options.state_dir is not None:  # creating the temporary folder may have failed
        stalls_file = options.state_dir.absolute() / f".{options.display_name}.stalls"
    timer = StallTimer(stalls_file)
    failure_log = None if options.log_dir is None else FailureLog(options.log_dir, options)
    watchdog = _Watchdog(options, timer)
    gc.freeze()  # keep the garbage collector from copying the pages that parent and child share
    code = None
    while code is None:
        lifeline = watchdog.fork()
        if lifeline is not None:  # this is the child
            if failure_log is not None:
                failure_log.redirect_output()
            return work(options.model_copy(update={"lifeline_fd": lifeline}), timer, failure_log)
        with nullcontext() if failure_log is None else failure_log.relaying():
            code = watchdog.watch()
    has_failed = code not in {0, EXIT_QUORUM_FAILED, EXIT_KILLED}
    if has_failed and failure_log is not None:
        failure_log.store_after_death()
    if options.temporary_state and options.state_dir is not None:
        shutil.rmtree(options.state_dir, ignore_errors=True)
    return code


def die_with_parent() -> None:
    """On Linux, have the kernel kill this process when its parent ends."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))


def _with_temporary_state(options: WorkerOptions) -> WorkerOptions:
    try:
        folder = Path(tempfile.mkdtemp(prefix="fedcore-state-"))
    except OSError:
        return options  # the child will hit the same error, and report it
    return options.model_copy(update={"state_dir": folder, "temporary_state": True})


class _Watchdog:
    """The parent of one worker process at a time."""

    def __init__(self, options: WorkerOptions, timer: StallTimer) -> None:
        """Route this process's signals into a pipe, from which `watch` reads them."""
        self._options = options
        self._timer = timer
        self._child = 0
        self._lifeline = -1
        """Write end of a pipe to the child. When it closes, the child exits."""
        self._was_asked_to_stop = False
        self._kill_at = math.inf
        """When to kill a child that was asked to stop and has not exited, in monotonic seconds."""
        self._signal_reader, self._signal_writer = os.pipe()
        os.set_blocking(self._signal_writer, False)
        signal.set_wakeup_fd(self._signal_writer, warn_on_full_buffer=False)
        # The handlers do nothing, but only a signal with a handler is written to the pipe.
        for number in _HANDLED:
            signal.signal(number, lambda _number, _frame: None)

    def fork(self) -> int | None:
        """Fork a child. Return None in the parent, and the read end of the lifeline in the child.

        The lifeline is a pipe that closes when the parent dies, which tells the child to exit.
        The child starts with `STOP_SIGNALS` blocked, until it installs its own handlers.
        """
        parent = os.getpid()
        lifeline_reader, self._lifeline = os.pipe()
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        self._child = os.fork()
        if self._child:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
            os.close(lifeline_reader)
            return None

        # The child drops the watchdog's handlers and pipes.
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for descriptor in (self._lifeline, self._signal_reader, self._signal_writer):
            os.close(descriptor)
        # The lifeline is not enough if the task holds the GIL, so also ask the kernel to kill an
        # orphaned child.
        die_with_parent()
        # The parent may have died before the kernel got that request.
        if os.getppid() != parent:
            os._exit(EXIT_KILLED)
        # Before it kills a stalled child, the watchdog has it print its stacks to stderr.
        faulthandler.register(_TRACEBACK_SIGNAL, file=2)
        return lifeline_reader

    def watch(self) -> int | None:
        """Wait for the child's end.

        Return the exit code, or None if it has stalled and has to be started again.
        """
        pipes = SignalPipes(self._signal_reader, self._options.lifeline_fd)
        checked_at = time.monotonic()
        busy_check = BusyCheck(self._child)
        # The description of the child's stall; empty as long as it has not stalled.
        stall = ""
        while (code := self._reap()) is None:
            stop_signals = pipes.wait(MAX_TICK_SECONDS / 2)
            if pipes.parent_has_ended:
                return self._kill_at_once()
            for number in stop_signals:
                # A second signal means that the user will not wait.
                if self._was_asked_to_stop:
                    return self._kill_at_once()
                self._ask_to_stop(number)

            # A child that was asked to stop gets until its deadline, unless it has stalled.
            now = time.monotonic()
            if self._was_asked_to_stop and (stall or now >= self._kill_at):
                self._kill()
                return self._report_overdue_stop()

            if not stall:
                was_busy = busy_check.has_been_busy(self._timer.silence)
                stall = self._timer.advance(now - checked_at, was_busy=was_busy)
                if stall:
                    self._kill_stalled(stall)
            checked_at = now

        # The child has ended. It is restarted only if it had stalled and no signal has asked the
        # worker to stop.
        os.close(self._lifeline)
        if not stall:
            return code
        self._timer.note_kill(stall)
        if self._was_asked_to_stop:
            return self._report_overdue_stop()
        return None

    def _reap(self) -> int | None:
        """Return the child's exit code if it has ended; 128 + n after signal n.

        In a container, orphans are reaped here too.
        """
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return None
            if pid == self._child:
                code = os.waitstatus_to_exitcode(status)  # -n after signal n
                return code if code >= 0 else _EXIT_BY_SIGNAL - code

    def _ask_to_stop(self, number: signal.Signals) -> None:
        seconds = self._options.drain_seconds or self._options.stop_seconds
        self._was_asked_to_stop = True
        self._kill_at = time.monotonic() + seconds + _LEAVE_SECONDS
        os.kill(self._child, DRAIN_SIGNAL if self._options.drain_seconds else number)

    def _kill_at_once(self) -> int:
        self._kill()
        return EXIT_KILLED

    def _kill_stalled(self, stalled: str) -> None:
        advice = (
            "restarting it with twice the limit; if it was only slow, report progress or set "
            "task.stallSeconds"
        )
        log_event("task_stalled", at="warning", message=f"{stalled}; {advice}")
        # Let the child log where it hangs.
        os.kill(self._child, _TRACEBACK_SIGNAL)
        time.sleep(_TRACEBACK_SECONDS)
        self._kill()

    def _kill(self) -> None:
        """Kill the child and all its descendants.

        Killing the process group would miss scripts and torchrun ranks, which have their own.
        """
        import psutil  # most workers never need it

        descendants = []
        with suppress(psutil.Error):
            descendants = psutil.Process(self._child).children(recursive=True)
        os.kill(self._child, signal.SIGKILL)
        for process in descendants:
            with suppress(psutil.Error):
                process.kill()

    def _report_overdue_stop(self) -> int:
        write_termination(self._options.termination_file, STOP_OVERDUE)
        return STOP_OVERDUE.exit_code
