"""Start the processes of a script, send them commands, and notice when they end."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
import weakref
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection, wait
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore._util.text import count
from fedcore.integrations.scripts.messages import (
    JOB_VARIABLE,
    Description,
    ScriptCheckpoint,
    ScriptCommand,
    ScriptEnd,
    ScriptFailure,
    ScriptJob,
    ScriptProgress,
    ScriptReply,
    ScriptVerdict,
    WaitingPlace,
)
from fedcore.integrations.scripts.torchrun import launcher_arguments, launcher_variables
from fedcore.tasks.errors import (
    ChildTracebackError,
    OutOfMemoryError,
    ResumeError,
    TaskRefusedError,
    TaskSetupError,
)
from fedcore.tasks.stall_clock_reset import report_progress

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from pathlib import Path

    from fedcore.integrations.scripts.worker_side.progress import ProgressJudge
    from fedcore.integrations.scripts.worker_side.round_checkpoints import RoundCheckpoints
    from fedcore.tasks.sums import Parts, Sums

_POLL_SECONDS = 0.1
_EXIT_SECONDS = 5

_AFTER_A_ROUND = {WaitingPlace.BETWEEN_EPOCHS, WaitingPlace.IN_BATCHES, WaitingPlace.IN_SYNC}
_NEXT_PLACES = {
    # It trains a round, or gets the final model.
    WaitingPlace.AT_START: {*_AFTER_A_ROUND, WaitingPlace.ENDING},
    WaitingPlace.BETWEEN_EPOCHS: {*_AFTER_A_ROUND, WaitingPlace.ENDING},
    WaitingPlace.IN_BATCHES: {*_AFTER_A_ROUND, WaitingPlace.ENDING},
    # It runs the rest of its epoch, with the next model or with the final one.
    WaitingPlace.IN_SYNC: {WaitingPlace.BETWEEN_EPOCHS, WaitingPlace.ENDING},
    # A script without `fedcore.epochs` may train on, and then gets the final model again.
    WaitingPlace.ENDING: {WaitingPlace.ENDING, WaitingPlace.ENDED},
    # Each of its processes reports the end.
    WaitingPlace.ENDED: {WaitingPlace.ENDED},
}


class TrainingObservers(NamedTuple):
    """What answers the reports of a script while it trains."""

    judge: ProgressJudge
    checkpoints: RoundCheckpoints


class ScriptProcesses:
    """The processes of a script, from the start of its loop.

    They end when this object is dropped.
    """

    def __init__(self, folder: Path, job: ScriptJob, sums: Sums) -> None:
        self._sums = sums
        self._name = job.argv[0]
        self._job = job
        self._place = WaitingPlace.AT_START
        self.states: list[bytes] | None = None
        """The state of each process at `place`, by rank. None until they have been collected."""
        self.end = ScriptEnd()
        self.descriptions: list[Description] = []
        self._connections: list[Connection] = []
        with (
            tempfile.TemporaryDirectory(prefix="fedcore-") as private,
            socket.socket(socket.AF_UNIX) as listener,
        ):
            job = replace(job, socket=f"{private}/script")
            listener.bind(job.socket)
            listener.listen(job.processes)
            self._process = _start(folder, job)
            # Calling `close` ends the processes, and so does dropping this object.
            self.close = weakref.finalize(self, _end, self._process, self._connections)
            self._accept(listener, job.processes)
        # Wait until each process has run up to its loop, and has described itself.
        self.descriptions = self._await_loop()

    @property
    def place(self) -> WaitingPlace:
        """Where the script is."""
        return self._place

    @property
    def has_ended(self) -> bool:
        """Whether the script has run to its end."""
        return self._place is WaitingPlace.ENDED

    def record_place(self, place: WaitingPlace) -> None:
        """Note that the script has come to one of its `_NEXT_PLACES`."""
        assert place in _NEXT_PLACES[self._place], f"{self._place} cannot lead to {place}"
        self._place = place

    def _await_loop(self) -> list[Description]:
        """Give the processes their sums across sites, until all have described their loop."""
        while True:
            replies = self._collect()
            calls = [reply for reply in replies if not isinstance(reply, Description)]
            if not calls:
                return replies
            try:
                totals = self._sums.add_up(*_agree_on_sum(calls, len(replies)))
            except BaseException:
                self.close()
                raise
            for connection in self._connections:
                _send(connection, totals)

    def _accept(self, listener: socket.socket, processes: int) -> None:
        """Wait until all processes have connected, and order the connections by rank."""
        while len(self._connections) < processes:
            if wait([listener], _POLL_SECONDS):
                accepted, _ = listener.accept()
                self._connections.append(Connection(accepted.detach()))
            elif self._process.poll() is not None:
                raise self._death()
        # The first message of a process is its rank.
        ranks = {}
        for connection in self._connections:
            _, ranks[connection] = self._receive(connection)
        self._connections.sort(key=ranks.__getitem__)

    def ask(
        self,
        command: ScriptCommand,
        arguments: Sequence[object] = (),
        training: TrainingObservers | None = None,
    ) -> list[Any]:
        """Send a command, and return the replies by rank.

        If the command takes an argument, ``arguments`` has one for each process.
        """
        if not arguments:
            arguments = [None] * len(self._connections)
        for connection, argument in zip(self._connections, arguments, strict=True):
            _send(connection, (command, argument))
        return self._collect(training)

    def wait(self) -> None:
        """Wait until the processes of a script that has ended have exited."""
        self._process.wait()
        self.close()

    def _collect(self, training: TrainingObservers | None = None) -> list[Any]:
        """Wait for each process's reply, and meanwhile pass on their progress."""
        replies: dict[Connection, Any] = {}
        questions: dict[Connection, ScriptProgress] = {}  # reports that wait for a verdict
        while len(replies) < len(self._connections):
            for connection in self._wait_for_messages([*replies, *questions]):
                reply, value = self._receive(connection)
                if reply is ScriptReply.ALIVE:
                    report_progress()
                elif reply is ScriptReply.PROGRESS:
                    questions[connection] = value
                else:
                    replies[connection] = value
                if reply is ScriptReply.ENDED:
                    self._accept_end(value)

            # Once each process has asked or replied, give all that have asked the same verdict, so
            # that they stop at the same step.
            if questions and len(questions) + len(replies) == len(self._connections):
                assert training is not None
                verdict = training.judge.decide(questions.values())
                can_all_save = not replies and all(asked.can_save for asked in questions.values())
                if can_all_save:
                    training.checkpoints.offer(self._fetch_checkpoints)
                for connection in questions:
                    _send(connection, verdict)
                questions.clear()
        return [replies[connection] for connection in self._connections]

    def _fetch_checkpoints(self) -> list[ScriptCheckpoint | None]:
        """Let the processes save before they get their verdict. Return the results by rank."""
        for connection in self._connections:
            _send(connection, ScriptVerdict(wants_checkpoint=True))
        checkpoints: dict[Connection, ScriptCheckpoint | None] = {}
        while len(checkpoints) < len(self._connections):
            for connection in self._wait_for_messages(checkpoints):
                reply, value = self._receive(connection)
                if reply is ScriptReply.CHECKPOINT:
                    checkpoints[connection] = value
        return [checkpoints[connection] for connection in self._connections]

    def _wait_for_messages(self, replied: Collection[Connection]) -> list[Connection]:
        """Wait briefly for the processes that have not replied, and return those with a message."""
        waiting = [connection for connection in self._connections if connection not in replied]
        ready = wait(waiting, _POLL_SECONDS)
        # Check whether the script has died without a last message. Its connections need not
        # show that, because a process that it has forked may keep them open.
        if not ready and self._process.poll() is not None and not wait(waiting, 0):
            raise self._death()
        return [connection for connection in waiting if connection in ready]

    def _accept_end(self, end: ScriptEnd) -> None:
        """Note that the script has ended, or raise `TaskSetupError` if the job still needs it."""
        if self._place in {WaitingPlace.ENDING, WaitingPlace.ENDED}:
            self.record_place(WaitingPlace.ENDED)
            # Often only one process saves, so keep the first end that has caveats.
            if not self.end.caveats:
                self.end = end
            return

        # The script has ended too early. Without descriptions, it has not even reached a loop.
        self.close()
        if not self.descriptions:
            raise TaskRefusedError(
                f"{self._name} ended without a loop; call fedcore.epochs, fedcore.sync or "
                "fedcore.federate"
            )
        if self._job.steps is None:
            raise _explain_early_end(self._name, "epoch", end.epochs, self._job.epochs)
        raise _explain_early_end(self._name, "step", end.steps, self._job.steps)

    def _receive(self, connection: Connection) -> tuple[ScriptReply, Any]:
        """Return a process's next message, or raise if the script has failed or died."""
        try:
            reply, value = connection.recv()
        except (EOFError, OSError):
            raise self._death() from None
        if reply is ScriptReply.FAILED:
            self.close()
            raise _rebuild_error(value)
        return reply, value

    def _death(self) -> TaskSetupError:
        """Clean up after a script that has died, and return the error that says how it ended."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_SECONDS)
        self.close()
        code = self._process.returncode
        if code < 0:
            return TaskSetupError(f"{self._name} was killed by signal {-code}")
        return TaskSetupError(f"{self._name} exited with code {code}")


def _agree_on_sum(calls: Sequence[tuple[str, Parts]], processes: int) -> tuple[str, Parts]:
    """Return the name and the arrays that all processes have passed for a sum."""
    name, arrays = calls[0]
    is_same_call = len(calls) == processes
    for other_name, others in calls[1:]:
        is_same_call &= other_name == name and len(others) == len(arrays)
        is_same_call &= all(map(np.array_equal, arrays, others))
    if not is_same_call:
        raise TaskRefusedError(
            f"the script's processes differ in the sum {name!r}; let each of them pass the values "
            "of the worker's whole data, and not those of its own shard"
        )
    return name, arrays


def _send(connection: Connection, message: object) -> None:
    with suppress(OSError):  # if the process has died, waiting for its reply raises the error
        connection.send(message)


def _explain_early_end(script: str, unit: str, done: int, planned: float | None) -> TaskSetupError:
    """Return the error for a script that has ended although the job still needs it."""
    problem = f"{script} left its loop after {count(done, unit)}"
    has_done_all = planned is not None and done >= planned
    # A restart helps here: it resets the script's counter, and gives it the job's new length.
    if has_done_all and unit == "epoch":
        return TaskSetupError(f"{problem}, but the job was extended or has repeated a round")
    if has_done_all:
        return TaskRefusedError(
            f"{problem}, without sending its last update; call fedcore.sync(model) after the loop"
        )
    if unit == "step":
        problem += " of the first optimizer that it has passed"
    needed = "more" if planned is None else f"{planned:g}"
    return TaskRefusedError(
        f"{problem}, but the job has {needed}; size it with {{{unit}s}}, remove the break (use "
        "spec.evaluation.patience to stop early), or add the first fedcore.sync before training"
    )


def _rebuild_error(failure: ScriptFailure) -> TaskSetupError:
    """Return the error that the worker raises for a failure in the script's process."""
    error_type = TaskRefusedError if failure.is_refusal else TaskSetupError
    if failure.cannot_resume:
        error_type = ResumeError
    error = error_type(failure.message, failure.detail)
    # A site's trial looks among the causes for a module that has to be installed.
    if failure.missing_module is not None:
        error.__cause__ = ModuleNotFoundError(failure.detail, name=failure.missing_module)
    if failure.is_out_of_device_memory:
        error.__cause__ = OutOfMemoryError()
    earliest = error.__cause__ or error
    earliest.__cause__ = ChildTracebackError(failure.frames)
    return error


