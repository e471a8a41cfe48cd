"""Start the child that runs a job's code, log its output, and kill it if it exceeds a limit."""

from __future__ import annotations

import math
import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

import psutil

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.sandbox.bubblewrap import Confinement, clean_environment, find_sandbox_problem
from fedcore.sandbox.keyrings import build_keyring_filter
from fedcore.sandbox.limits import ResourceLimits

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from fedcore.sandbox.settings import SandboxSettings

MAX_LOG_BYTES = 2**26
_MAX_LINE_BYTES = 4096
_LINE_OVERHEAD_BYTES = 64
_CHECK_SECONDS = 0.25
_PAUSE_PER_CHECK_TIME = 10
"""Keeps the checks of a child with many files from taking a whole core."""
_EXIT_SECONDS = 5.0


class TaskProcess:
    """A new Python that runs `fedcore.sandbox.child`. It is not forked, so it has no key in memory.

    The child is killed when the thread that has created it ends. See `Confinement` for the
    parameters; the content of ``private_folder`` is deleted.

    Raises
    ------
    WorkerExitError
        The sandbox does not work, or the files of an earlier child exceed the limit.
    """

    def __init__(
        self,
        settings: SandboxSettings,
        private_folder: Path,
        readable: Sequence[Path],
        writable: Sequence[Path],
        hidden: Sequence[Path],
        models: Sequence[str],
    ) -> None:
        problem = find_sandbox_problem(settings)
        if problem:
            raise WorkerExitError.invalid(problem, PublicCause.SANDBOX)

        # The folder has to be new, because bubblewrap creates mount points in it.
        self._private_folder = GuardedPath(private_folder.parent) / private_folder.name
        self._private_folder.discard()
        private_folder.mkdir(mode=0o700, parents=True)
        self.limits = ResourceLimits(settings, [*writable, private_folder])
        self._excess = self.limits.check_disk([])
        if self._excess:
            raise self._blame_limit()

        self.connection, child_end = socket.socketpair()
        command = [sys.executable, "-Pum", "fedcore.sandbox.child", str(child_end.fileno())]
        environment = dict(os.environ)
        inherited = ExitStack()
        descriptors = [inherited.enter_context(child_end).fileno()]
        if settings.enabled:
            filter_path = private_folder / "seccomp"
            filter_path.write_bytes(build_keyring_filter())
            filter_file = inherited.enter_context(filter_path.open("rb"))
            descriptors.append(filter_file.fileno())
            shared_bytes = self.limits.memory_bytes // 4
            view = Confinement(
                settings, private_folder, readable, writable, hidden, shared_bytes, models
            )
            command = view.wrap(command, ["--seccomp", str(filter_file.fileno())])
            environment = clean_environment()
        with inherited:
            self._process = subprocess.Popen(
                command,
                env=environment,
                pass_fds=descriptors,
                stdin=subprocess.DEVNULL,
                # With a descriptor of the log itself, the child could rewrite it.
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._root = psutil.Process(self._process.pid)

        self._stall_seconds = settings.stall_seconds
        self._deadline = math.inf
        self._closed = threading.Event()
        self._logger = threading.Thread(target=self._log_output, daemon=True)
        self._logger.start()
        # Each check has a thread, so that a slow one cannot delay the others.
        for check in self._check_progress, self.limits.check_memory, self.limits.check_disk:
            threading.Thread(target=self._watch, args=[check], daemon=True).start()

    def expect_progress(self) -> None:
        """Start or restart the clock of ``sandbox.stallSeconds``."""
        self._deadline = time.monotonic() + self._stall_seconds

    def allow_rest(self) -> None:
        """Stop that clock, because the child has answered."""
        self._deadline = math.inf

    def explain_end(self) -> WorkerExitError:
        """Close a child that no longer answers, and return the worker's error."""
        self.close()
        if self._excess:
            return self._blame_limit()
        message = f"the job's code ended with exit code {self._process.returncode}"
        return WorkerExitError(ExitStatus(ExitReason.CRASHED, message))

    def close(self) -> None:
        """Give the child a moment to exit, and then kill it with all that it has started."""
        self._hang_up()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_SECONDS)
        self._closed.set()
        self.kill()
        self._process.wait()
        self._logger.join(_EXIT_SECONDS)
        self.connection.close()
        self._private_folder.discard()

    def kill(self) -> None:
        """Kill the child. In a sandbox, the kernel then ends every process that is left there."""
        for process in self._list_processes():
            with suppress(psutil.Error):
                process.kill()
        self._hang_up()

    def _hang_up(self) -> None:
        # Unlike closing, this wakes the thread that waits for an answer.
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)

    def _list_processes(self) -> list[psutil.Process]:
        try:
            return [self._root, *self._root.children(recursive=True)]
        except psutil.Error:
            return []

    def _watch(self, check: Callable[[Sequence[psutil.Process]], str]) -> None:
        pause = _CHECK_SECONDS
        while not self._closed.wait(pause):
            began = time.thread_time()
            excess = check(self._list_processes())
            if excess:
                self._excess = excess
                self.kill()
                return
            pause = max(_CHECK_SECONDS, _PAUSE_PER_CHECK_TIME * (time.thread_time() - began))

    def _check_progress(self, _processes: Sequence[psutil.Process]) -> str:
        # A process that an unconfined child has forked may keep the connection open.
        if self._process.poll() is not None:
            self._hang_up()
        elif time.monotonic() > self._deadline:
            return f"it made no progress for {self._stall_seconds:g} s (sandbox.stallSeconds)"
        return ""

    def _blame_limit(self) -> WorkerExitError:
        message = f"{PublicCause.LIMIT}: {self._excess}"
        return WorkerExitError(
            ExitStatus(ExitReason.CRASHED, message, cause=PublicCause.LIMIT, specifics=self._excess)
        )

    def _log_output(self) -> None:
        """Quote each line of the child, so that none can pass for the worker's own."""
        assert self._process.stdout is not None
        room = MAX_LOG_BYTES
        with self._process.stdout as output:
            while line := output.readline(_MAX_LINE_BYTES):
                if room <= 0:
                    continue
                log_event("code", at="error", said=line.decode(errors="replace").rstrip())
                room -= len(line) + _LINE_OVERHEAD_BYTES
                if room <= 0:
                    log_event("code_output_dropped", at="warning", after_bytes=MAX_LOG_BYTES)
