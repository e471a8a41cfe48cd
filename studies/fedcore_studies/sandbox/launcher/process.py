"""The worker's end of one allocation: it starts the launcher, and talks to the keeper."""

from __future__ import annotations

import math
import os
import secrets
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import IO, TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore._util.text import printable
from fedcore.client.errors import TaskInterruptedError, WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.supervision.processes import child_environment
from fedcore.tasks.stall_clock_reset import report_progress
from fedcore.version import build_version
from fedcore_studies.sandbox import channel
from fedcore_studies.sandbox.launcher import slurm
from fedcore_studies.sandbox.launcher.line import (
    MAX_LINE_BYTES,
    MAX_PROBLEM_CHARS,
    SETUP,
    Abort,
    Failed,
    Line,
    Relayed,
    Started,
    Warned,
)
from fedcore_studies.sandbox.launcher.records import AllocationRecord
from fedcore_studies.sandbox.process import OutputLog, blame_limit, describe_stall

if TYPE_CHECKING:
    from pydantic import BaseModel

    from fedcore.aggregation.tensors.weights_file import Weights
    from fedcore_studies.sandbox.channel import ArrayGroups
    from fedcore_studies.sandbox.launcher.line import Notice
    from fedcore_studies.sandbox.process import ChildSetup
    from fedcore_studies.sandbox.settings import JobLauncher

_KEEPER = (sys.executable, "-Pm", "fedcore_studies.sandbox.launcher.keeper")
_POLL_SECONDS = 0.2
_QUEUED_AFTER_SECONDS = 3.0
"""A launcher that starts sooner has not been queued."""
_ASK_QUEUE_SECONDS = 120.0
_SAVING_SHARE = 0.1
_MAX_SAVING_SECONDS = 300.0
"""The last tenth of a time limit, up to this long, is left for saving a checkpoint."""
_WARNING_SECONDS = 1.0
"""A scheduler may signal the child a moment before the keeper."""
_EXIT_SECONDS = 8.0
_KILL_SECONDS = 2.0
_QUOTED_LINES = 3


