"""Keep what a failed worker knows of its error, so that it outlives the pod.

The log may quote the data, so its end goes to the worker's own volume. The coordinator gets only
the types of the exceptions and their frames.

The worker's output passes through its watchdog, which remembers the end. So the log has what native
libraries and child processes print too, and code that holds the GIL cannot block it.

The worker stores the log before it leaves the job, because its leaving may end the job. If it dies
instead, as from a segmentation fault, the watchdog stores it.
"""

from __future__ import annotations

import os
import select
import sys
import threading
import time
from contextlib import contextmanager, suppress
from multiprocessing import Pipe
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore._util.text import one_line
from fedcore.protocol.messages import MAX_LOG_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore.client.exit_status import ExitStatus
    from fedcore.client.options import WorkerOptions

_STDOUT_AND_STDERR = (1, 2)
_PIPE_BYTES = 2**20
"""One read of this size empties a pipe."""
_MAX_ERROR_CHARS = 2000
_PAUSE_SECONDS = 1.0


def send_traceback(
    options: WorkerOptions, status: ExitStatus, error: BaseException, stopping: threading.Event
) -> None:
    """Send an error's types and frames, with its description as the last line.

    ``stopping`` ends the retries.
    """
    # The watchdog starts without NumPy.
    from fedcore.tasks.errors import format_frames
    from fedcore.worker.session import send_log

    log = f"{format_frames(error)}error: {one_line(status.message)}\n".encode(errors="replace")
    if send_log(options, log):
        return

    # The coordinator's pod may start minutes after this one. Wait as a healthy worker does.
    patience = options.unreachable_seconds
    log_event("waiting_to_send_log", max_s=round(patience), error=_summarize(status))
    deadline = time.monotonic() + patience
    while time.monotonic() < deadline and not stopping.wait(_PAUSE_SECONDS):
        if send_log(options, log):
            return
    log_event("log_not_kept", at="warning", error="the coordinator does not respond")


def _summarize(status: ExitStatus) -> str:
    """Return the error with its text as one line, which must stay with the worker."""
    return one_line(status.message_with_detail)[:_MAX_ERROR_CHARS]


class FailureLog:
    """The end of the output of a worker's processes. Create it before the watchdog forks."""

    def __init__(self, folder: Path, options: WorkerOptions) -> None:
        self._folder = folder
        self._options = options
        # Without the folder, a pod that is to read it would not start.
        with suppress(OSError):  # `_store` reports it
            folder.mkdir(exist_ok=True)
        self._pipes = {stream: os.pipe() for stream in _STDOUT_AND_STDERR}
        self._watchdog_end, self._worker_end = Pipe()
        """Over this connection, the worker asks for the log and gets it."""
        self._tail = bytearray()
        self._was_handed_over = False

    # -- in the worker's process -------------------------------------------------------------------

    def redirect_output(self) -> None:
        """Write stdout and stderr to the watchdog from now on."""
        for stream, (_reader, writer) in self._pipes.items():
            os.dup2(writer, stream)

    def store_after_failure(self, status: ExitStatus) -> None:
        """Store the log, with the error as its last line."""
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):  # the task may have closed it
                stream.flush()
        self._worker_end.send_bytes(b"")
        tail = self._worker_end.recv_bytes()
        last_line = f"\nerror: {_summarize(status)}\n".encode(errors="replace")
        self._store((tail.rstrip() + last_line).lstrip())

    # -- in the watchdog ---------------------------------------------------------------------------

    @contextmanager
    def relaying(self) -> Iterator[None]:
        """Pass the worker's output on, in a thread that has ended before the next fork."""
        stop_reader, stop_writer = os.pipe()
        thread = threading.Thread(target=self._relay, args=[stop_reader], name="log")
        thread.start()
        try:
            yield
        finally:
            os.close(stop_writer)
            thread.join()
            os.close(stop_reader)

    def store_after_death(self) -> None:
        """Store the log, unless the worker has seen to that."""
        if not self._was_handed_over:
            self._store(bytes(self._tail))

    def _store(self, log: bytes) -> None:
        from fedcore.runs.failure_logs import WorkerAttempt, store_failure_log  # slow to import

        attempt = WorkerAttempt(self._options.index or 0, self._options.attempt)
        try:
            store_failure_log(self._folder, attempt, log)
        except OSError as error:
            log_event("log_not_kept", at="warning", error=str(error))

    def _relay(self, stop: int) -> None:
        readers = [reader for reader, _writer in self._pipes.values()]
        question = self._watchdog_end.fileno()
        while True:
            events, _, _ = select.select([*readers, question, stop], [], [])
            # The output comes first: all that was written before a question belongs in the answer.
            self._copy_output()
            if stop in events:
                return
            if question in events:
                self._watchdog_end.recv_bytes()
                self._watchdog_end.send_bytes(self._tail)
                self._was_handed_over = True

    def _copy_output(self) -> None:
        for stream, (reader, _writer) in self._pipes.items():
            has_output, _, _ = select.select([reader], [], [], 0)
            if not has_output:
                continue
            output = os.read(reader, _PIPE_BYTES)
            self._tail += output
            del self._tail[:-MAX_LOG_BYTES]
            # A closed stream must not stop a worker.
            with suppress(OSError), open(stream, "wb", closefd=False) as file:
                file.write(output)
