"""Measure the coordinator's memory: ``python -m bench memory`` and
``python -m bench memory --minutes 30``.

The first compares the peak memory for 4, 16 and 64 workers with that of the same job with a model
of 1 kB; the difference is the cost of the model. More than 16 workers are simulated. The second
runs rounds for some time, and measures whether memory and descriptors grow.
"""

from __future__ import annotations

import contextlib
import signal
import statistics
import time
from typing import Any

from bench.figures import machine, tell
from bench.job import echo_job, start_coordinator, start_workers
from bench.simulated import simulated_workers
from fedcore.protocol.events import RoundOpened

REAL_WORKERS = 16
TINY_MB = 0.001
ROUNDS = 3
SAMPLE_SECONDS = 5.0


def peak(workers: int, megabytes: float) -> float:
    """Run a job of three rounds, and return the coordinator's peak memory in MB."""
    with contextlib.ExitStack() as stack:
        coordinator = stack.enter_context(start_coordinator(echo_job(workers, megabytes, ROUNDS)))
        if workers <= REAL_WORKERS:
            stack.enter_context(start_workers(coordinator, workers))
        else:
            stack.enter_context(simulated_workers(coordinator, workers, megabytes))
        coordinator.finish()
        return coordinator.peak_rss_mb


def measure_memory(counts: list[int], megabytes: float) -> dict[str, Any]:
    """Return the peak memory with and without a large model for each number of workers."""
    rows = []
    for workers in counts:
        base, full = peak(workers, TINY_MB), peak(workers, megabytes)
        rows.append(
            {
                "workers": workers,
                "base_mb": round(base, 1),
                "peak_mb": round(full, 1),
                "above_base_mb": round(full - base, 1),
                "models": round((full - base) / megabytes, 2),
                "below_bound_mb": round(base + 2 * megabytes + 64 - full, 1),
            }
        )
        tell(f"memory {workers} x {megabytes:g} MB: {rows[-1]}")
    return {"bench": "memory", "mb": megabytes, "rows": rows, **machine()}


def measure_soak(workers: int, megabytes: float, minutes: float) -> dict[str, Any]:
    """Compare memory, descriptors and threads in the first and last third of a run."""
    samples: list[tuple[float, float, int, int]] = []
    with (
        start_coordinator(echo_job(workers, megabytes, 100_000)) as coordinator,
        start_workers(coordinator, workers) as processes,
    ):
        coordinator.wait_for(RoundOpened, 300, round=3)
        began = time.monotonic()
        while (now := time.monotonic() - began) < minutes * 60:
            samples.append(
                (now, coordinator.rss_mb(), coordinator.descriptors(), coordinator.threads())
            )
            tell(f"soak {now:5.0f} s: {samples[-1][1]:.1f} MB, {samples[-1][2]} descriptors")
            coordinator.drain(SAMPLE_SECONDS)
        rounds = coordinator.last_round
        # Stop the workers first, so that they can tell the coordinator that they leave.
        for process in [*processes, coordinator.process]:
            process.send_signal(signal.SIGTERM)
    third = max(len(samples) // 3, 1)
    figures: dict[str, Any] = {}
    for place, name in ((1, "rss_mb"), (2, "descriptors"), (3, "threads")):
        first = statistics.median(sample[place] for sample in samples[:third])
        last = statistics.median(sample[place] for sample in samples[-third:])
        figures |= {
            f"{name}_first_third": round(first, 2),
            f"{name}_last_third": round(last, 2),
            f"{name}_growth": round(last - first, 2),
        }
    return {
        "bench": "soak",
        "workers": workers,
        "mb": megabytes,
        "minutes": minutes,
        "rounds": rounds,
        **figures,
        **machine(),
    }
