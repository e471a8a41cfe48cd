"""The worker's side of ``task.script``: start the script's processes, and command their loop."""

from __future__ import annotations

import json
import math
import os
import random
import shlex
import socket
import subprocess
import sys
import tempfile
import weakref
from contextlib import suppress
from dataclasses import asdict, replace
from multiprocessing.connection import Connection, wait
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.text import count
from fedcore.integrations.scripts.checks.fitted_buffers import ReplacedBuffers
from fedcore.integrations.scripts.files import ScriptFiles, map_arrays
from fedcore.integrations.scripts.messages import (
    JOB_VARIABLE,
    Description,
    ScriptCommand,
    ScriptEnd,
    ScriptFailure,
    ScriptJob,
    ScriptReply,
    ScriptSnapshot,
)
from fedcore.integrations.scripts.opacus import StepLedger
from fedcore.integrations.scripts.project_copy import (
    copy_project,
    require_confinement,
    writable_folders,
)
from fedcore.integrations.scripts.script_side.model import check_shapes
from fedcore.integrations.scripts.torchrun import (
    launcher_arguments,
    launcher_variables,
    requested_processes,
)
from fedcore.integrations.scripts.worker_side.checkpoints import ScriptCheckpoints
from fedcore.protocol.reasons import MAX_NAMED_BUFFERS, ModelWarning
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.project_lookup import find_script
from fedcore.tasks.seeds import current_secret
from fedcore.tasks.stall_clock_reset import report_progress
from fedcore.tasks.task import Evaluated, Trained, Weights, Work

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence
    from pathlib import Path

    from fedcore.integrations.scripts.export.check import ExportedModel
    from fedcore.tasks.context import Context

_POLL_SECONDS = 0.1
_EXIT_SECONDS = 5
_ROUNDING = 1e-9
_WAS_IDLE = "was-idle"
"""Key of the client state, which is present once a round has trained nothing."""
_IF_MISSING = {
    "{epochs}": "the coordinator has not sent it",
    "{data}": "set FEDCORE_DATA, or the dataset's path in the site's policy",
}


def load_script(path: str, search_dir: Path | None) -> Callable[[Context], ScriptTask]:
    """Return the entrypoint of a script.

    Takes and raises what `fedcore.tasks.project_lookup.find_script` does.
    """
    folder = find_script(path, search_dir)
    return lambda context: ScriptTask(folder, path, context)


