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
from pathlib import Path  # noqa: TC003 - pydantic reads the annotations at run time
from typing import TYPE_CHECKING, Protocol

import psutil

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.strict_model import Model
from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore_studies.sandbox import channel
from fedcore_studies.sandbox.bubblewrap import Confinement, clean_environment, find_sandbox_problem
from fedcore_studies.sandbox.keyrings import build_keyring_filter
from fedcore_studies.sandbox.limits import ResourceLimits
from fedcore_studies.sandbox.messages import MAX_TEXT_CHARS
from fedcore_studies.sandbox.settings import SandboxSettings  # noqa: TC001 - as above

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from pydantic import BaseModel

    from fedcore.aggregation.tensors.weights_file import Weights
    from fedcore_studies.sandbox.channel import ArrayGroups

MAX_LOG_BYTES = 2**26
_MAX_LINE_BYTES = 4096
_LINE_OVERHEAD_BYTES = 64
_CHECK_SECONDS = 0.25
_PAUSE_PER_CHECK_TIME = 10
"""Keeps the checks of a child with many files from taking a whole core."""
_EXIT_SECONDS = 5.0


class ChildSetup(Model):
    """What a child may see and use; see `Confinement`."""

    settings: SandboxSettings
    readable: tuple[Path, ...] = ()
    writable: tuple[Path, ...] = ()
    hidden: tuple[Path, ...] = ()
    models: tuple[str, ...] = ()


class TaskChild(Protocol):
    """What a worker needs of its child, wherever that runs. `TaskProcess` describes the methods."""

    def send(self, message: BaseModel, groups: ArrayGroups) -> None: ...  # noqa: D102
    def receive(self, reusable: Weights) -> tuple[bytearray, ArrayGroups]:
        """Return the next message with its arrays."""

    def expect_progress(self) -> None: ...  # noqa: D102
    def allow_rest(self) -> None: ...  # noqa: D102
    def kill(self) -> None: ...  # noqa: D102
    def close(self) -> None: ...  # noqa: D102


class OutputLog:
    """Quotes each line of a child in the worker's log, so that none can pass for its own."""

    def __init__(self) -> None:
        self._room = MAX_LOG_BYTES

    def write(self, line: str) -> None:
        """Log a line, unless the child has printed too much."""
        if self._room <= 0:
            return
        log_event("code", at="error", said=line)
        self._room -= len(line) + _LINE_OVERHEAD_BYTES
        if self._room <= 0:
            log_event("code_output_dropped", at="warning", after_bytes=MAX_LOG_BYTES)


class TaskProcess:
    """A new Python that runs the module `child`. It is not forked, so it has no key in memory.

    The child is killed when the thread that has created it ends. The content of
    ``private_folder`` is deleted. ``log_line`` gets the child's output in place of an `OutputLog`.

    Raises
    ------
    WorkerExitError
        The sandbox does not work, or the files of an earlier child exceed the limit.
    """

    def __init__(
        self,
        setup: ChildSetup,
        private_folder: Path,
        log_line: Callable[[str], None] | None = None,
    ) -> None:
        settings = setup.settings
        problem = find_sandbox_problem(settings)
        if problem:
            raise WorkerExitError.invalid(problem, PublicCause.SANDBOX)

        # The folder has to be new, because bubblewrap creates mount points in it.
        self._private_folder = GuardedPath(private_folder.parent) / private_folder.name
        self._private_folder.discard()
        private_folder.mkdir(mode=0o700, parents=True)
        self.limits = ResourceLimits(settings, [*setup.writable, private_folder])
        self.memory_bytes = self.limits.memory_bytes
        self._excess = self.limits.check_disk([])
        if self._excess:
            raise blame_limit(self._excess)

        self.connection, child_end = socket.socketpair()
        command = [sys.executable, "-Pum", "fedcore_studies.sandbox.child", str(child_end.fileno())]
        environment = dict(os.environ)
        inherited = ExitStack()
        descriptors = [inherited.enter_context(child_end).fileno()]
        if settings.enabled:
            filter_path = private_folder / "seccomp"
            filter_path.write_bytes(build_keyring_filter())
            filter_file = inherited.enter_context(filter_path.open("rb"))
            descriptors.append(filter_file.fileno())
            view = Confinement(
                settings,
                private_folder,
                setup.readable,
                setup.writable,
                setup.hidden,
                shared_memory_bytes=self.memory_bytes // 4,
                models=setup.models,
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
        self._log_line = log_line or OutputLog().write
        self._logger = threading.Thread(target=self._log_output, daemon=True)
        self._logger.start()
        # Each check has a thread, so that a slow one cannot delay the others.
        for check in self._check_progress, self.limits.check_memory, self.limits.check_disk:
            threading.Thread(target=self._watch, args=[check], daemon=True).start()

    def send(self, message: BaseModel, groups: ArrayGroups) -> None:
        """Send a message with its arrays. Raise `WorkerExitError` if the child has ended."""
        try:
            channel.send(self.connection, message, groups)
        except OSError:
            raise self.explain_end() from None

    def receive(self, reusable: Weights) -> tuple[bytearray, ArrayGroups]:
        """Return the child's next message with its arrays.

        Raise `WorkerExitError` if the child has ended.
        """
        try:
            # A child cannot have computed more than fits in its memory.
            return channel.receive(self.connection, self.memory_bytes, reusable)
        except OSError:
            raise self.explain_end() from None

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
            return blame_limit(self._excess)
        message = f"the job's code ended with exit code {self._process.returncode}"
        return WorkerExitError(ExitStatus(ExitReason.CRASHED, message))

    def close(self) -> None:
        """Give the child a moment to exit, and then kill it with all that it has started."""
        self.hang_up()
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
        self.hang_up()

    def hang_up(self) -> None:
        """End the connection. Unlike closing, this wakes the thread that waits for an answer."""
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
            self.hang_up()
        elif time.monotonic() > self._deadline:
            return describe_stall(self._stall_seconds)
        return ""

    def _log_output(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as output:
            while line := output.readline(_MAX_LINE_BYTES):
                self._log_line(line.decode(errors="replace").rstrip())


def describe_stall(stall_seconds: float) -> str:
    """Return how a child has exceeded ``sandbox.stallSeconds``."""
    return f"it made no progress for {stall_seconds:g} s (sandbox.stallSeconds)"


def blame_limit(excess: str) -> WorkerExitError:
    """Return the worker's error for a child that has exceeded a limit in this way."""
    message = f"{PublicCause.LIMIT}: {excess}"
    return WorkerExitError(
        ExitStatus(ExitReason.CRASHED, message, cause=PublicCause.LIMIT, specifics=excess)
    )


def reject_reply(problem: str) -> WorkerExitError:
    """Return the worker's error for a child that has broken the protocol."""
    message = "the job's code sent an invalid reply"
    return WorkerExitError(ExitStatus(ExitReason.CRASHED, message, detail=problem[:MAX_TEXT_CHARS]))
