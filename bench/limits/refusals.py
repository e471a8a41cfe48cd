"""Measure the refusals of tests/support/input_limits, each in a new process with capped resources.

The control is the same case with a valid input. Only the process that reads the input
counts: the command or the server, not the client.
"""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from bench.harness.figures import cpu_seconds, tell
from bench.harness.job import ROOT
from bench.limits import capped_process
from tests.support.input_limits.cases import list_excesses
from tests.support.input_limits.table import LIMITS
from tests.support.memory import resident

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.support.input_limits.cases import Case

ALLOWED_CPU_SECONDS = 2.0
ALLOWED_MB = 100.0


class _Reading(NamedTuple):
    """The answer to an input, and what it has cost the process."""

    said: str
    cpu_s: float
    peak_mb: float


def measure_refusals(rows: Sequence[str]) -> dict[str, Any]:
    """Return the worst costs above a valid input, and the inputs that miss the target."""
    # Each thread of a numerical library would reserve address space.
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", POLARS_MAX_THREADS="1")
    with_cases = {name: limit for name, limit in LIMITS.items() if limit.cases}
    for text in rows:
        if not any(text in name for name in with_cases):
            raise SystemExit(f'no row of docs/reference/limits.md with "{text}" has a case')
    limits = {
        name: limit for name, limit in with_cases.items() if any(text in name for text in rows)
    }

    extra_seconds = {}
    extra_mb = {}
    missed = []
    for name, limit in limits.items():
        for case in limit.cases:
            usual = _measure(case, case.valid)
            for excess in list_excesses(limit, case):
                label = f"{name}: {case.name}, {excess.label}"
                reading = _measure(case, excess.size)
                seconds = extra_seconds[label] = reading.cpu_s - usual.cpu_s
                megabytes = extra_mb[label] = reading.peak_mb - usual.peak_mb
                is_cheap = seconds <= ALLOWED_CPU_SECONDS and megabytes <= ALLOWED_MB
                if not is_cheap or excess.says not in reading.said:
                    missed.append(label)
                tell(f"{seconds:+6.2f} s {megabytes:+5.0f} MB  {label}")

    slowest = max(extra_seconds, key=extra_seconds.__getitem__)
    largest = max(extra_mb, key=extra_mb.__getitem__)
    return {
        "limits": len(limits),
        "inputs": len(extra_mb),
        "extra_cpu_s": round(extra_seconds[slowest], 2),
        "slowest": slowest,
        "extra_mb": round(extra_mb[largest]),
        "largest": largest,
        "missed": missed,
    }


def _measure(case: Case, size: int) -> _Reading:
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        if case.server is None:
            return _measure_process(case, size, Path(folder))
        return _measure_server(case, size, Path(folder))


def _measure_process(case: Case, size: int, folder: Path) -> _Reading:
    assert case.prepare is not None
    done = subprocess.run(
        [sys.executable, "-m", capped_process.__name__],
        input=pickle.dumps((case.prepare(folder, size), folder)),
        stdout=subprocess.PIPE,
        cwd=ROOT,
        check=False,
    )
    if done.returncode != 0:
        raise SystemExit(f"{case.name} of size {size} has ended with exit code {done.returncode}")
    return _Reading(**json.loads(done.stdout))


def _measure_server(case: Case, size: int, folder: Path) -> _Reading:
    assert case.server is not None
    assert case.send is not None
    with closing(case.server(folder, subprocess.Popen)) as server:
        pid = server.process.pid
        capped_process.cap(pid)
        starting_seconds = cpu_seconds([pid])
        said = case.send(server, size)
        return _Reading(said, cpu_seconds([pid]) - starting_seconds, resident("VmHWM", pid) / 1e6)