class ScriptTask:
    """Runs a script as a task. Its weights have the names, shapes and dtypes of the script's model.

    With ``export_to``, the script runs only to save the model, and may write only to these folders.

    Raises
    ------
    TaskSetupError
        Here and in each method: the script has failed, or does not use its loop as it must.
    """

    def __init__(
        self, folder: Path, path: str, context: Context, *, export_to: Sequence[str] = ()
    ) -> None:
        self._folder = folder
        self._context = context
        files = context.state_dir.absolute() / ".fedcore" / "script"
        files.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        files.mkdir(mode=0o700, exist_ok=True)
        self._files = ScriptFiles(files)
        self._checkpoints = ScriptCheckpoints(context.state, self._files)
        self.ledger = StepLedger(files.with_name("opacus.json"))
        self._job = _describe_job(path, context, files)
        if export_to:
            self._job = replace(self._job, writable=list(export_to), is_export=True)
        self.exported: ExportedModel | None = None
        """What `finish` has learned of the model in an export."""
        if context.is_baseline:
            require_confinement()
            self._folder = copy_project(folder, context.state_dir, context.data_dir)
            self._job = replace(self._job, writable=writable_folders(folder, context.state_dir))
        self.skipped_rest = False
        """Whether the last call went on from a state that lacks the rest of its epoch, because
        the script was restarted after `fedcore.sync`."""
        self.model_warnings: list[ModelWarning] = []
        """What `finish` has found wrong."""
        self.replaced_buffers: list[str] = []
        """The first few tensors to which `ModelWarning.REPLACED_BUFFERS` applies."""
        self._unchanged: list[str] | None = None
        """The tensors that should train, but that no round has changed. None before the first."""
        self._script: _Script | None = _Script(self._folder, self._job)
        self._description = self._script.descriptions[0]
        states = [description.snapshot.state for description in self._script.descriptions]
        self._checkpoints.save(states, is_paused=False)
        self._initial_files = self._checkpoints.file_names()
        # A mapping would stay in memory once it has been read.
        self._initial_weights = self._files.weights.open("rb")
        weakref.finalize(self, self._initial_weights.close)
        self.whole_epochs = self._description.whole_epochs
        """Whether the script cannot train a fraction of an epoch."""
        self.adds_proximal_term = True  # or the script has refused the job
        self.partial_work = self._description.partial_work
        """Whether it can leave out the last epochs of a round."""
        self._buffers = ReplacedBuffers(context.state, self.roles())
        for warning in self._description.known_faults:
            context.log(f"warning: {warning}")

    @property
    def claimed_epsilon(self) -> float:
        """The epsilon of all steps that the script has taken with Opacus, or 0."""
        return self.ledger.spent.epsilon

    def samples(self) -> int | None:
        """Return the number of training samples, or None if the script logs it later."""
        return self._description.snapshot.samples

    def eval_samples(self) -> int | None:
        """Return None if the script evaluates, and otherwise 0."""
        return None if self._description.evaluates else 0

    def initial_weights(self, seed: int) -> Weights:  # noqa: ARG002 - a script sets its own
        """Return the model as it was before the loop, with its shapes and dtypes."""
        return map_arrays(self._initial_weights)

    def roles(self) -> dict[str, str]:
        """Return the roles of frozen parameters and of buffers."""
        return self._description.roles

    def fingerprint(self) -> str:
        """Return hashes of the frozen parameters that are not sent, and of the labels."""
        return self._description.fingerprint

    def train(self, weights: Weights, work: Work) -> Trained:
        """Run the loop for the epochs of ``work``.

        ``weights`` and the result have the shapes and dtypes of `initial_weights`.
        """
        # 1. Let the script end its previous epoch, and then train.
        fractions = self._fractions(work.epochs)
        self._run_rest_of_epoch(weights, is_over=False)
        script = self._load(weights)
        self._checkpoints.delete_old_files(self._initial_files)
        is_paused = self._run_epochs(script, fractions, work)
        # A paused script needs its snapshot in any case, to run the rest of its epoch.
        if work.superseded() and not is_paused:
            return Trained(weights, 1)

        # 2. Fetch the result.
        snapshots: list[ScriptSnapshot] = script.ask(ScriptCommand.COLLECT)
        if is_paused:
            script.paused_states = _states(snapshots)
        trained = self._files.read_weights({})
        self._files.weights.unlink()
        first = snapshots[0]
        # Opacus's processes take each step together, so the first one speaks for all.
        if first.privacy_spent is not None:
            self.ledger.record(first.privacy_spent)

        # 3. Check it, and store the client state that belongs to it.
        _check_training(snapshots, weights, trained)
        if first.samples is None:
            raise TaskSetupError(
                "the number of samples is unknown; pass the DataLoader to fedcore.epochs, or call "
                "fedcore.log(samples=N)"
            )
        if self._unchanged is None:
            self._unchanged = first.should_change
        self._unchanged = _find_unchanged(self._unchanged, weights, trained)
        if not first.has_stepped and not work.superseded():
            self._warn_if_idle(work.round, weights, trained)
        self._buffers.after_round(map_arrays(self._initial_weights), weights, trained)
        self._checkpoints.save(_states(snapshots), is_paused=is_paused)
        metrics = _mean_metrics(snapshots)
        loss = metrics.pop("loss", None)
        return Trained(trained, first.samples, loss, metrics)

    def _warn_if_idle(self, round_number: int, base: Weights, trained: Weights) -> None:
        """Warn of the first round that has changed no parameter."""
        if _WAS_IDLE in self._context.state:
            return
        parameters = trained.keys() - self.roles().keys()
        # A model may consist only of buffers.
        names = parameters or trained.keys()
        if all(np.array_equal(trained[name], base.get(name, ())) for name in names):
            self._context.state[_WAS_IDLE] = np.ones((), bool)
            self._context.log(f"warning: the script trained nothing in round {round_number}")

    def _run_epochs(self, script: _Script, fractions: Sequence[float], work: Work) -> bool:
        """Run a round's epochs while they are needed, and return whether the script has paused."""
        is_paused = False
        for position, fraction in enumerate(fractions):

            def report(done: float, start: int = position, part: float = fraction) -> None:
                work.report((start + done * part) / sum(fractions))

            ends_round = position == len(fractions) - 1
            may_skip = work.time_is_up is not None and not ends_round
            arguments = [(fraction, ends_round, may_skip)] * self._job.processes
            replies = script.ask(ScriptCommand.EPOCH, arguments, report, work.superseded)
            report(1)

            skipped = 0.0
            if may_skip:
                can_skip = all(replies)
                if can_skip and not work.superseded() and work.should_stop():
                    skipped = sum(fractions[position + 1 :])
                replies = script.ask(ScriptCommand.SKIP, [skipped] * self._job.processes)
            is_paused = any(replies)
            if is_paused and not all(replies):
                raise TaskRefusedError("call fedcore.sync in all of the script's processes")
            if skipped or work.superseded():
                break
        return is_paused

    def _run_rest_of_epoch(self, weights: Weights, *, is_over: bool) -> None:
        """Let a script that has paused in `fedcore.sync` end its epoch with the global model.

        It has to do so even if its update did not count. The next `_load` then undoes the epoch.
        """
        script = self._script
        if script is None or script.paused_states is None:
            return
        has_counted = script.paused_states == self._checkpoints.saved()
        self._send_model(script, weights, script.paused_states)
        script.paused_states = None
        script.may_end = is_over
        states = script.ask(ScriptCommand.RESUME, [is_over] * self._job.processes)
        if has_counted and not script.has_ended:
            self._checkpoints.amend(states)

    def evaluate(self, weights: Weights) -> Evaluated:
        """Return the first process's evaluation.

        ``weights`` have the shapes and dtypes of `initial_weights`.
        """
        script = self._load(weights)
        evaluated: Evaluated = script.ask(ScriptCommand.EVALUATE)[0]
        # An evaluator does not train, so a script that splits its rows wastes most of them.
        unused = self.samples() or 0
        if self._context.evaluate_only and evaluated.samples < unused:
            self._context.log(
                f"warning: the script evaluated {count(evaluated.samples, 'sample')}, but loaded "
                f"{unused} for training; to evaluate all rows, see docs/guides/validation.md"
            )
        return evaluated

    def finish(self, weights: Weights) -> None:
        """Give the script the final model, and let it run to its end.

        ``weights`` have the shapes and dtypes of `initial_weights`.

        An evaluator skips the code after the loop, which could overwrite the files that training
        has saved.
        """
        if self._context.evaluate_only:
            return
        self.skipped_rest = False
        try:
            self._run_rest_of_epoch(weights, is_over=True)
            # A script without `fedcore.epochs` gets the final model again if it trains on.
            while self._script is None or not self._script.has_ended:
                script = self._load(weights)
                script.may_end = True
                script.ask(ScriptCommand.FINISH)
            self._script.wait()
            self.model_warnings = self._script.end.warnings
            self.exported = self._script.end.exported
        finally:
            self._script = None  # it starts again if the job is extended
        self._add_own_warnings()

    def _add_own_warnings(self) -> None:
        """Add what the worker has noticed to the warnings from the script's process."""
        if self._description.known_faults:
            self.model_warnings.append(ModelWarning.KNOWN_FAULT)
        if _WAS_IDLE in self._context.state:
            self.model_warnings.append(ModelWarning.IDLE_ROUND)
        replaced = self._buffers.names()
        self.replaced_buffers = replaced[:MAX_NAMED_BUFFERS]
        if replaced:
            self.model_warnings.append(ModelWarning.REPLACED_BUFFERS)
            self._context.log(f"the global model replaced these buffers: {', '.join(replaced)}")
        if self._unchanged:
            self.model_warnings.append(ModelWarning.UNCHANGED)
            self._context.log(
                f"warning: these tensors never changed: {', '.join(self._unchanged)}; train them "
                "in place, or pass the new ones to fedcore.sync"
            )

    def _load(self, weights: Weights) -> _Script:
        """Give the script the global model and its client state, and start it if necessary."""
        states = self._checkpoints.latest()
        if len(states) != self._job.processes:
            raise TaskSetupError(
                f"the script has {count(self._job.processes, 'process', 'processes')}, but had "
                f"{len(states)} in earlier rounds"
            )
        if self._script is None:
            self._script = _Script(self._folder, self._job)
        # Only the process that has paused can run the rest of its epoch.
        can_resume = self._script.paused_states == states
        self.skipped_rest = self._checkpoints.is_mid_epoch() and not can_resume
        self._send_model(self._script, weights, states)
        return self._script

    def _send_model(self, script: _Script, weights: Weights, states: Sequence[bytes]) -> None:
        # A library's error for a model that does not fit would count as a crash, and be retried.
        check_shapes(map_arrays(self._initial_weights), weights)
        self._files.write_weights(weights)
        noisy_steps = self.ledger.spent.history
        script.ask(ScriptCommand.LOAD, [(state, noisy_steps) for state in states])
        self._files.weights.unlink()

    def _fractions(self, epochs: float) -> list[float]:
        """Split a number of epochs into whole ones and a rest, such as 2.5 into 1, 1 and 0.5."""
        whole = math.floor(epochs + _ROUNDING)
        if epochs - whole <= _ROUNDING:
            return [1.0] * whole
        if self.whole_epochs:
            raise TaskRefusedError(
                f"spec.workload.epochs is {epochs:g}, but this script trains whole epochs; use a "
                "whole number, and define a shorter epoch through a sampler, such as "
                "RandomSampler(data, num_samples=1000)"
            )
        return [1.0] * whole + [epochs - whole]


