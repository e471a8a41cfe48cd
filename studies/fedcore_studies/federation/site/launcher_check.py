"""Try a site's launcher with a child that runs no code, so that no job is the first to use it."""

from __future__ import annotations

import math
import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.client.errors import TaskInterruptedError, WorkerExitError

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore_studies.sandbox.settings import JobLauncher, SandboxSettings

_RETRY_SECONDS = 120.0


class LauncherCheck:
    """Runs on another thread, because it may be queued. It calls ``wake`` when it has a result."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.problem = ""
        """Why the launcher does not work, with the remedy. Empty until it has failed."""
        self._wake = wake
        self._subject: tuple[JobLauncher | None, SandboxSettings] | None = None
        self._retry_at = math.inf
        self._thread: threading.Thread | None = None
        self._canceled = threading.Event()

    @property
    def is_running(self) -> bool:
        """Whether a result is still to come."""
        return self._thread is not None and self._thread.is_alive()

    def sync(self, launcher: JobLauncher | None, sandbox: SandboxSettings) -> None:
        """Check settings that are new, and from time to time those that have failed."""
        if (launcher, sandbox) != self._subject:
            self._subject = launcher, sandbox
            self._canceled.set()
            self.problem = ""
        elif time.monotonic() < self._retry_at:
            return
        self._retry_at = math.inf
        if launcher is not None:
            self._canceled = threading.Event()
            arguments = [launcher, sandbox, self._canceled]
            self._thread = threading.Thread(target=self._check, args=arguments, daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Give up the place in the queue."""
        self._canceled.set()
        if self._thread is not None:
            self._thread.join()

    def _check(
        self, launcher: JobLauncher, sandbox: SandboxSettings, canceled: threading.Event
    ) -> None:
        # They import NumPy, which the agent of a site without a launcher does not need.
        from fedcore_studies.sandbox.launcher.process import LaunchedProcess
        from fedcore_studies.sandbox.process import ChildSetup

        problem = ""
        try:
            with closing(LaunchedProcess(launcher, ChildSetup(settings=sandbox))) as process:
                process.await_start(canceled)
        except TaskInterruptedError:  # that says nothing about the launcher
            self._retry_at = time.monotonic() + _RETRY_SECONDS
            return
        except WorkerExitError as error:
            problem = error.status.message
        if canceled.is_set():
            return
        if not problem:
            log_event("launcher_works")
        elif problem != self.problem:
            log_event("launcher_unusable", at="error", error=problem)
        self.problem = problem
        self._retry_at = time.monotonic() + _RETRY_SECONDS if problem else math.inf
        self._wake()
