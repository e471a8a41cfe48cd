"""Measure the time from ``fedcore run`` to the start of the first round: ``python -m bench start``.

The job learns handwritten digits without PyTorch. The control starts as many interpreters as the
run has processes, which import numpy and pydantic.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from bench.figures import machine, spread, tell
from bench.job import FEDCORE
from fedcore.protocol.events import RoundOpened
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events

JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {{name: start}}
spec:
  rounds: 1
  task: {{entrypoint: "fedcore.tasks.mnist:numpy_task", parameters: {{images: "400"}}}}
  quorum: {{percent: 100}}
  workers: {{replicas: {workers}}}
"""


def start_seconds(workers: int) -> float:
    """Run the job, and return the time to ``round_opened``."""
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        job = Path(folder) / "job.yaml"
        job.write_text(JOB.format(workers=workers), encoding="utf-8")
        launched = time.time()
        command = [
            *FEDCORE,
            "run",
            str(job),
            "--run-dir",
            str(Path(folder) / "run"),
            "--json",
            "-q",
        ]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        if done.returncode:
            raise SystemExit(f"the run did not succeed: {done.stderr[-2000:]}")
        events = read_events(Path(folder) / "run" / EVENTS)
        return (
            next(event for event in events if isinstance(event, RoundOpened)).time.timestamp()
            - launched
        )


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
    ours, controls = [], []
    for repeat in range(repeats):
        ours.append(start_seconds(workers))
        controls.append(interpreter_seconds(workers + 2))
        tell(
            f"start {workers} {repeat + 1}/{repeats}: {ours[-1]:.2f} s, interpreters "
            f"{controls[-1]:.2f} s"
        )
    return {
        "bench": "start",
        "workers": workers,
        "repeats": repeats,
        **spread("start_s", ours, 3),
        **spread("control_s", controls, 3),
        **spread("ratio", [our / control for our, control in zip(ours, controls, strict=True)], 3),
        **machine(),
    }
