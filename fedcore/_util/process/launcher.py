"""Start Python processes, from the fork server of `multiprocessing` or as new interpreters.

Importing FedCore takes a process about a second, and PyTorch five more and 700 MB. The fork server
imports both once, and its forks share them (`fedcore._util.process.fork_server`). They never share
a task: its module may open files or seed random number generators, so each process imports it for
itself.
"""

from __future__ import annotations

import atexit
import gc
import os
import pkgutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, MutableMapping, Sequence
    from multiprocessing.process import BaseProcess
    from pathlib import Path

    from fedcore._util.files.guarded_path import GuardedPath

FORK_SERVER = "fedcore._util.process.fork_server"
PRELOAD = "FEDCORE_PRELOAD"
"""Environment variable with the modules that the fork server imports, separated by spaces."""
_THREAD_VARIABLES = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)


def limit_threads(environment: MutableMapping[str, str]) -> None:
    """Limit numerical libraries to one thread, unless configured otherwise, because workers share
    the cores.

    Libraries read this at import.
    """
    for variable in _THREAD_VARIABLES:
        environment.setdefault(variable, "1")


@contextmanager
def importing() -> Iterator[None]:
    """Exclude the imports in the block from garbage collection.

    They are never freed, and scanning them takes a tenth of the time.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


class Command(NamedTuple):
    """What a process runs."""

    module: str
    """A module with a function ``main``, which reads ``sys.argv``."""
    arguments: Sequence[str]
    environment: Mapping[str, str]
    output: Path | GuardedPath
    """File to which stdout and stderr are appended."""
    descriptors: Mapping[str, int]
    """File descriptors to pass on, by the environment variable that receives their number in the
    new process."""

    @property
    def argv(self) -> list[str]:
        """Command line for a new interpreter.

        With ``-P``, a file in the current directory cannot shadow a library.
        """
        return [sys.executable, "-P", "-m", self.module, *self.arguments]


class Child:
    """A started process, which leads a process group of its own.

    Attributes
    ----------
    pid : int
    sentinel : int or None
        File descriptor that becomes readable when a fork exits. None for a new interpreter, whose
        exit raises SIGCHLD.
    """

    def __init__(self, process: subprocess.Popen[bytes] | BaseProcess) -> None:
        assert process.pid is not None
        self._process = process
        self.pid = process.pid
        self.sentinel = None if isinstance(process, subprocess.Popen) else process.sentinel

    def wait(self, timeout: float | None = None) -> int | None:
        """Return the exit code, or -n after signal n; None if the process is still running after
        ``timeout`` seconds.
        """
        if isinstance(self._process, subprocess.Popen):
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout)
            return self._process.returncode
        self._process.join(timeout)
        return self._process.exitcode

    def send(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has exited.

        SIGKILL also reaches the processes that it has started, even after its exit.
        """
        with suppress(ProcessLookupError):
            if self.wait(0) is None:
                os.kill(self.pid, number)
        with suppress(ProcessLookupError, PermissionError):
            if number == signal.SIGKILL:
                os.killpg(self.pid, number)


class Launcher:
    """Starts processes.

    Parameters
    ----------
    preload : sequence of str
        Modules for the fork server, which starts importing them in the background. If empty, every
        process is a new interpreter. Forks import the main module again, so use this in FedCore's
        commands only, and not in a user's script.
    """

    def __init__(self, preload: Sequence[str] = ()) -> None:
        self._forks = bool(preload) and _start_fork_server(preload)
        self._own: set[str] = set()

    def keep_visible(self, folder: Path) -> None:
        """Use new interpreters if the fork server has imported a module that would shadow one in
        this folder.
        """
        self._own |= {module.name for module in pkgutil.iter_modules([folder])} - {"fedcore"}

    def start(self, command: Command) -> Child:
        """Start a process without input and with unbuffered output, in its own process group, so
        that Ctrl-C does not reach it.
        """
        environment = {**command.environment, "PYTHONUNBUFFERED": "1"}
        if self._forks:
            import multiprocessing

            descriptors = {
                name: _SentDescriptor(number) for name, number in command.descriptors.items()
            }
            command = command._replace(environment=environment, descriptors=descriptors)
            path = sys.path if sys.flags.safe_path else sys.path[1:]
            fork = multiprocessing.get_context("forkserver").Process(
                target=_run_in_fork, args=(command, path, self._own)
            )
            fork.start()
            return Child(fork)
        environment |= {name: str(number) for name, number in command.descriptors.items()}
        with command.output.open("ab") as output:
            return Child(
                subprocess.Popen(
                    command.argv,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    env=environment,
                    pass_fds=list(command.descriptors.values()),
                    process_group=0,
                )
            )


def _start_fork_server(preload: Sequence[str]) -> bool:
    """Start the fork server without waiting for it, and return whether that was possible."""
    # System libraries, which numpy and setproctitle use there, crash in a fork.
    if sys.platform == "darwin":
        return False
    from multiprocessing import forkserver

    # Or the server's socket would take the number of a closed stream.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    added = {PRELOAD: " ".join(preload), "PYTHONSAFEPATH": "1", "PYTHONUNBUFFERED": "1"}
    before = {name: os.environ[name] for name in added if name in os.environ}
    os.environ.update(added)
    try:
        forkserver.set_forkserver_preload([FORK_SERVER])
        forkserver.ensure_running()
    except OSError:  # for example, TMPDIR is too long for the address of a socket
        return False
    finally:
        for name in added:
            del os.environ[name]
        os.environ.update(before)
    atexit.register(_stop_fork_server)
    return True


def _stop_fork_server() -> None:
    """Kill the fork server, which may still be importing.

    Waiting for it adds the resource usage of all forks to this process's.
    """
    import psutil

    for child in psutil.Process().children():
        with suppress(psutil.Error):
            if "multiprocessing.forkserver" in " ".join(child.cmdline()):
                child.kill()
                child.wait()


class _SentDescriptor(int):
    """A file descriptor that `multiprocessing` duplicates into the fork, where it has another
    number.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        from multiprocessing.reduction import DupFd

        return _received, (DupFd(self),)


def _received(duplicate: Any) -> int:
    return int(duplicate.detach())


def _run_in_fork(command: Command, path: list[str], own: set[str]) -> None:
    # Importing it here would make this process a server.
    sys.modules[FORK_SERVER].run(command, path, own)


def share_with_later_processes(library: str) -> None:
    """Make the fork server import one of the `shareable_libraries` before it starts its next
    process.
    """
    os.kill(os.getppid(), sys.modules[FORK_SERVER].SIGNALS[library])


def shareable_libraries() -> list[str]:
    """Return the libraries that this process's fork server could still import; none if this is a
    new interpreter.
    """
    return sys.modules[FORK_SERVER].shareable() if FORK_SERVER in sys.modules else []