def _describe_job(path: str, context: Context, files: Path) -> ScriptJob:
    """Return what a script is started with, except for the socket, which is new in each start."""
    arguments = shlex.split(context.parameters.get("args", ""))
    argv = [path] + [_substitute(argument, context) for argument in arguments]
    processes = requested_processes(context.parameters)
    job = ScriptJob(
        socket="",
        argv=argv,
        seed=random.getrandbits(63),  # the worker has seeded this generator
        index=context.index,
        replicas=context.replicas,
        processes=processes or 1,
        epochs=context.planned_epochs,
        files=str(files),
        proximal_mu=context.proximal_mu,
        passes_epochs=any("{epochs}" in argument for argument in arguments),
        uses_torchrun=processes is not None,
    )
    secret = current_secret()
    if secret is None:
        return job
    return replace(job, seed_secret=secret.read(), always_secret=secret.always)


def _check_training(snapshots: Sequence[ScriptSnapshot], base: Weights, trained: Weights) -> None:
    """Raise `TaskSetupError` if ``trained`` is not the model that the script has trained."""
    if len({snapshot.digest for snapshot in snapshots}) > 1:
        raise TaskSetupError(
            "the script's processes trained different models; wrap the model in "
            "DistributedDataParallel"
        )
    if snapshots[0].must_change and _find_unchanged(trained, base, trained) == list(trained):
        raise TaskRefusedError(
            "the loop trains a different model from the one it passed; update the dict in place, "
            "or the module with load_state_dict, or pass the new arrays to fedcore.sync"
        )


