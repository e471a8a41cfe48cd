"""Measure the time from ``fedcore run`` to the start of the first round: ``python -m bench start``.

The job learns handwritten digits without PyTorch. The control starts as many interpreters as the
run has processes, which import numpy and pydantic.
"""

from __future__ import annotations

import subprocess
import sys
import time
from typing import Any

from bench.harness.figures import summarize, tell
from bench.harness.job import run_job, temporary_folder
from fedcore.protocol.events import RoundOpened
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events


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


def measure_start(workers: int, *, repeats: int) -> dict[str, Any]:
    """Alternate between job and control, and return the results."""
    interpreter_seconds(workers + 2)  # warm-up, to fill the page cache
    pairs = []
    for _ in range(repeats):
        ours = start_seconds(workers)
        control = interpreter_seconds(workers + 2)
        tell(f"start: {ours:.2f} s, interpreters {control:.2f} s")
        pairs.append({"ratio": ours / control, "start_s": ours, "control_s": control})
    return {"workers": workers, "repeats": repeats, **summarize(pairs)}
