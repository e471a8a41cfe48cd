"""Measure the coordinator's memory: ``python -m bench memory`` and ``memory-growth``."""

from __future__ import annotations

import contextlib
import statistics
import time
from typing import Any

from bench.harness.figures import tell
from bench.harness.job import echo_job, start_coordinator, start_workers
from bench.harness.simulated_workers import simulated_workers
from fedcore.protocol.events import RoundOpened

REAL_WORKERS = 16
"""More workers than this are simulated in one process."""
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


def measure_memory(workers: int, megabytes: float) -> dict[str, Any]:
    """Return the peak memory with a large and a tiny model, and their difference in models."""
    base_mb = peak(workers, TINY_MB)
    peak_mb = peak(workers, megabytes)
    return {
        "workers": workers,
        "mb": megabytes,
        "base_mb": round(base_mb, 1),
        "peak_mb": round(peak_mb, 1),
        "models": round((peak_mb - base_mb) / megabytes, 2),
    }


def measure_growth(workers: int, megabytes: float, minutes: float) -> dict[str, Any]:
    """Compare memory, descriptors and threads in the first and last third of a run."""
    samples = []
    with (
        start_coordinator(echo_job(workers, megabytes, 100_000)) as coordinator,
        start_workers(coordinator, workers) as processes,
    ):
        coordinator.wait_for(RoundOpened, 300, round=3)
        deadline = time.monotonic() + 60 * minutes
        while time.monotonic() < deadline:
            sample = {
                "rss_mb": coordinator.rss_mb(),
                "descriptors": coordinator.descriptors(),
                "threads": coordinator.threads(),
            }
            samples.append(sample)
            tell(f"round {coordinator.last_round}: {sample}")
            coordinator.drain(SAMPLE_SECONDS)
        # Stop the workers first, so that they can tell the coordinator that they leave.
        for process in [*processes, coordinator.process]:
            process.terminate()

    figures = {"workers": workers, "mb": megabytes, "rounds": coordinator.last_round}
    third = max(len(samples) // 3, 1)
    for name in samples[0]:
        first = statistics.median(sample[name] for sample in samples[:third])
        last = statistics.median(sample[name] for sample in samples[-third:])
        figures[f"{name}_first_third"] = round(first, 2)
        figures[f"{name}_last_third"] = round(last, 2)
        figures[f"{name}_growth"] = round(last - first, 2)
    return figures
