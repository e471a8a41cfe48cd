"""Start ``fedcore`` commands as forks of a process that has imported FedCore already.

The tests start several hundred such processes, and the imports take longer than most of them run.
They are real processes with the real ``main``. Tests of the start itself, and of what a process
imports, use `subprocess` directly.
"""

from __future__ import annotations

import fcntl
import io
import json
import os
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
from contextlib import contextmanager, suppress
from functools import cache, partial
from multiprocessing import connection, util
from pathlib import Path

from fedcore._util.installation import locate_extension
from fedcore._util.process.launcher import FORK_SERVER, Command, Launcher
from fedcore.cli import main as cli
from fedcore.cli.commands.train import PRELOAD
from fedcore.reporting.write_report import can_draw

FORKS = hasattr(fcntl, "F_SETLEASE")
"""Only on Linux. Every fork imports this module, so it cannot use `support.programs`."""
_PROGRAMS = (
    [str(Path(sys.executable).with_name("fedcore"))],
    [sys.executable, "-m", "fedcore.cli.main"],
    [sys.executable, "-P", "-m", "fedcore.cli.main"],
)
_STREAMS = ("WARM_STDIN", "WARM_STDOUT", "WARM_STDERR")
_OPTIONS = {"stdin", "stdout", "stderr", "cwd", "env", "text"}


@cache
def _launcher():
    commands = [
        "fedcore.cli.run",
        "fedcore.jobs.places",
        "fedcore.coordinator.main",
        "fedcore.worker.worker",
    ]
    if locate_extension() is not None:
        commands += [
            "fedcore_studies.cli.commands",
            "fedcore_studies.federation.coordinator_api",
            "fedcore_studies.federation.site.runner",
            "fedcore_studies.federation.site.gate.worker_parts",
        ]
    return Launcher(
        [*PRELOAD, *commands, "psutil", *(["fedcore.reporting.plots"] if can_draw() else [])]
    )


def start(command, **options):
    """Do what `subprocess.Popen` does.

    It falls back to that for other programs and options, and for settings of the interpreter.
    """
    words = [str(word) for word in command]
    environment = os.environ if options.get("env") is None else options["env"]
    ordinary = (
        FORKS and options.keys() <= _OPTIONS and _interpreter_settings(environment) == _AT_IMPORT
    )
    for program in _PROGRAMS:
        if ordinary and words[: len(program)] == program:
            return _Fork(words[len(program) :], **options)
    return subprocess.Popen(command, **options)


