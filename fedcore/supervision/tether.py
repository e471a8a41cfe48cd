"""Run a command that cannot watch the supervisor's lifeline itself.

A container runtime or a scheduler, for example, may not pass on descriptors.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore.supervision.signals import shell_exit_code

if TYPE_CHECKING:
    from collections.abc import Sequence

_KILL_SECONDS = 25.0
"""Time between SIGTERM and SIGKILL after the supervisor has died."""
_NOT_FOUND = 127
"""Exit code, as in a shell."""


def run_tethered(command: Sequence[str]) -> int:
    """Run a command and return its exit code.

    Pass on SIGTERM, and end the whole process group if the supervisor dies.
    """
    lifeline = int(os.environ.pop("FEDCORE_LIFELINE_FD"))
    try:
        child = subprocess.Popen(command)
    except OSError as error:
        print(f"cannot start {command[0]}: {error.strerror}", file=sys.stderr)
        return _NOT_FOUND
    signal.signal(signal.SIGTERM, lambda *_: child.terminate())
    orphaned = threading.Event()

    def end_child_when_orphaned() -> None:
        # The lifeline is a pipe that reaches its end when the supervisor dies. Nothing is written
        # to it, so the size of the read does not matter.
        while os.read(lifeline, 64):
            pass
        orphaned.set()
        # Give the child time to exit, and then kill it. That has no effect if it has exited.
        child.terminate()
        with suppress(subprocess.TimeoutExpired):
            child.wait(_KILL_SECONDS)
        child.kill()

    threading.Thread(target=end_child_when_orphaned, name="lifeline", daemon=True).start()
    code = child.wait()
    if orphaned.is_set():
        # Nobody else is left to kill the processes that the command has started.
        os.killpg(os.getpid(), signal.SIGKILL)
    return shell_exit_code(code)


def tether_this_process() -> None:
    """Kill this process and its group if the supervisor dies.

    That takes only a thread, but is not for users' code, which may hold the GIL for ever.
    """
    lifeline = int(os.environ.pop("FEDCORE_LIFELINE_FD"))

    def exit_when_orphaned() -> None:
        os.read(lifeline, 1)
        os.killpg(os.getpid(), signal.SIGKILL)

    threading.Thread(target=exit_when_orphaned, name="lifeline", daemon=True).start()
