"""Measure the transferred bytes with a relay between workers and coordinator:
``python -m bench wire``.

The result includes all calls and headers of the job. It is relative to the size of the parameters:
one model per worker and round in each direction, and the upload of the initial weights.
"""

from __future__ import annotations

import contextlib
import tempfile
from typing import Any

from bench.harness.figures import tell
from bench.harness.job import ECHO, echo_job, make_certificate, start_coordinator, start_workers
from tests.support.links import Relay

ROUNDS = 5


def measure_wire(
    workers: int, megabytes: float, *, tls: bool, entrypoint: str = ECHO
) -> dict[str, Any]:
    """Run a job through the relay, and return the bytes in each direction."""
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fedcore-bench-"))
        certificate = make_certificate(folder) if tls else None
        coordinator = stack.enter_context(
            start_coordinator(echo_job(workers, megabytes, ROUNDS, entrypoint), certificate)
        )
        relay = stack.enter_context(contextlib.closing(Relay(coordinator.port)))
        url = f"{'https' if tls else 'http'}://127.0.0.1:{relay.port}"
        stack.enter_context(start_workers(coordinator, workers, url, entrypoint))
        coordinator.finish()
    model = int(megabytes * 1e6 / 4) * 4
    up = relay.up / ((ROUNDS * workers + 1) * model)
    down = relay.down / (ROUNDS * workers * model)
    tell(f"wire {workers} x {megabytes:g} MB: up {up:.5f}, down {down:.5f} times the parameters")
    return {
        "workers": workers,
        "mb": megabytes,
        "tls": tls,
        "rounds": ROUNDS,
        "up_bytes": relay.up,
        "down_bytes": relay.down,
        "model_bytes": model,
        "up_ratio": round(up, 5),
        "down_ratio": round(down, 5),
    }
