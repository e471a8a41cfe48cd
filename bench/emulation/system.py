"""Run programs, helper processes and system calls, so that nothing outlives the benchmark."""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import signal
import subprocess
import time
from typing import TYPE_CHECKING, Any

import psutil

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

ENDING_WITH_PARENT = ["setpriv", "--pdeathsig=KILL"]
"""The words that make a command end with the benchmark, even if that is killed."""
WITHOUT_PRIVILEGES = [*ENDING_WITH_PARENT, "--bounding-set=-all", "--inh-caps=-all"]
"""The same, without any capability. The user stays root, to read the checkout wherever it is."""
_PR_SET_PDEATHSIG = 1
_EXIT_SECONDS = 60
_POLL_SECONDS = 0.02


def call_libc(function: str, *arguments: int | bytes) -> None:
    """Call a function of the C library that returns 0, or raise its OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    if getattr(libc, function)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def run(*words: object) -> str:
    """Run a program, and return its output. Exit if it fails."""
    command = [str(word) for word in words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"`{' '.join(command)}` has failed: {done.stderr.strip()}")
    return done.stdout.strip()


@contextlib.contextmanager
def running(command: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command inside a ``with`` block, and then kill it with its descendants."""
    with subprocess.Popen(command, process_group=0, **options) as process:
        try:
            yield process
        finally:
            _kill_family(process)


def _kill_family(process: subprocess.Popen[bytes]) -> None:
    # A script has a process group of its own, so look for it while its parent is still there.
    descendants = []
    if process.poll() is None:
        descendants = psutil.Process(process.pid).children(recursive=True)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    for descendant in descendants:
        with contextlib.suppress(psutil.NoSuchProcess):
            descendant.kill()

    # One that waits for a slow disk ends late, and its folder cannot be removed until then.
    deadline = time.monotonic() + _EXIT_SECONDS
    while any(map(_is_alive, descendants)) and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@contextlib.contextmanager
def running_device(serve: Callable[[], None]) -> Iterator[None]:
    """Run a function that stands for hardware in a forked process, inside a ``with`` block."""

    def serve_in_child() -> None:
        call_libc("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)
        # In a session of its own, it gets the CPU promptly. It also survives a Ctrl-C, after
        # which a disk still has to be unmounted.
        os.setsid()
        serve()

    process = multiprocessing.get_context("fork").Process(target=serve_in_child)
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()