class LaunchedProcess:
    """A child that a launcher is asked to start. It has the methods of `TaskProcess`.

    Call `await_start` first. The allocation is given back by `close`, or after `release_when_idle`.

    Raises
    ------
    WorkerExitError
        The launcher cannot be run, or a folder cannot be written.
    """

    def __init__(self, launcher: JobLauncher, setup: ChildSetup) -> None:
        self._idle_seconds = launcher.idle_seconds
        self._stall_seconds = setup.settings.stall_seconds
        self.memory_bytes = 0
        """The child's limit, once it has started."""

        # What the keeper and the launcher have said.
        self._notices: SimpleQueue[Notice | None] = SimpleQueue()
        """None follows the last."""
        self._log = OutputLog()
        self._last_lines: deque[str] = deque(maxlen=_QUOTED_LINES)
        self._started = threading.Event()
        self._warned = threading.Event()
        self._line_ended = threading.Event()
        self._was_queued = False

        # Deadlines, in monotonic seconds.
        self._stalls_at = math.inf
        self._idle_at = math.inf
        self._leaves_at = math.inf

        self._lock = threading.RLock()
        """Keeps `claim` from taking an allocation that is being given back."""
        self._closed = threading.Event()
        self._launch(launcher, setup)

    def _launch(self, launcher: JobLauncher, setup: ChildSetup) -> None:
        marker = secrets.token_hex(8)
        try:
            self._record = record = AllocationRecord(launcher)
        except OSError as error:
            raise _blame_launcher(str(error)) from error
        try:
            launcher.create_shared_dir()
            record.folder.mkdir()
            (record.folder / SETUP).write(setup.model_dump_json().encode())
            self._process = subprocess.Popen(
                [*launcher.command, *_KEEPER, marker, str(record.folder)],
                env=child_environment(os.environ, slurm.request_variables(record.name)),
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                # A signal for the worker must leave the child the time to save its training.
                start_new_session=True,
            )
        except OSError as error:
            record.close()
            remedy = "launcher.command must start with a program, or a script after chmod +x"
            if error.filename != launcher.command[0]:
                remedy = "launcher.folder must be an existing folder that this user can write to"
            raise _blame_launcher(f"{error.filename}: {error.strerror}; {remedy}") from error
        log_event("allocation_requested", name=record.name)

        assert self._process.stdin is not None
        self._line = Line(marker, self._process.stdin, record.folder, is_worker=True)
        self._error_reader = threading.Thread(target=self._read_errors, daemon=True)
        self._error_reader.start()
        for work in self._read_notices, self._follow_queue, self._release_when_due:
            threading.Thread(target=work, daemon=True).start()

    # -- the allocation ----------------------------------------------------------------------------

    def await_start(self, canceled: threading.Event) -> bool:
        """Wait until the child runs. Return False if ``canceled`` is set before that.

        Raises
        ------
        TaskInterruptedError
            The launcher was killed, or has lost its place in the queue.
        WorkerExitError
            The launcher or the sandbox does not work.
        """
        while not self.memory_bytes and not canceled.is_set():
            report_progress()  # waiting in a queue is no stall
            with suppress(Empty):
                self._take_first(self._notices.get(timeout=_POLL_SECONDS))
        return bool(self.memory_bytes)

    def _take_first(self, notice: Notice | None) -> None:
        if isinstance(notice, Started) and notice.version == build_version():
            self.memory_bytes = notice.memory_bytes
            return
        self.close()
        if isinstance(notice, Failed):
            raise _rebuild_error(notice)
        if isinstance(notice, Started):
            raise _blame_launcher(
                f"the node has FedCore {notice.version}, and the site has {build_version()}; "
                "restart the site"
            )
        self._error_reader.join(_KILL_SECONDS)
        output = " ".join(self._last_lines)
        remedy = slurm.find_remedy(output)
        was_killed = self._process.returncode < 0
        if not remedy and (was_killed or self._was_queued):
            raise TaskInterruptedError
        remedy = remedy or "try launcher.command by hand, followed by hostname"
        said = printable(output)[-MAX_PROBLEM_CHARS:] or "no output"
        raise _blame_launcher(
            f"it ended with exit code {self._process.returncode} ({said}); {remedy}"
        )

    @property
    def is_leaving(self) -> bool:
        """Whether the allocation is about to end, so that the child should save its training."""
        return self._warned.is_set() or time.monotonic() >= self._leaves_at

    def was_signaled(self, *, wait: bool = False) -> bool:
        """Return whether the scheduler has sent SIGTERM, which the child may have got too."""
        return self._warned.wait(_WARNING_SECONDS if wait else 0)

    def release_when_idle(self) -> None:
        """Give the allocation back unless `claim` is called within ``launcher.idleSeconds``."""
        self._idle_at = time.monotonic() + self._idle_seconds

    def claim(self) -> bool:
        """Keep the allocation from being given back. Return False if it is gone already."""
        with self._lock:
            self._idle_at = math.inf
            has_lost_child = self._started.is_set() and self._line_ended.is_set()
            return not (self._closed.is_set() or has_lost_child or self._warned.is_set())

    def _release_when_due(self) -> None:
        while not self._closed.wait(_POLL_SECONDS):
            with self._lock:
                is_idle = self._idle_at < math.inf
                if is_idle and (self.is_leaving or time.monotonic() >= self._idle_at):
                    self.close()

    def _follow_queue(self) -> None:
        """Record why the allocation waits. Once it has started, find out when it ends."""
        name = self._record.name
        pause = _QUEUED_AFTER_SECONDS
        while not self._started.wait(pause):
            reason = slurm.look_up(name).reason
            self._was_queued |= bool(reason)
            with self._lock:
                if self._closed.is_set():
                    return
                self._record.set_queued(reason or "unknown")
            if pause == _QUEUED_AFTER_SECONDS:
                log_event("allocation_queued", name=name, reason=reason or "unknown")
            pause = _ASK_QUEUE_SECONDS
        with self._lock:
            if self._closed.is_set():
                return
            self._record.set_queued("")
        log_event("allocation_started", name=name)
        seconds_left = slurm.look_up(name).seconds_left
        saving_seconds = min(_SAVING_SHARE * seconds_left, _MAX_SAVING_SECONDS)
        self._leaves_at = time.monotonic() + seconds_left - saving_seconds

    def close(self) -> None:
        """Let the child exit, and give the allocation back, or its place in the queue."""
        with self._lock:
            if self._closed.is_set():
                return
            self._closed.set()
            self._end_launcher()
            self._record.close()
        log_event("allocation_ended", name=self._record.name)

    def _end_launcher(self) -> None:
        """End the launcher by closing the line, or else by SIGTERM, or else by SIGKILL."""
        process = self._process
        assert process.stdin is not None
        process.stdin.close()
        is_listening = self._started.is_set() or self._line_ended.is_set()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_EXIT_SECONDS if is_listening else 0)
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_KILL_SECONDS)
        process.kill()
        process.wait()

    def kill(self) -> None:
        """Kill the child, and give the allocation back."""
        with suppress(BrokenPipeError, ValueError):  # the line is closed
            self._line.tell(Abort())
        self.close()

    # -- the launcher's output ---------------------------------------------------------------------

    def _read_notices(self) -> None:
        # The line is of no use after a damaged notice.
        with _buffered(self._process.stdout) as output, suppress(ValueError):
            while text := output.readline(MAX_LINE_BYTES):
                notice = self._line.parse(text)
                if notice is None:
                    self._log_output(text)
                elif isinstance(notice, Warned):
                    self._warned.set()
                    log_event("allocation_warned", name=self._record.name)
                else:
                    if isinstance(notice, Started):
                        self._started.set()
                    self._notices.put(notice)
        self._line_ended.set()
        self._notices.put(None)

    def _read_errors(self) -> None:
        with _buffered(self._process.stderr) as output:
            while text := output.readline(MAX_LINE_BYTES):
                self._log_output(text)

    def _log_output(self, text: bytes) -> None:
        line = text.decode(errors="replace").rstrip()
        self._last_lines.append(line)
        self._log.write(line)

    # -- the child ---------------------------------------------------------------------------------

    def expect_progress(self) -> None:
        """Start or restart the clock of ``sandbox.stallSeconds``."""
        self._stalls_at = time.monotonic() + self._stall_seconds

    def allow_rest(self) -> None:
        """Stop that clock, because the child has answered."""
        self._stalls_at = math.inf

    def send(self, message: BaseModel, groups: ArrayGroups) -> None:
        """Send a message with its arrays."""
        pieces = channel.encode(message, groups)
        try:
            self._line.relay(pieces)
        except BrokenPipeError:
            pass  # `receive` finds out why
        except OSError as error:
            raise _blame_launcher(f"cannot use launcher.folder: {error}") from error

    def receive(self, reusable: Weights) -> tuple[bytearray, ArrayGroups]:
        """Return the child's next message with its arrays.

        Raises
        ------
        TaskInterruptedError
            The allocation has ended.
        WorkerExitError
            The child has ended, or has stalled.
        """
        try:
            notice = self._notices.get(timeout=max(self._stalls_at - time.monotonic(), 0))
        except Empty:
            self.kill()
            raise blame_limit(describe_stall(self._stall_seconds)) from None
        if isinstance(notice, Failed):
            raise _rebuild_error(notice)
        if not isinstance(notice, Relayed):
            raise TaskInterruptedError
        try:
            with self._line.open(notice) as file:
                return channel.decode(file.readinto, self.memory_bytes, reusable)
        except OSError as error:
            raise _blame_launcher(f"cannot use launcher.folder: {error}") from error


def _buffered(stream: IO[bytes] | None) -> IO[bytes]:
    """Return a reader that takes over an unbuffered stream, which would read byte by byte."""
    assert stream is not None
    with stream:
        return os.fdopen(os.dup(stream.fileno()), "rb")


def _rebuild_error(failed: Failed) -> WorkerExitError:
    """Return the worker's error for what the keeper has reported."""
    if failed.cause is PublicCause.LIMIT:
        return blame_limit(failed.problem)
    if failed.cause is PublicCause.LAUNCHER:
        return _blame_launcher(failed.problem)
    reason = ExitReason.CRASHED if failed.cause is None else ExitReason.INVALID
    return WorkerExitError(ExitStatus(reason, failed.problem, cause=failed.cause))


def _blame_launcher(problem: str) -> WorkerExitError:
    message = f"the launcher does not work: {problem}"
    return WorkerExitError.invalid(message, PublicCause.LAUNCHER)