def _find_unchanged(names: Iterable[str], base: Weights, trained: Weights) -> list[str]:
    """Return those names whose tensors are equal. Both models have the same shapes and dtypes."""
    return [name for name in names if np.array_equal(trained[name], base.get(name, ()))]


def _mean_metrics(snapshots: Sequence[ScriptSnapshot]) -> dict[str, float]:
    """Return the first process's metrics, as means over the processes that have logged them."""
    means = {}
    for name in snapshots[0].metrics:
        values = [snapshot.metrics[name] for snapshot in snapshots if name in snapshot.metrics]
        means[name] = fmean(values)
    return means


def _states(snapshots: Sequence[ScriptSnapshot]) -> list[bytes]:
    return [snapshot.state for snapshot in snapshots]


class _Script:
    """The processes of a script, from the start of its loop.

    They end when this object is dropped.
    """

    def __init__(self, folder: Path, job: ScriptJob) -> None:
        self._name = job.argv[0]
        self._job_epochs = job.epochs
        self.paused_states: list[bytes] | None = None
        """While the processes wait in a `fedcore.sync` inside `fedcore.epochs`: their states."""
        self.may_end = False
        """Whether the script has been told that the job is over."""
        self.has_ended = False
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
            self._close = weakref.finalize(self, _end, self._process, self._connections)
            self._accept(listener, job.processes)
        self.descriptions = self._collect()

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
        report: Callable[[float], None] = lambda _done: None,
        superseded: Callable[[], bool] = lambda: False,
    ) -> list[Any]:
        """Send a command, and return the replies by rank.

        If the command takes an argument, ``arguments`` has one for each process.
        """
        self._send(command, arguments)
        return self._collect(report, superseded)

    def wait(self) -> None:
        """Wait until the processes of a script that has ended have exited."""
        self._process.wait()
        self._close()

    def _send(self, command: ScriptCommand, arguments: Sequence[object] = ()) -> None:
        if not arguments:
            arguments = [None] * len(self._connections)
        for connection, argument in zip(self._connections, arguments, strict=True):
            with suppress(OSError):  # the reply says why
                connection.send((command, argument))

    def _collect(
        self,
        report: Callable[[float], None] = lambda _done: None,
        superseded: Callable[[], bool] = lambda: False,
    ) -> list[Any]:
        """Wait for each process's reply, and meanwhile pass on progress and any need to stop."""
        replies: dict[Connection, Any] = {}
        # Several processes would stop at different batches, and wait for each other.
        can_stop = len(self._connections) == 1
        while len(replies) < len(self._connections):
            for connection in self._wait_for_messages(replies):
                reply, value = self._receive(connection)
                if reply is ScriptReply.ENDED:
                    self._accept_end(value)
                if reply is not ScriptReply.PROGRESS:
                    replies[connection] = value
                elif value is None:
                    report_progress()
                elif connection is self._connections[0]:
                    report(value)
            if can_stop and superseded():
                can_stop = False
                self._send(ScriptCommand.STOP)
        return [replies[connection] for connection in self._connections]

    def _wait_for_messages(self, replied: Collection[Connection]) -> list[Connection]:
        """Wait briefly for the processes that have not replied, and return those with a message."""
        waiting = [connection for connection in self._connections if connection not in replied]
        ready = wait(waiting, _POLL_SECONDS)
        # A process that the script has forked may keep the connection open.
        if not ready and self._process.poll() is not None and not wait(waiting, 0):
            raise self._death()
        return [connection for connection in waiting if connection in ready]

    def _accept_end(self, end: ScriptEnd) -> None:
        """Note that the script has ended, or raise `TaskSetupError` if the job still needs it."""
        if self.may_end:
            self.has_ended = True
            # Often only one process saves.
            if not self.end.warnings:
                self.end = end
            return
        self._close()
        if not self.descriptions:
            raise TaskRefusedError(
                f"{self._name} ended without a loop; call fedcore.epochs, fedcore.sync or "
                "fedcore.federate"
            )
        problem = f"{self._name} left its loop after {count(end.epochs, 'epoch')}"
        # A restart helps here: it resets the script's counter and updates {epochs}.
        if self._job_epochs is not None and end.epochs >= self._job_epochs:
            raise TaskSetupError(f"{problem}, but the job was extended or has repeated a round")
        needed = "more" if self._job_epochs is None else f"{self._job_epochs:g}"
        raise TaskRefusedError(
            f"{problem}, but the job has {needed}; size it with {{epochs}}, remove the break (use "
            "spec.evaluation.patience to stop early), or add the first fedcore.sync before training"
        )

    def _receive(self, connection: Connection) -> tuple[ScriptReply, Any]:
        try:
            reply, value = connection.recv()
        except (EOFError, OSError):
            raise self._death() from None
        if reply is ScriptReply.FAILED:
            self._close()
            raise _rebuild_error(value)
        return reply, value

    def _death(self) -> TaskSetupError:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_SECONDS)
        self._close()
        code = self._process.returncode
        if code < 0:
            return TaskSetupError(f"{self._name} was killed by signal {-code}")
        return TaskSetupError(f"{self._name} exited with code {code}")


