"""Measure the duration of a round: ``python -m bench round``.

A job without training alternates with its control, `bench.rounds.plain_http`. A round includes the
mean and its checkpoint. ``ratio`` excludes the time of fsync, which depends on the disk, and
``ratio_durable`` includes it. ``cpu_ratio`` compares the CPU time of all processes, which is less
sensitive to other load on the machine.
"""

from __future__ import annotations

import tempfile
from typing import TYPE_CHECKING, Any

from safetensors.numpy import load_file

from bench.harness.echo import require_mean
from bench.harness.figures import summarize, tell
from bench.harness.job import echo_job, make_certificate, start_coordinator, start_workers
from bench.rounds.plain_http import control_round
from fedcore.protocol.events import CheckpointWritten, RoundOpened
from fedcore.protocol.run_files import MODEL

if TYPE_CHECKING:
    from fedcore.jobs.local.credentials import RunCredentials

WARM_UP = 2
"""Number of rounds before the measurement, in which files and buffers are created."""


def rounds_for(megabytes: float) -> int:
    """Return the number of rounds that take a few seconds."""
    if megabytes <= 1:
        return 100
    if megabytes <= 10:
        return 20
    return 4 if megabytes <= 200 else 2


def run_rounds(
    workers: int, megabytes: float, count: int, certificate: RunCredentials | None = None
) -> dict[str, float]:
    """Run a job, check its model, and return times per round and the coordinator's peak memory."""
    job = echo_job(workers, megabytes, count + WARM_UP)
    with start_coordinator(job, certificate) as coordinator, start_workers(coordinator, workers):
        coordinator.wait_for(RoundOpened, 600, round=WARM_UP + 1)
        warm = coordinator.cpu_seconds()
        coordinator.finish()
        cpu = coordinator.cpu_seconds() - warm
        require_mean(load_file(coordinator.run_dir / MODEL), megabytes, workers, count + WARM_UP)
        written = [e for e in coordinator.events_of(CheckpointWritten) if e.version > WARM_UP]
        return {
            "round_s": coordinator.seconds(WARM_UP + 1, count + WARM_UP) / count,
            "cpu_s": cpu / count,
            "fsync_s": sum(e.fsync_s for e in written) / count,
            "aggregation_s": sum(e.aggregation_s for e in written) / count,
            "peak_rss_mb": coordinator.peak_rss_mb,
        }


def measure_round(
    workers: int, megabytes: float, *, tls: bool, repeats: int, rounds: int | None = None
) -> dict[str, Any]:
    """Alternate between job and control, and return the results."""
    count = rounds or rounds_for(megabytes)
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        certificate = make_certificate(folder) if tls else None
        pairs = []
        for _ in range(repeats):
            ours = run_rounds(workers, megabytes, count, certificate)
            control = control_round(workers, megabytes, count, certificate)
            tell(f"round: {ours['round_s']:.4f} s, control {control['round_s']:.4f} s")
            comparison = {
                "ratio": (ours["round_s"] - ours["fsync_s"]) / control["round_s"],
                "ratio_durable": ours["round_s"] / control["round_s"],
                "cpu_ratio": ours["cpu_s"] / control["cpu_s"],
                "control_s": control["round_s"],
            }
            pairs.append(comparison | ours)
    setup = {"workers": workers, "mb": megabytes, "tls": tls, "repeats": repeats, "rounds": count}
    return setup | summarize(pairs)
