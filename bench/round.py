"""Measure the duration of a round: ``python -m bench round --workers N --mb S [--tls]``.

A job without training alternates with its control (`bench.control`). The duration is measured from
the start of a round to that of the next one, so it includes the mean and the new version. ``ratio``
excludes the time of fsync, which depends on the disk, and ``ratio_durable`` includes it.
``cpu_ratio`` compares the CPU time of all processes, which is less sensitive to other load on the
machine.
"""

from __future__ import annotations

import tempfile
from typing import TYPE_CHECKING, Any

from bench.control import control_round
from bench.figures import machine, spread, tell
from bench.job import echo_job, make_certificate, start_coordinator, start_workers
from fedcore.protocol.events import CheckpointWritten, RoundOpened

if TYPE_CHECKING:
    from fedcore.jobs.local.credentials import RunCredentials

WARM_UP = 2
"""Number of rounds before the measurement, in which files and buffers are created."""


def rounds_for(megabytes: float) -> int:
    """Return the number of rounds that take about two seconds."""
    return 100 if megabytes <= 1 else 20 if megabytes <= 10 else 4 if megabytes <= 200 else 2


def run_rounds(
    workers: int, megabytes: float, count: int, certificate: RunCredentials | None = None
) -> dict[str, float]:
    """Run a job, and return times per round and the coordinator's peak memory."""
    job = echo_job(workers, megabytes, count + WARM_UP)
    with start_coordinator(job, certificate) as coordinator, start_workers(coordinator, workers):
        coordinator.wait_for(RoundOpened, 600, round=WARM_UP + 1)
        warm = coordinator.cpu_seconds()
        coordinator.finish()
        cpu = coordinator.cpu_seconds() - warm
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
        ours, controls = [], []
        for repeat in range(repeats):
            ours.append(run_rounds(workers, megabytes, count, certificate))
            controls.append(control_round(workers, megabytes, count, certificate))
            seconds, fsync, control = (
                ours[-1]["round_s"],
                ours[-1]["fsync_s"],
                controls[-1]["round_s"],
            )
            cpu_ratio = ours[-1]["cpu_s"] / controls[-1]["cpu_s"]
            tell(
                f"round {workers} x {megabytes:g} MB{' tls' if tls else ''} "
                f"{repeat + 1}/{repeats}: {seconds:.4f} s, fsync {fsync:.4f} s, control "
                f"{control:.4f} s, ratio {(seconds - fsync) / control:.2f}, cpu ratio "
                f"{cpu_ratio:.2f}"
            )
    pairs = list(zip(ours, controls, strict=True))
    return {
        "bench": "round",
        "workers": workers,
        "mb": megabytes,
        "tls": tls,
        "repeats": repeats,
        "rounds": count,
        **spread(
            "ratio",
            [(our["round_s"] - our["fsync_s"]) / control["round_s"] for our, control in pairs],
            3,
        ),
        **spread(
            "ratio_durable", [our["round_s"] / control["round_s"] for our, control in pairs], 3
        ),
        **spread("cpu_ratio", [our["cpu_s"] / control["cpu_s"] for our, control in pairs], 3),
        **spread("round_s", [each["round_s"] for each in ours], 5),
        **spread("control_s", [control["round_s"] for control in controls], 5),
        **spread("fsync_s", [each["fsync_s"] for each in ours], 5),
        **spread("aggregation_s", [each["aggregation_s"] for each in ours], 5),
        "peak_rss_mb": round(max(each["peak_rss_mb"] for each in ours), 1),
        **machine(),
    }