def _rebuild_error(failure: ScriptFailure) -> TaskSetupError:
    """Return the error that the worker raises for a failure in the script's process."""
    if failure.is_refusal:
        return TaskRefusedError(failure.message, failure.detail)
    error = TaskSetupError(failure.message, failure.detail)
    # A site's trial looks among the causes for a module that has to be installed.
    if failure.missing_module is not None:
        error.__cause__ = ModuleNotFoundError(failure.detail, name=failure.missing_module)
    return error


def _start(folder: Path, job: ScriptJob) -> subprocess.Popen[bytes]:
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
        JOB_VARIABLE: json.dumps(asdict(job)),
        "FEDCORE_WORKER_INDEX": str(job.index),
    }
    # A session of its own keeps a signal for the worker from looking like a crash of the script.
    return subprocess.Popen(
        command, cwd=folder, env=environment, stdin=subprocess.PIPE, start_new_session=True
    )


def _end(process: subprocess.Popen[bytes], connections: Sequence[Connection]) -> None:
    assert process.stdin is not None
    process.stdin.close()  # see `fedcore.integrations.scripts.script_side.main`
    try:
        process.wait(_EXIT_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    for connection in connections:
        connection.close()


def _substitute(argument: str, context: Context) -> str:
    """Return an argument with values in place of placeholders such as ``{index}``."""
    values: dict[str, object] = {
        "{index}": context.index,
        "{replicas}": context.replicas,
        "{seed}": context.seed,
    }
    if context.planned_epochs is not None:
        values["{epochs}"] = math.ceil(context.planned_epochs - _ROUNDING)
    if context.data_dir is not None:
        values["{data}"] = context.data_dir.absolute()

    for name, advice in _IF_MISSING.items():
        if name in argument and name not in values:
            raise TaskSetupError(
                f"task.script.args uses {name}, but this worker has no value for it: {advice}"
            )
    for name, value in values.items():
        argument = argument.replace(name, str(value))
    return argument
