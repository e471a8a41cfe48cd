"""Follow the peak memory of processes until they end."""

from __future__ import annotations

import os
import re
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil

from bench.harness.job import ROOT

_LOOK_SECONDS = 0.05
_ROLES = ("run", "resume", "report", "coordinator")


def run_for_peaks(folder: Path, command: list[str]) -> dict[str, float]:
    """Run a command in a folder, and return its `wait_for_peaks`. Exit if it fails."""
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    output = folder / "output"
    with (
        output.open("wb") as file,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=file, stderr=file) as process,
    ):
        peaks = wait_for_peaks(process)
    if process.returncode:
        raise SystemExit(f"{command} has failed: {output.read_text()[-2000:]}")
    return peaks


def wait_for_peaks(process: subprocess.Popen[bytes]) -> dict[str, float]:
    """Wait for a process. Return the peak memory in MB of it and its descendants, by subcommand."""
    peaks: dict[str, float] = {}
    while process.poll() is None:
        with suppress(psutil.Error, OSError):  # one has just ended
            root = psutil.Process(process.pid)
            for member in (root, *root.children(recursive=True)):
                role = next((word for word in member.cmdline() if word in _ROLES), "")
                peaks[role] = max(peaks.get(role, 0.0), _peak_mb(member.pid))
        time.sleep(_LOOK_SECONDS)
    return peaks


def _peak_mb(pid: int) -> float:
    """Return the most resident memory that a process has had so far; 0 if it has ended."""
    found = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text("utf-8"))
    return int(found[1]) * 1024 / 1e6 if found else 0.0
