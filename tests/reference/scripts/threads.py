"""Run a job whose scripts are threads instead of processes, each of which would spend seconds on
importing PyTorch.

The worker, its socket, the messages and the script's entry point are the real ones. A script runs
only while its worker waits for it, and the harness runs one worker at a time. So the scripts can
share the global generators: each gets its own state back with its next command.
"""

import os
import random
import socket
import sys
import threading
import weakref
from contextlib import ExitStack, chdir, contextmanager, suppress
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import torch

from fedcore.integrations.scripts.script_side import link, main, step_hooks
from fedcore.integrations.scripts.worker_side import processes, task
from fedcore.tasks import TorchTask
from fedcore.tasks.errors import ResumeError, TaskRefusedError
from tests.reference import task as reference_task
from tests.reference.harness import Record, run_job


def _torch_backends():
    return [torch, torch.get_device_module()] if torch.accelerator.is_available() else [torch]


def get_generators():
    torch_states = [backend.get_rng_state() for backend in _torch_backends()]
    return random.getstate(), np.random.get_state(), torch_states  # noqa: NPY002 - scripts draw from it


def set_generators(states):
    random.setstate(states[0])
    np.random.set_state(states[1])  # noqa: NPY002 - as above
    for backend, state in zip(_torch_backends(), states[2], strict=True):
        backend.set_rng_state(state)


@dataclass
class Outcome:
    record: Record | None = None
    finished: dict = field(default_factory=dict)
    """The variables of each script that has run to its end, by the index of its worker."""
    refusals: list = field(default_factory=list)


class _PerThread(threading.local):
    """Stands in for the state that `link` keeps for its process."""

    job = connection = loop = seeds = None
    has_made_sum = False


class _OwnListeners(threading.local):
    """Stands in for `step_hooks.listeners`, so that a script sees only its own steps."""

    def __init__(self):
        self._listeners = weakref.WeakSet()

    def __call__(self, install_hooks=step_hooks.listeners):
        install_hooks()
        return self._listeners


class _ScriptConnection(Connection):
    """The script's end of the socket. The script exits when the worker ends it."""

    def send(self, message):
        self._generators = get_generators()
        with suppress(OSError):
            super().send(message)

    def recv(self):
        try:
            message = super().recv()
        except (EOFError, OSError):
            raise SystemExit from None
        set_generators(self._generators)
        return message


class _ScriptThread(threading.Thread):
    """Stands in for `subprocess.Popen`."""

    def __init__(self, environment):
        super().__init__(daemon=True)
        self._socket, self._connection = socket.socket(socket.AF_UNIX), None
        self.stdin, self.returncode = SimpleNamespace(close=self.kill), 1
        os.environ[main.JOB_VARIABLE] = environment[main.JOB_VARIABLE]
        self.start()

    def run(self):
        with self._socket, suppress(SystemExit):
            main.main()
        self._connection.close()

    def connect(self, address):
        self._socket.connect(address)
        self._connection = _ScriptConnection(os.dup(self._socket.fileno()))
        return self._connection

    def kill(self):
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def poll(self):
        return None if self.is_alive() else self.returncode

    def wait(self, _timeout=None):
        self.join()


def with_virtual_time(index, work):
    """Return work whose training lets the time pass that the scenario has for this worker."""
    process = reference_task.process.get()
    reported = []

    def report(done):
        # The time passes only after a step, so that a script is ahead if its round then closes.
        if work.may_stop_early:
            process.spend(index, work.round, done - max(reported, default=0.0))
        elif not reported:
            process.train(index, work)
        reported.append(done)
        work.report(done)

    return replace(work, report=report)


@contextmanager
def timed_loading():
    """Let each start of a script or a `TorchTask` take the time that the scenario has for it."""

    def timed(start):
        def load(*arguments, **options):
            process = reference_task.process.get()
            if process is not None:
                process.load()
            return start(*arguments, **options)

        return load

    with (
        patch.object(task.ScriptTask, "_start_script", timed(task.ScriptTask._start_script)),
        patch.object(TorchTask, "__init__", timed(TorchTask.__init__)),
    ):
        yield


@contextmanager
def timed_training():
    """Let the training of a script take virtual time, so that it can be a straggler.

    Yield the global model of each round.
    """
    bases, train = {}, task.ScriptTask.train

    def timed(script, weights, work):
        bases[work.round] = {name: array.copy() for name, array in weights.items()}
        return train(script, weights, with_virtual_time(script._job.index, work))

    with patch.object(task.ScriptTask, "train", timed):
        yield bases


@contextmanager
def script_threads(text, folder):
    """Write a script to ``train.py`` in a folder, and let workers start it as a thread.

    Yield the `Outcome`. A script that its worker drops stays idle until the end of the block.
    Otherwise the garbage collector would wait for its thread at an arbitrary moment, perhaps while
    holding a lock that the thread needs.
    """
    (folder / "train.py").write_text(text)
    outcome = Outcome()
    code = compile(text, "train.py", "exec")

    def start(_command, *, env, cwd, **_options):
        os.chdir(cwd)
        return _ScriptThread(env)

    def finalize_with_block(_owner, *cleanup):
        finalizer = weakref.finalize(stack, *cleanup)
        return stack.callback(finalizer)

    def run_path(_path, run_name):
        variables = {"__name__": run_name}
        exec(code, variables)
        outcome.finished[link.current_job().index] = variables

    def refuse(error, message, *detail, create=TaskRefusedError.__init__):
        # The worker answers such an error with another attempt, which may succeed.
        if not isinstance(error, ResumeError):
            outcome.refusals.append(message)
        create(error, message, *detail)

    replacements = [
        (processes, "subprocess", SimpleNamespace(**vars(processes.subprocess) | {"Popen": start})),
        (processes, "weakref", SimpleNamespace(finalize=finalize_with_block)),
        (task, "weakref", SimpleNamespace(finalize=finalize_with_block)),
        (TaskRefusedError, "__init__", refuse),
        (main, "Client", lambda address, _family: threading.current_thread().connect(address)),
        (main, "_end_with_worker", lambda: None),
        (main, "runpy", SimpleNamespace(run_path=run_path)),
        (link, "process", _PerThread()),
        (step_hooks, "listeners", _OwnListeners()),
        (link, "on_progress", lambda _listener: None),
        (link.ForwardWatch, "start", lambda _watch: None),
        (sys, "argv", []),
        (sys, "path", [str(Path(folder).resolve()), *map(os.path.abspath, sys.path)]),
    ]
    with ExitStack() as stack:
        for replacement in replacements:
            stack.enter_context(patch.object(*replacement))
        stack.enter_context(chdir(folder))
        yield outcome


def run_script(text, scenario, folder):
    """Run a script as a job in an empty folder."""
    with script_threads(text, folder) as outcome, timed_training(), timed_loading():
        outcome.record = run_job(scenario, folder)
    return outcome
