"""Compare a small round over slow links with that of another checkout:
``python -m bench latency ../before [--plain]``.

A proxy on the loopback interface delays each direction by half a round trip. The job uses secure
aggregation unless it is ``--plain``. Coordinator and workers of both checkouts run in turn, with
the packages of this environment.
"""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any
from unittest.mock import patch
from urllib.parse import urlsplit

from bench.control import PIECE
from bench.figures import machine, spread, tell
from bench.job import ROOT, echo_job, start_coordinator, start_workers
from bench.round import WARM_UP
from tests.support.links import Relay

if TYPE_CHECKING:
    from pathlib import Path

SECURE = "  security: {secureAggregation: {mode: required}}\n"
_POLICY = """\
limits: {{epochs: 1, rounds: 100000}}
approved: {{parameters: {{megabytes: "{megabytes}"}}}}
audit: audit.jsonl
"""


class DelayingLink(Relay):
    """Delivers all bytes ``delay_seconds`` after they were sent, without limiting the bandwidth."""

    def __init__(self, port: int, delay_seconds: float) -> None:
        self._delay_seconds = delay_seconds
        super().__init__(port)

    def _pass(self, source: socket.socket, target: socket.socket, up: bool) -> None:  # noqa: ARG002, FBT001 - a thread's argument
        in_flight: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()
        threading.Thread(target=deliver, args=(in_flight, target), daemon=True).start()
        with contextlib.suppress(OSError):
            while data := source.recv(PIECE):
                in_flight.put((time.monotonic() + self._delay_seconds, data))
        in_flight.put((0.0, b""))


def deliver(in_flight: queue.SimpleQueue[tuple[float, bytes]], target: socket.socket) -> None:
    with contextlib.suppress(OSError), target:
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for due_at, data in iter(in_flight.get, (0.0, b"")):
            time.sleep(max(due_at - time.monotonic(), 0.0))
            target.sendall(data)
        target.shutdown(socket.SHUT_RDWR)


def measure_latency(
    other: Path,
    workers: int,
    megabytes: float,
    *,
    round_trip_ms: float,
    secure: bool,
    policy: bool,
    rounds: int,
    pairs: int,
) -> dict[str, Any]:
    """Alternate between the checkouts, and return the duration of a round in this one relative to
    the other.
    """
    if not (other / "fedcore").is_dir():
        raise SystemExit(f"{other} is not a checkout of FedCore")
    job = echo_job(workers, megabytes, WARM_UP + rounds) + (SECURE if secure else "")
    ours: list[float] = []
    theirs: list[float] = []
    for pair in range(pairs):
        for tree, results in ((ROOT, ours), (other, theirs))[:: 1 if pair % 2 else -1]:
            results.append(
                _round_seconds(
                    tree.resolve(),
                    job,
                    workers,
                    rounds,
                    round_trip_ms / 1000,
                    _POLICY.format(megabytes=megabytes) if policy else "",
                )
            )
        tell(
            f"latency {pair + 1}/{pairs}: {ours[-1]:.3f} s for a round, the other "
            f"{theirs[-1]:.3f} s"
        )
    return {
        "bench": "latency",
        "workers": workers,
        "mb": megabytes,
        "round_trip_ms": round_trip_ms,
        "secure": secure,
        "policy": policy,
        "rounds": rounds,
        "pairs": pairs,
        **spread("ratio", [our / their for our, their in zip(ours, theirs, strict=True)], 3),
        **spread("round_s", ours),
        **spread("other_s", theirs),
        **machine(),
    }


def _round_seconds(
    tree: Path, job: str, workers: int, rounds: int, round_trip_s: float, policy: str
) -> float:
    with (
        patch.dict(os.environ, PYTHONPATH=str(tree)),
        start_coordinator(job) as coordinator,
        closing(DelayingLink(urlsplit(coordinator.url).port or 0, round_trip_s / 2)) as link,
        start_workers(coordinator, workers, f"http://127.0.0.1:{link.port}", policy=policy),
    ):
        coordinator.finish()
        return coordinator.seconds(WARM_UP + 1, WARM_UP + rounds) / rounds
