"""Run one attempt of a case in this process, and print what it has said and cost, as JSON."""

from __future__ import annotations

import io
import json
import os
import pickle
import resource
import sys
import time
from contextlib import redirect_stderr, redirect_stdout, suppress
from typing import TYPE_CHECKING
from unittest.mock import patch

from tests.support.input_limits.cases import Command, command_environment
from tests.support.memory import resident

if TYPE_CHECKING:
    from pathlib import Path

ADDRESS_SPACE_BYTES = 2 * 2**30
CPU_SECONDS = 20


def cap(pid: int) -> None:
    """Limit a process, so that a refusal which is not cheap cannot harm the machine."""
    resource.prlimit(pid, resource.RLIMIT_AS, (ADDRESS_SPACE_BYTES, ADDRESS_SPACE_BYTES))
    resource.prlimit(pid, resource.RLIMIT_CPU, (CPU_SECONDS, CPU_SECONDS))


def _run_command(command: Command, folder: Path) -> str:
    from fedcore.cli.main import main

    os.chdir(folder)
    os.environ.update(command_environment(folder))
    sys.argv = ["fedcore", *command.words]
    errors = io.StringIO()
    # After a valid archive, `unpack` would replace this process.
    with (
        patch("os.execv", side_effect=SystemExit),
        redirect_stdout(io.StringIO()),
        redirect_stderr(errors),
        suppress(SystemExit),
    ):
        main()
    return errors.getvalue()


def _main() -> None:
    cap(os.getpid())
    attempt, folder = pickle.load(sys.stdin.buffer)
    said = _run_command(attempt, folder) if isinstance(attempt, Command) else attempt.answer(folder)
    cost = {"said": said, "cpu_s": time.process_time(), "peak_mb": resident("VmHWM") / 1e6}
    print(json.dumps(cost))


if __name__ == "__main__":
    _main()
