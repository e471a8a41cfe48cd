"""Find out which modules real processes import, from what ``PYTHONVERBOSE`` makes them print."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from typing import TYPE_CHECKING

from .limits import HANG_SECONDS
from .ports import free_port

if TYPE_CHECKING:
    from pathlib import Path

FEATURES = (
    "fedcore.privacy",
    "fedcore.simulation",
    "fedcore.strategy",
    "fedcore.integrations",
    "fedcore_studies",
)
"""What no process of a plain job needs."""
TASKS = "fedcore.tasks"


def read_imports(log: str) -> set[str]:
    """Return the modules that a process has imported, given its standard error."""
    return set(re.findall(r"import '([\w.]+)' # ", log))


def run_verbosely(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python, with the imports of it and of its children on their standard error."""
    return subprocess.run(
        [sys.executable, "-P", *arguments],
        env=os.environ | {"PYTHONVERBOSE": "1"},
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
        check=False,
    )


def list_imports_of_job(job: Path, run_dir: Path, *options: str) -> dict[str, set[str]]:
    """Run one round of a job, and return the imports of its ``coordinator`` and of a ``worker``."""
    ports = [f"--port={free_port()}", f"--metrics-port={free_port()}"]
    command = ["run", str(job), "--rounds=1", "--no-report", f"--run-dir={run_dir}", *ports]
    finished = run_verbosely("-m", "fedcore.cli.main", *command, *options)
    assert finished.returncode == 0, finished.stdout
    logs = {"coordinator": "coordinator.log", "worker": "worker-0.log"}
    return {role: read_imports((run_dir / "logs" / log).read_text()) for role, log in logs.items()}
