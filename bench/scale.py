"""Measure a coordinator with a thousand workers: ``python -m bench scale --workers 1000``.

The workers are simulated (`bench.simulated`), with a model of 0.1 MB and a quorum of 100 %. The
control is the same job with a hundred workers: ``cost_ratio`` is the ratio of the times per worker
and round. Further results are the duration of all registrations, and the coordinator's threads,
descriptors and memory.
"""

from __future__ import annotations

from typing import Any

from bench.figures import machine, spread, tell
from bench.job import echo_job, start_coordinator
from bench.simulated import simulated_workers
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
    large, small = [], []
    for repeat in range(repeats):
        large.append(run_scale(workers, megabytes, rounds))
        small.append(run_scale(CONTROL_WORKERS, megabytes, rounds))
        tell(
            f"scale {workers} {repeat + 1}/{repeats}: {large[-1]['round_s']:.2f} s a round, "
            f"{large[-1]['per_worker_ms']:.2f} ms a worker; {CONTROL_WORKERS}: "
            f"{small[-1]['per_worker_ms']:.2f} ms"
        )
    pairs = list(zip(large, small, strict=True))
    figures: dict[str, float] = {}
    for key in ("round_s", "per_worker_ms", "registration_s"):
        figures |= spread(key, [each[key] for each in large])
    return {
        "bench": "scale",
        "workers": workers,
        "control_workers": CONTROL_WORKERS,
        "mb": megabytes,
        "repeats": repeats,
        "rounds": rounds,
        **spread(
            "cost_ratio", [one["per_worker_ms"] / other["per_worker_ms"] for one, other in pairs], 3
        ),
        **figures,
        **spread("control_per_worker_ms", [each["per_worker_ms"] for each in small]),
        **{
            key: max(each[key] for each in large)
            for key in ("threads", "descriptors", "peak_rss_mb")
        },
        **{
            f"control_{key}": max(each[key] for each in small)
            for key in ("threads", "descriptors", "peak_rss_mb")
        },
        **machine(),
    }
