"""The job that a script's process belongs to, and its connection to the worker."""

from __future__ import annotations

import math
import os
import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.messages import ScriptProgress, ScriptReply, ScriptVerdict
from fedcore.integrations.scripts.torchrun import refuse_in_child
from fedcore.tasks.stall_clock_reset import on_progress
from fedcore.tasks.task import Work

if TYPE_CHECKING:
    from collections.abc import Callable
    from multiprocessing.connection import Connection

    from fedcore.integrations.scripts.messages import ScriptCommand, ScriptJob, ScriptWork
    from fedcore.tasks.task import Weights

_PID = os.getpid()
"""The process that has imported this module."""
_REPORT_SECONDS = 0.1
"""The shortest time between two signs of life."""


@dataclass(slots=True)
class _Process:
    job: ScriptJob | None = None
    connection: Connection | None = None
    loop: Any = None


process = _Process()
"""What exists once in a script's process."""


def attach(job: ScriptJob, connection: Connection) -> None:
    """Make this process part of a job."""
    process.job = job
    process.connection = connection


def current_job() -> ScriptJob | None:
    """Return the job that runs this script, or None if it runs alone.

    Raises `TaskRefusedError` in a child process of a job's script, which would train outside the
    job.
    """
    # A forked child has a copy of the job, and a spawned one has none.
    if process.job is None or os.getpid() != _PID:
        refuse_in_child()
    return process.job


class WorkerLink:
    """Talks to the worker, for the thread that creates it."""

    def __init__(self) -> None:
        assert process.job is not None
        assert process.connection is not None
        self._connection = process.connection
        self._owner: tuple[int, int] | None = (os.getpid(), threading.get_ident())
        """The process and thread that may send signs of life; None once the loop has ended."""
        self._alive_at = -math.inf
        self._verdict = ScriptVerdict()
        self._unsent_reports = 0
        on_progress(self.report_alive)

    def answer(self, reply: object) -> tuple[ScriptCommand, Any]:
        """Answer the last command, and return the next one with its argument."""
        self._connection.send((ScriptReply.DONE, reply))
        command, argument = self._connection.recv()
        return command, argument

    def report_alive(self) -> None:
        """Restart the worker's stall clock."""
        if self._owner != (os.getpid(), threading.get_ident()):
            return
        now = time.monotonic()
        if now - self._alive_at >= _REPORT_SECONDS:
            self._alive_at = now
            self._connection.send((ScriptReply.ALIVE, None))

    def fall_silent(self) -> None:
        """Report no more progress, because the loop has ended."""
        self._owner = None

    def rebuild_work(self, work: ScriptWork, extra: Weights, can_stop: Callable[[], bool]) -> Work:
        """Return the `Work` of a round, with ``extra`` arrays of any shape and dtype.

        ``can_stop`` says whether the script could leave out the rest of the round.
        """
        self._verdict = ScriptVerdict()
        self._unsent_reports = 0

        def report(done: float) -> None:
            """Send the progress and wait for the verdict, unless the worker has asked to skip."""
            if self._unsent_reports < self._verdict.reports_to_skip:
                self._unsent_reports += 1
                return
            self._unsent_reports = 0
            self._connection.send((ScriptReply.PROGRESS, ScriptProgress(done, can_stop())))
            self._verdict = self._connection.recv()

        return Work(
            epochs=work.epochs,
            seed=work.seed,
            round=work.round,
            report=report,
            # This stands for any reason to stop. Only the worker has to know which it is.
            time_is_up=lambda: self._verdict.should_stop,
            extra=extra,
            config=work.config,
            steps=work.steps,
        )
