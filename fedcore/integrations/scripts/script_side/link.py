"""The job that a script's process belongs to, and its connection to the worker."""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from fedcore.integrations.scripts import opened_files
from fedcore.integrations.scripts.messages import ScriptProgress, ScriptReply, ScriptVerdict
from fedcore.integrations.scripts.script_side.forward_watch import ForwardWatch
from fedcore.integrations.scripts.torchrun import refuse_in_child
from fedcore.tasks.stall_clock_reset import on_progress
from fedcore.tasks.sums import Parts, describe_sum
from fedcore.tasks.task import Work

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

    from fedcore.integrations.scripts.messages import (
        ScriptCheckpoint,
        ScriptCommand,
        ScriptJob,
        ScriptWork,
    )
    from fedcore.integrations.scripts.script_side.own_seeds import OwnSeeds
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
    project: Path = Path()
    """The folder in which the script was started."""
    seeds: OwnSeeds | None = None
    """None if the process has its own seed from the start."""
    has_made_sum: bool = False


process = _Process()
"""What exists once in a script's process."""


def attach(job: ScriptJob, connection: Connection) -> None:
    """Make this process part of a job."""
    process.project = Path.cwd()
    process.job = job
    process.connection = connection
    opened_files.watch(job.argv[1:], job.data, Path(job.files, "written"))


def current_job() -> ScriptJob | None:
    """Return the job that runs this script, or None if it runs alone.

    Raises `TaskRefusedError` in a child process of a job's script, which would train outside the
    job.
    """
    # A forked child has a copy of the job, and a spawned one has none.
    if process.job is None or os.getpid() != _PID:
        refuse_in_child()
    return process.job


def ask_for_total(name: str, arrays: Parts) -> Parts:
    """Return the totals of int64 or float64 arrays, before there is a `WorkerLink`."""
    assert process.connection is not None
    describe_sum(name, arrays)  # so that an error shows the script's line
    process.has_made_sum = True
    process.connection.send((ScriptReply.SUM, (name, arrays)))
    totals: Parts = process.connection.recv()
    return totals


class TrainingLoop(Protocol):
    """What a progress report needs to know of the script's loop."""

    def can_stop_early(self) -> bool:
        """Return whether the script can leave out the rest of the round and stay in step."""

    def may_report(self) -> bool:
        """Return whether all of the script's processes get here, so that they can wait together."""

    def can_abandon(self) -> bool:
        """Return whether the round could be dropped here without a trace in the next one."""

    def must_report(self) -> bool:
        """Return whether a round that may stop early has no other chance for a whole epoch."""

    def can_save(self) -> bool:
        """Return whether a new process could go on from here."""

    def save_checkpoint(self) -> ScriptCheckpoint | None:
        """Write a checkpoint, and return it; None if the disk does not take it."""


class WorkerLink:
    """Talks to the worker, for the thread that creates it."""

    def __init__(self) -> None:
        assert process.job is not None
        assert process.connection is not None
        self._connection = process.connection
        self._owner = (os.getpid(), threading.get_ident())
        """The process and the thread whose work counts as progress."""
        self._sending = threading.Lock()  # the watch sends from its own thread
        self._next_sign_of_life = -math.inf
        """The earliest time for one; infinite once the loop has ended."""
        self._verdict = ScriptVerdict()
        self._unsent_reports = 0
        on_progress(self.report_alive)
        self._watch = ForwardWatch(self._send_sign_of_life)
        if "torch" in sys.modules:
            self._watch.start()

    def answer(self, reply: object) -> tuple[ScriptCommand, Any]:
        """Answer the last command, and return the next one with its argument."""
        command, argument = self._ask(ScriptReply.DONE, reply)
        return command, argument

    def _ask(self, reply: ScriptReply, value: object) -> Any:
        """Send a message, and wait for the worker's next one."""
        with self._sending:
            self._connection.send((reply, value))
        return self._connection.recv()

    def report_alive(self) -> None:
        """Restart the worker's stall clock, unless that has just been done."""
        is_due = time.monotonic() >= self._next_sign_of_life
        if is_due and self._owner == (os.getpid(), threading.get_ident()):
            self._send_sign_of_life()

    def _send_sign_of_life(self) -> None:
        # If the worker is gone, the script's next question raises the error.
        with self._sending, suppress(OSError):
            now = time.monotonic()
            if now >= self._next_sign_of_life:
                self._next_sign_of_life = now + _REPORT_SECONDS
                self._connection.send((ScriptReply.ALIVE, None))

    def fall_silent(self) -> None:
        """Report no more progress, because the loop has ended."""
        self._watch.stop()
        with self._sending:
            self._next_sign_of_life = math.inf

    def offer_checkpoint(self, loop: TrainingLoop) -> None:
        """Save a checkpoint if the worker wants one, without reporting any progress."""
        self._send_progress(ScriptProgress(None, can_stop=False, can_save=loop.can_save()), loop)

    def _send_progress(self, progress: ScriptProgress, loop: TrainingLoop) -> ScriptVerdict:
        """Return the worker's verdict on a report, after saving a checkpoint if it wants one."""
        verdict: ScriptVerdict = self._ask(ScriptReply.PROGRESS, progress)
        if verdict.wants_checkpoint:
            verdict = self._ask(ScriptReply.CHECKPOINT, loop.save_checkpoint())
        return verdict

    def rebuild_work(self, work: ScriptWork, extra: Weights, loop: TrainingLoop) -> Work:
        """Return the `Work` of a round, with ``extra`` arrays."""
        self._verdict = ScriptVerdict()
        self._unsent_reports = 0

        def report(done: float) -> None:
            """Send the progress and wait for the verdict, unless the worker has asked to skip."""
            if not loop.may_report():
                return
            if self._unsent_reports < self._verdict.reports_to_skip and not loop.must_report():
                self._unsent_reports += 1
                return
            skipped = self._unsent_reports
            self._unsent_reports = 0
            progress = ScriptProgress(
                done, loop.can_stop_early(), loop.can_save(), skipped, loop.can_abandon()
            )
            self._verdict = self._send_progress(progress, loop)

        return Work(
            epochs=work.epochs,
            seed=work.seed,
            round=work.round,
            report=report,
            # The verdict stands for either reason to stop. Only the worker knows which it is.
            superseded=lambda: self._verdict.should_stop,
            time_is_up=(lambda: self._verdict.should_stop) if work.may_stop_early else None,
            extra=extra,
            config=work.config,
            steps=work.steps,
        )