def run(command, *, timeout=None, check=False, capture_output=False, **options):
    """Do what `subprocess.run` does, with `start`."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} if capture_output else {}
    with start(command, **options, **pipes) as process:
        try:
            out, err = process.communicate(timeout=timeout)
        finally:
            process.kill()
    done = subprocess.CompletedProcess(command, process.returncode, out, err)
    if check:
        done.check_returncode()
    return done


@contextmanager
def serving():
    """Yield a command line that shell scripts can use in place of ``fedcore``.

    Its commands are forks too, but get no signals from it.
    """
    _launcher()  # before there are threads, because it changes the environment for a moment
    with (
        tempfile.TemporaryDirectory() as folder,
        socketserver.ThreadingUnixStreamServer(f"{folder}/socket", _ShellCommand) as server,
    ):
        threading.Thread(target=server.serve_forever).start()
        try:
            yield [
                sys.executable,
                "-I",
                "-S",
                str(Path(__file__).with_name("warm_client.py")),
                server.server_address,
            ]
        finally:
            server.shutdown()


class _ShellCommand(socketserver.StreamRequestHandler):
    """Runs the command of one `support.warm_client`, and kills it if that goes away."""

    _polling = threading.Lock()
    """Starting a fork polls all others, and only one thread can read an exit code."""

    def handle(self):
        _, streams, _, _ = socket.recv_fds(self.request, 1, 3)
        try:
            arguments, directory, environment = json.loads(self.rfile.readline())
            with self._polling:
                process = _Fork(
                    arguments,
                    stdin=streams[0],
                    stdout=streams[1],
                    stderr=streams[2],
                    cwd=directory,
                    env=environment,
                )
        finally:
            for stream in streams:
                os.close(stream)
        if process._child.sentinel is None:  # there is no fork server
            process.wait()
        elif self.request in connection.wait([process._child.sentinel, self.request]):
            with self._polling:
                process._child.send(signal.SIGKILL)
        with self._polling, suppress(BrokenPipeError):
            self.request.sendall(b"%d" % process.wait())


def _interpreter_settings(environment):
    """Return what an interpreter reads at its start, and a fork cannot catch up on."""
    settings = {
        name: value
        for name, value in environment.items()
        if name.startswith(("PYTHON", "LC_", "LANG", "LD_", "TMPDIR"))
    }
    return settings | {
        "PYTHONPATH": [
            folder
            for folder in _python_path(environment)
            if Path(folder, "sitecustomize.py").exists()
        ]
    }


def _python_path(environment):
    return [
        folder
        for folder in os.fspath(environment.get("PYTHONPATH", "")).split(os.pathsep)
        if folder
    ]


_AT_IMPORT = _interpreter_settings(os.environ)


class _Fork(subprocess.Popen):
    """Keeps the pipes and the interface of `subprocess.Popen`, and replaces how the process is
    created and awaited.
    """

    def _execute_child(
        self, args, _executable, _preexec, _close, _pass, cwd, env, _info, _flags, _shell, *rest
    ):
        pipes = rest[:6]
        given = (pipes[0], pipes[3], pipes[5])
        streams = {
            name: fd if fd != -1 else number
            for number, (name, fd) in enumerate(zip(_STREAMS, given, strict=True))
        }
        environment = {
            name: os.fspath(value) for name, value in (os.environ if env is None else env).items()
        }
        environment["WARM_DIRECTORY"] = str(Path(cwd or ".").absolute())
        self._child = _launcher().start(
            Command("tests.support.warm", args, environment, Path(os.devnull), streams)
        )
        self.pid = self._child.pid
        self._close_pipe_fds(*pipes)

    def poll(self):
        self.returncode = self._child.wait(0)
        return self.returncode

    def wait(self, timeout=None):
        self.returncode = self._child.wait(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode


def main():
    """Run ``fedcore`` in the fork."""
    for number, name in enumerate(_STREAMS):
        descriptor = int(os.environ.pop(name))
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin = sys.__stdin__ = open(0, closefd=False)  # noqa: SIM115
    # The inherited objects may believe that they can seek.
    sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__ = [
        io.TextIOWrapper(io.FileIO(number, "w", closefd=False), write_through=True)
        for number in (1, 2)
    ]
    os.chdir(os.environ.pop("WARM_DIRECTORY"))
    # A task must not find the tests' helpers.
    sys.path = [entry for entry in sys.path if Path(entry) != Path(__file__).parents[1]]
    sys.path[:0] = _python_path(os.environ)
    # A site starts its fork server after it has read data, and Polars would hang in such a fork.
    if sys.argv[1:2] != ["site"]:
        util.spawnv_passfds = partial(_start_helper, util.spawnv_passfds)
    cli.main()


def _start_helper(spawn, path, arguments, kept):
    """Start one of the helper processes of `multiprocessing`, and return its ID."""
    # In a fork, a lock that another thread holds is never released.
    is_only_thread = threading.active_count() == 1
    if "forkserver" in arguments[-1] and is_only_thread:
        return _fork_server(arguments, kept)
    return spawn(path, arguments, kept)


def _fork_server(arguments, kept):
    """Fork the fork server of ``fedcore run`` from this process, instead of starting an interpreter
    that repeats the imports.
    """
    if pid := os.fork():
        return pid
    try:
        from setproctitle import setproctitle

        setproctitle("multiprocessing.forkserver")
        edges = [2, *sorted(kept), 4096]
        for low, high in zip(edges, edges[1:], strict=False):  # noqa: RUF007
            os.closerange(low + 1, high)
        del sys.modules[FORK_SERVER]
        exec(arguments[-1], {})
    finally:
        os._exit(0)