def _start(folder: Path, job: ScriptJob) -> subprocess.Popen[bytes]:
    """Start the script in its folder, through torchrun if the job uses it."""
    command = [
        sys.executable,
        *launcher_arguments(job),
        "-m",
        "fedcore.integrations.scripts.script_side.main",
    ]
    environment = {
        # The first three are defaults, which the worker's own environment overrides.
        "OMP_NUM_THREADS": os.environ.get("FEDCORE_TORCH_THREADS", "1"),
        "PYTHONUNBUFFERED": "1",
        # A script may number its labels in the order of a set, which depends on this seed.
        "PYTHONHASHSEED": "0",
        **os.environ,
        **launcher_variables(job),
        JOB_VARIABLE: job.to_json(),
        "FEDCORE_WORKER_INDEX": str(job.index),
        "FEDCORE_EVALUATE_ONLY": "1" if job.evaluate_only else "",
    }
    if job.data is not None:
        environment["FEDCORE_DATA"] = job.data
    # A session of its own keeps a signal for the worker from looking like a crash of the script.
    return subprocess.Popen(
        command, cwd=folder, env=environment, stdin=subprocess.PIPE, start_new_session=True
    )


def _end(process: subprocess.Popen[bytes], connections: Sequence[Connection]) -> None:
    """Ask the script to exit by closing its input, and kill it if it does not."""
    assert process.stdin is not None
    process.stdin.close()  # see `fedcore.integrations.scripts.script_side.main`
    try:
        process.wait(_EXIT_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    for connection in connections:
        connection.close()
