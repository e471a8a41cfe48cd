"""Measure a coordinator with a thousand workers: ``python -m bench scale``.

The workers are connections from one process. The control is the same job with a hundred workers:
``cost_ratio`` is the ratio of the times per worker and round. Further results are the duration of
all registrations, and the coordinator's threads, descriptors and memory.
"""

from __future__ import annotations

from typing import Any

from bench.harness.figures import summarize, tell
from bench.harness.job import echo_job, start_coordinator
from bench.harness.simulated_workers import simulated_workers
from fedcore.protocol.events import RoundOpened, WorkerRegistered

CONTROL_WORKERS = 100


def run_scale(workers: int, megabytes: float, count: int) -> dict[str, float]:
    """Run a job with ``count`` rounds after a warm-up."""
    with (
        start_coordinator(echo_job(workers, megabytes, count + 1)) as coordinator,
        simulated_workers(coordinator, workers, megabytes),
    ):
        coordinator.wait_for(RoundOpened, 600, round=count + 1)
        held = {"threads": coordinator.threads(), "descriptors": coordinator.descriptors()}
        coordinator.finish()
        registered = [event.time.timestamp() for event in coordinator.events_of(WorkerRegistered)]
        seconds = coordinator.seconds(2, count + 1) / count
        return {
            "round_s": seconds,
            "per_worker_ms": 1000 * seconds / workers,
            "registration_s": max(registered) - min(registered),
            "peak_rss_mb": coordinator.peak_rss_mb,
            **held,
        }


def measure_scale(workers: int, megabytes: float, *, rounds: int, repeats: int) -> dict[str, Any]:
    """Alternate between job and control, and return the results."""
    pairs = []
    for _ in range(repeats):
        large = run_scale(workers, megabytes, rounds)
        control_ms = run_scale(CONTROL_WORKERS, megabytes, rounds)["per_worker_ms"]
        tell(f"scale: {large['per_worker_ms']:.2f} ms per worker, control {control_ms:.2f} ms")
        cost_ratio = large["per_worker_ms"] / control_ms
        pairs.append({"cost_ratio": cost_ratio, "control_per_worker_ms": control_ms, **large})
    setup = {"workers": workers, "mb": megabytes, "repeats": repeats, "rounds": rounds}
    return setup | summarize(pairs)
