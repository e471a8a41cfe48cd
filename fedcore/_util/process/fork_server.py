"""Prepare the fork server of `multiprocessing`, and run a command in one of its forks.

Only the fork server imports this module: the import changes the process. It is the server's only
preloaded module, and imports the others.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import io
import multiprocessing
import os
import signal
import sys
import threading
import warnings
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from setproctitle import setproctitle

from fedcore._util.installation import load_analyses
from fedcore._util.process.launcher import ANALYSES, PRELOAD, has_gpu, importing

if TYPE_CHECKING:
    from fedcore._util.process.launcher import Command

SIGNALS = {"torch": signal.SIGUSR1, "torchvision": signal.SIGUSR2, ANALYSES: signal.SIGURG}
"""Libraries that the server imports on a signal. Whether a task needs them is known only after the
server has started."""
_failed_imports: list[str] = []
_signaled: set[str] = set()


def shareable() -> list[str]:
    """Return the libraries that the server could still import."""
    libraries = [name for name in SIGNALS if name not in sys.modules and name not in _signaled]
    if has_gpu():
        return [name for name in libraries if not name.startswith("torch")]
    return libraries


def run(command: Command, path: list[str], user_modules: set[str]) -> None:
    """Run a command as a new interpreter would.

    Parameters
    ----------
    command : Command
    path : list of str
        Value for ``sys.path``.
    user_modules : set of str
        Names of the user's modules. If the server has imported one of these names, this fork turns
        into a new interpreter.
    """
    # Leave the server's process group, and replace its streams and its handling of signals.
    os.setpgid(0, 0)
    _redirect_streams(command)
    for number in SIGNALS.values():
        signal.signal(number, signal.SIG_DFL)

    # Become a new interpreter if the server's modules are broken, or would hide the user's.
    environment = command.full_environment
    if _failed_imports or not user_modules.isdisjoint(sys.modules):
        for descriptor in command.descriptors.values():
            os.set_inheritable(descriptor, True)
        os.execve(sys.executable, command.argv, environment)  # noqa: S606 - no shell is needed

    # Otherwise, give this fork the arguments, path and environment of a new interpreter.
    sys.argv = ["fedcore", *command.arguments]
    sys.path = path
    # Set the title before the environment changes, because setproctitle locates the memory that it
    # overwrites by means of the first environment variable.
    setproctitle(" ".join(sys.argv))
    os.environ.clear()
    os.environ.update(environment)
    # Restore the platform's default start method, which a task's data loaders expect.
    multiprocessing.set_start_method(None, force=True)
    # The server has registered `os._exit` to skip the cleanup at its exit. A command needs that
    # cleanup.
    atexit.unregister(os._exit)
    try:
        importlib.import_module(command.module).main()
    finally:
        _shut_down()


def _redirect_streams(command: Command) -> None:
    with Path(os.devnull).open("rb") as no_input, command.output.open("ab") as output:
        os.dup2(no_input.fileno(), 0)  # stdin
        os.dup2(output.fileno(), 1)  # stdout
        os.dup2(output.fileno(), 2)  # stderr


def _shut_down() -> None:
    """Do what a task may expect at exit.

    `multiprocessing` skips it, or does it in another order, depending on the Python version.
    """
    threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001
    atexit._run_exitfuncs()  # noqa: SLF001
    # Flush the files that were left open. isinstance() would run code of lazy proxy objects.
    for file in gc.get_objects():
        if issubclass(type(file), io.IOBase):
            with suppress(OSError, ValueError):
                file.flush()


def _preload(*modules: str) -> None:
    """Import modules.

    After a failure, forks turn into new interpreters, which report it themselves.
    """
    for module in modules:
        try:
            with importing():
                importlib.import_module(module)
        except Exception:  # noqa: BLE001 - a broken installation can raise anything
            _failed_imports.append(module)


def _preload_on_signal(library: str, *_: object) -> None:
    _signaled.add(library)
    if library == ANALYSES:
        _preload(*load_analyses().preloaded)
    elif library == "torch":
        _preload(library, "torch._dynamo")  # PyTorch would import that for the first optimizer
    else:
        _preload(library)


def _unblock_sigterm(server_pid: int) -> None:
    """Let a fork of the server be terminated, even if it is a library's and never calls `run`.

    Since Python 3.14, each `multiprocessing.Pool` in the launcher's process uses this server too.
    """
    # Forks inherit this hook, but decide for themselves which signals their own forks block.
    if os.getppid() == server_pid:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


# The server reports the exit codes of its forks, so it must outlive them. It exits when they and
# the launcher are gone.
os.setpgid(0, 0)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.register_at_fork(after_in_child=partial(_unblock_sigterm, os.getpid()))
# It has nothing to save. Finalizing PyTorch is slow, and Triton 3.9 would report the objects that
# `gc.freeze` has hidden as leaks.
atexit.register(os._exit, 0)
# multiprocessing runs the launcher's main module again in each fork, and runpy warns if that module
# is among the preloaded ones.
warnings.filterwarnings(
    "ignore", r".* found in sys\.modules after import of package", RuntimeWarning, "runpy"
)
for _library, _number in SIGNALS.items():
    signal.signal(_number, partial(_preload_on_signal, _library))
_preload(*os.environ.pop(PRELOAD, "").split())
