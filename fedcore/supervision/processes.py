"""Start, watch and end the processes of a local run."""

from __future__ import annotations

import json
import os
import signal
import sys
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedcore._util.process.launcher import Command, Launcher, limit_threads
from fedcore._util.text import printable_lines
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.runs.summary import End
from fedcore.supervision.fault_injection import COORDINATOR
from fedcore.supervision.signals import shell_exit_code
from fedcore.supervision.supervisor import Exited

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore._util.process.launcher import Child

_MAIN = "fedcore.cli.main"
COMMAND = (sys.executable, "-P", "-m", _MAIN)
"""Starts ``fedcore``. ``-P`` removes the current directory from the import path, where a file could
have the name of a library."""

_PASSED_ON = {
    "FEDCORE_BBR",
    "FEDCORE_BUCKET_RETRY_SECONDS",
    "FEDCORE_DATA",
    "FEDCORE_METRICS_MONITORED",
    "FEDCORE_MUST_READ_DATA",
    "FEDCORE_SCRIPT_PROCESSES",
    "FEDCORE_TORCH_THREADS",
}
_LOG_TAIL_BYTES = 4096
_MESSAGE_CHARS = 512
_DETAIL_CHARS = 2048


def child_environment(inherited: Mapping[str, str], variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a child: the inherited one, updated with ``variables``.

    The settings of the runner itself are left out. By default, numerical libraries use one thread
    per process, because the workers share the machine's cores.
    """
    environment = {
        key: value
        for key, value in inherited.items()
        if not key.startswith("FEDCORE_") or key in _PASSED_ON
    }
    limit_threads(environment)
    environment["PYTHONUNBUFFERED"] = "1"
    return environment | dict(variables)


@dataclass(frozen=True, slots=True)
class Process:
    """A running child."""

    name: str
    child: Child
    log: Path | GuardedPath
    termination: Path | GuardedPath

    @property
    def ended(self) -> bool:
        """Whether the process has ended, so that `reap` does not block."""
        return self.child.wait(0) is not None

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process. SIGKILL is also sent to all processes that it started."""
        self.child.send(number)

    def reap(self) -> Exited:
        """Return how an ended process has exited, and kill the processes that it left behind."""
        self.child.send(signal.SIGKILL)
        code = self.child.wait()
        assert code is not None
        if code < 0:  # killed, so the last line of the log is not the reason
            return replace(self._read_termination(shell_exit_code(code)), cause="")
        exited = self._read_termination(code)
        if self.name == COORDINATOR and not exited.message:  # a worker's log may contain data
            return replace(exited, message=last_line(self.log)[:_MESSAGE_CHARS])
        return exited

    def _read_termination(self, exit_code: int) -> Exited:
        """Return the exit with the fields of the termination message, if there is a valid one."""
        try:
            report = json.loads(self.termination.read_bytes())
            reason = str(report.get("reason", ""))
            message = str(report.get("message", ""))[:_MESSAGE_CHARS]
            end = None
            if report.get("final"):
                end = End(Phase(report["phase"]), EndReason(reason), message)
        except (OSError, ValueError, AttributeError, KeyError):
            return Exited(self.name, exit_code)
        first_round = report.get("first_repeated_round")
        return Exited(
            self.name,
            exit_code,
            reason,
            message,
            end,
            cause=str(report.get("cause", "")),
            specifics=str(report.get("specifics", ""))[:_MESSAGE_CHARS],
            detail=str(report.get("detail", ""))[:_DETAIL_CHARS],
            deviated=report.get("deviated") is True,
            approval=str(report.get("approval", ""))[:_MESSAGE_CHARS],
            first_repeated_round=first_round if isinstance(first_round, int) else None,
            end_reason=str(report.get("end_reason", ""))[:_MESSAGE_CHARS],
        )


def start_process(
    name: str,
    arguments: Sequence[str],
    environment: Mapping[str, str],
    *,
    log: Path | GuardedPath,
    termination: Path | GuardedPath,
    descriptors: Mapping[str, int],
    launcher: Launcher | None = None,
) -> Process:
    """Start ``fedcore ARGUMENTS`` in its own process group; by default as a new interpreter."""
    termination.unlink(missing_ok=True)
    launcher = launcher or Launcher()
    child = launcher.start(Command(_MAIN, arguments, environment, log, descriptors))
    return Process(name, child, log, termination)


def last_line(log: Path | GuardedPath) -> str:
    """Return the last line of a log, or only its end if it is long. Empty if there is none."""
    try:
        with log.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(size - _LOG_TAIL_BYTES, 0))
            lines = printable_lines(file.read().decode(errors="replace").strip())
    except OSError:
        return ""
    return lines[-1].strip() if lines else ""
