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
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.installation import list_own_packages

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, MutableMapping, Sequence
    from multiprocessing.process import BaseProcess

    from fedcore._util.files.guarded_path import GuardedPath

FORK_SERVER = "fedcore._util.process.fork_server"
PRELOAD = "FEDCORE_PRELOAD"
"""Environment variable with the modules that the fork server imports, separated by spaces."""
ANALYSES = "built-in analyses"
"""Stands for their modules among the `shareable_libraries`."""
GPU_DEVICES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""Devices of NVIDIA, AMD and WSL."""
_THREAD_VARIABLES = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)


def has_gpu() -> bool:
    """Return whether this machine has a GPU, without querying it.

    A fork cannot use a GPU that its parent has queried, and importing PyTorch may query it.
    """
    return any(Path(device).exists() for device in GPU_DEVICES)


def thread_count(environment: Mapping[str, str]) -> str:
    """Return the number of threads that ``OMP_NUM_THREADS`` asks for; by default, one."""
    outermost = environment.get("OMP_NUM_THREADS", "").partition(",")[0]
    return outermost if outermost.isdecimal() and int(outermost) > 0 else "1"


def limit_threads(environment: MutableMapping[str, str]) -> None:
    """Limit numerical libraries to the `thread_count`, unless they have settings of their own.

    Workers share the machine's cores. The libraries read these variables when they are imported.
    """
    for variable in _THREAD_VARIABLES:
        environment.setdefault(variable, thread_count(environment))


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

    @property
    def full_environment(self) -> dict[str, str]:
        """The environment, with a variable for each descriptor."""
        numbers = {name: str(number) for name, number in self.descriptors.items()}
        return {**self.environment, **numbers}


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
        """Wait for the exit code, which is -n after signal n, or None after ``timeout`` seconds."""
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
            is_running = self.wait(0) is None
            if is_running:
                os.kill(self.pid, number)
        if number == signal.SIGKILL:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, number)


class Launcher:
    """Starts processes.

    Parameters
    ----------
    preload : sequence of str
        Modules for the fork server, which starts importing them in the background. If empty, every
        process is a new interpreter. Forks import the main module again, so use this in FedCore's
        commands only, and not in a user's script.
    variables : mapping, optional
        Environment variables that every process gets.
    """

    def __init__(
        self, preload: Sequence[str] = (), variables: Mapping[str, str] | None = None
    ) -> None:
        self._variables = {**(variables or {}), "PYTHONUNBUFFERED": "1"}
        self._has_fork_server = False
        if preload:
            self._has_fork_server = _start_fork_server(preload)
        self._user_modules: set[str] = set()

    def keep_visible(self, folder: Path) -> None:
        """Make sure that the fork server's modules hide none of the same name in this folder.

        If they would, processes start as new interpreters.
        """
        names = {module.name for module in pkgutil.iter_modules([folder])}
        self._user_modules |= names - list_own_packages().keys()

    def start(self, command: Command) -> Child:
        """Start a process without input and with unbuffered output.

        It gets a process group of its own, so that Ctrl-C does not reach it.
        """
        command = command._replace(environment={**command.environment, **self._variables})
        if self._has_fork_server:
            return self._fork(command)
        with command.output.open("ab") as output:
            process = subprocess.Popen(
                command.argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=command.full_environment,
                pass_fds=list(command.descriptors.values()),
                process_group=0,
            )
        return Child(process)

    def _fork(self, command: Command) -> Child:
        import multiprocessing

        descriptors = {
            name: _SentDescriptor(number) for name, number in command.descriptors.items()
        }
        command = command._replace(descriptors=descriptors)
        # As with -P, leave out the folder that Python has put first.
        path = sys.path if sys.flags.safe_path else sys.path[1:]
        context = multiprocessing.get_context("forkserver")
        fork = context.Process(target=_run_in_fork, args=(command, path, self._user_modules))
        fork.start()
        return Child(fork)


def _start_fork_server(preload: Sequence[str]) -> bool:
    """Start the fork server without waiting for it, and return whether that was possible."""
    # On macOS, numpy and setproctitle use system libraries that crash in a fork.
    if sys.platform == "darwin":
        return False
    from multiprocessing import forkserver

    _open_standard_streams()

    # The server inherits this process's environment, so change that until it has started.
    variables = {PRELOAD: " ".join(preload), "PYTHONSAFEPATH": "1", "PYTHONUNBUFFERED": "1"}
    previous = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        forkserver.set_forkserver_preload([FORK_SERVER])
        forkserver.ensure_running()
    except OSError:  # for example, TMPDIR is too long for the address of a socket
        return False
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(previous)
    atexit.register(_stop_fork_server)
    return True


def _open_standard_streams() -> None:
    """Point closed standard streams to /dev/null, so that no socket takes their numbers."""
    # A new descriptor gets the lowest free number, and the streams have 0, 1 and 2.
    descriptor = os.open(os.devnull, os.O_RDWR)
    while descriptor <= 2:
        os.set_inheritable(descriptor, True)
        descriptor = os.open(os.devnull, os.O_RDWR)
    os.close(descriptor)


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
    """A file descriptor that is duplicated into a fork when it is pickled, under a new number."""

    def __reduce__(self) -> tuple[Any, ...]:
        from multiprocessing.reduction import DupFd

        return _receive_descriptor, (DupFd(self),)


def _receive_descriptor(duplicate: Any) -> int:
    return int(duplicate.detach())


def _run_in_fork(command: Command, path: list[str], user_modules: set[str]) -> None:
    # Importing it here would make this process a server.
    sys.modules[FORK_SERVER].run(command, path, user_modules)


def share_with_later_processes(library: str) -> None:
    """Make the fork server import one of the `shareable_libraries` before its next fork."""
    os.kill(os.getppid(), sys.modules[FORK_SERVER].SIGNALS[library])


def shareable_libraries() -> list[str]:
    """Return the libraries that this process's fork server could still import, if it has one."""
    if FORK_SERVER not in sys.modules:
        return []
    libraries: list[str] = sys.modules[FORK_SERVER].shareable()
    return libraries
