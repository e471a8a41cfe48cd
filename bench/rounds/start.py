"""Measure the time from ``fedcore run`` to the start of the first round: ``python -m bench start``.

The job learns handwritten digits without PyTorch. The control starts as many interpreters as the
run has processes, which import numpy and pydantic. Or it is the same job in another checkout.
"""

from __future__ import annotations

import subprocess
import sys
import time
from typing import TYPE_CHECKING, Any

from bench.harness.checkouts import using_checkout
from bench.harness.figures import summarize, tell
from bench.harness.job import run_job, temporary_folder
from fedcore.protocol.events import RoundOpened
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from pathlib import Path


def start_seconds(workers: int) -> float:
    """Run the job, and return the time to ``round_opened``."""
    spec = {
        "rounds": 1,
        "task": {"entrypoint": "fedcore.tasks.mnist:numpy_task", "parameters": {"images": "400"}},
        "quorum": {"percent": 100},
        "workers": {"replicas": workers},
    }
    with temporary_folder() as folder:
        launched_at = time.time()
        run_job(folder, spec)
        [opened] = read_events(folder / "run" / EVENTS, RoundOpened)
    return opened.time.timestamp() - launched_at


def interpreter_seconds(count: int) -> float:
    """Start interpreters in parallel, and return the time until all have ended."""
    began = time.time()
    processes = [
        subprocess.Popen([sys.executable, "-P", "-c", "import numpy, pydantic"])
        for _ in range(count)
    ]
    for process in processes:
        process.wait()
    return time.time() - began


def control_seconds(workers: int, other: Path | None) -> float:
    """Return the time of the interpreters, or of the job's start in another checkout."""
    if other is None:
        return interpreter_seconds(workers + 2)
    with using_checkout(other):
        return start_seconds(workers)


def measure_start(workers: int, *, repeats: int, other: Path | None = None) -> dict[str, Any]:
    """Alternate between job and control, and return the results."""
    control_seconds(workers, other)  # warm-up, to fill the page cache
    pairs = []
    for _ in range(repeats):
        ours = start_seconds(workers)
        control = control_seconds(workers, other)
        tell(f"start: {ours:.2f} s, control {control:.2f} s")
        pairs.append({"ratio": ours / control, "start_s": ours, "control_s": control})
    return {"workers": workers, "repeats": repeats, **summarize(pairs)}
