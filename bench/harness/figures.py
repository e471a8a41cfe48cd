"""Medians with their spread, CPU time, and a description of the machine."""

from __future__ import annotations

import contextlib
import json
import os
import platform
import ssl
import statistics
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import psutil

from fedcore import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

TICK_SECONDS = 1 / os.sysconf("SC_CLK_TCK")
"""Resolution of the CPU time."""


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of these processes, and of the children whose end they have awaited."""
    ticks = 0
    for pid in pids:
        with contextlib.suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text("ascii").rpartition(")")[2].split()
            user_ticks, system_ticks = fields[11:13]
            child_user_ticks, child_system_ticks = fields[13:15]
            ticks += int(user_ticks) + int(system_ticks)
            ticks += int(child_user_ticks) + int(child_system_ticks)
    return ticks * TICK_SECONDS


def spread(name: str, values: Sequence[float], digits: int = 4) -> dict[str, float]:
    """Return median, minimum and maximum as ``name``, ``name_min`` and ``name_max``."""
    return {
        name: round(statistics.median(values), digits),
        f"{name}_min": round(min(values), digits),
        f"{name}_max": round(max(values), digits),
    }


def summarize(runs: Sequence[Mapping[str, float]]) -> dict[str, Any]:
    """Return the `spread` of each figure over the runs."""
    figures: dict[str, Any] = {}
    for name in runs[0]:
        figures |= spread(name, [run[name] for run in runs], digits=5)
    return figures


def family_mb(parent: int) -> float:
    """Return the memory of a process and its children.

    A page that several processes share counts in parts for each (PSS).
    """
    try:
        root = psutil.Process(parent)
        family = [root, *root.children(recursive=True)]
        return sum(int(process.memory_full_info().pss) for process in family) / 1e6
    except psutil.Error:
        return 0.0  # one has just ended


def machine() -> dict[str, Any]:
    """Describe the machine and the versions."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return {
        "machine": f"{os.cpu_count()} logical cores of {_processor()}, {memory:.0f} GiB",
        "versions": {
            "fedcore": __version__,
            "python": platform.python_version(),
            "numpy": np.__version__,
            "openssl": ssl.OPENSSL_VERSION,
            "kernel": platform.release(),
        },
    }


def report(figures: Mapping[str, Any]) -> None:
    """Print a benchmark's result and the machine as one line of JSON."""
    print(json.dumps({**figures, **machine()}))


def tell(line: str) -> None:
    """Report progress on stderr, because stdout is for the result."""
    print(line, file=sys.stderr, flush=True)


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text("utf-8").splitlines()
    except OSError:
        lines = []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()
