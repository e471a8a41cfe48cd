"""Measure a job with its checkpoints in S3 on the loopback interface, relative to a local directory: ``python -m bench s3``.

``ratio`` compares whole jobs, from the start of the coordinator to its exit, including the upload of the results. ``round_ratio`` compares
only rounds after the warm-up. The workers do not train, and the S3 server shares the processors with them, so both are the worst case.
"""

from __future__ import annotations

import os
import time
from typing import Any

import psutil

from bench.figures import machine, spread, tell
from bench.job import echo_job, start_coordinator, start_workers
from bench.round import WARM_UP
from bench.seaweedfs import BUCKET, find_seaweedfs, start_seaweedfs
from fedcore.protocol.events import CheckpointWritten


def measure_object_storage(workers: int, megabytes: float, *, rounds: int, repeats: int) -> dict[str, Any]:
    """Alternate between the two jobs, after a short one that warms up the server."""
    program = find_seaweedfs()
    if program is None:
        raise SystemExit("this needs micromamba, or SeaweedFS' weed on the PATH")
    pairs = []
    with start_seaweedfs(program) as variables:
        os.environ.update(variables)
        (server,) = psutil.Process().children()
        _run(workers, megabytes, WARM_UP + 1, "warm-up")
        server_s = sum(server.cpu_times()[:2])
        for repeat in range(repeats):
            runs = {prefix: _run(workers, megabytes, rounds, prefix) for prefix in [f"run-{repeat}", ""][:: -1 if repeat % 2 else 1]}
            ours, local = runs[f"run-{repeat}"], runs[""]
            pairs.append((ours, local))
            tell(f"s3 {repeat + 1}/{repeats}: {ours[0]:.2f} s, {ours[1]:.3f} s in a round; local {local[0]:.2f} s, {local[1]:.3f} s")
        server_s = sum(server.cpu_times()[:2]) - server_s
    return {
        "bench": "s3",
        "workers": workers,
        "mb": megabytes,
        "rounds": rounds,
        "repeats": repeats,
        **spread("ratio", [ours[0] / local[0] for ours, local in pairs], 3),
        **spread("round_ratio", [ours[1] / local[1] for ours, local in pairs], 3),
        **spread("local_round_s", [local[1] for _, local in pairs], 3),
        "server_cpu_s_per_version": round(server_s / repeats / (rounds + 2), 3),
        "same_bytes": len({run[2] for pair in pairs for run in pair}) == 1,
        **machine(),
    }


def _run(workers: int, megabytes: float, rounds: int, prefix: str) -> tuple[float, float, str]:
    """Return the seconds of the job and of one round, and the checksum of the model. Without a prefix, the job has no bucket."""
    job = echo_job(workers, megabytes, rounds)
    job += f'  coordinator: {{checkpoint: {{url: "s3://{BUCKET}/{prefix}"}}}}\n' if prefix else ""
    with start_coordinator(job) as coordinator, start_workers(coordinator, workers):
        coordinator.finish()
        if coordinator.process.wait(600):
            raise SystemExit(coordinator.log()[-2000:])
        seconds, round_s = time.time() - coordinator.launched_at, coordinator.seconds(WARM_UP + 1, rounds) / (rounds - WARM_UP)
        return seconds, round_s, coordinator.events_of(CheckpointWritten)[-1].base
