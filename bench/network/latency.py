"""Time a small round over distant links: ``python -m bench latency``.

A proxy on loopback delays each direction by half a round trip. The control is the same job through
the same proxy without a delay.
"""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
import time
from contextlib import closing
from typing import Any

from bench.harness.figures import summarize, tell
from bench.harness.job import SECURE, echo_job, start_coordinator, start_workers
from bench.rounds.overhead import WARM_UP
from tests.support.links import PIECE, Relay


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
    """Send each piece at its monotonic time, until an empty one ends the connection."""
    with contextlib.suppress(OSError), target:
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for due_at, data in iter(in_flight.get, (0.0, b"")):
            time.sleep(max(due_at - time.monotonic(), 0.0))
            target.sendall(data)
        target.shutdown(socket.SHUT_RDWR)


def measure_latency(
    workers: int, megabytes: float, round_trip_ms: float, *, secure: bool, rounds: int, repeats: int
) -> dict[str, Any]:
    """Return the duration of a round, and how many round trips the delay adds to it."""
    spec = echo_job(workers, megabytes, WARM_UP + rounds)
    if secure:
        spec |= SECURE

    def round_seconds(delay_seconds: float) -> float:
        with (
            start_coordinator(spec) as coordinator,
            closing(DelayingLink(coordinator.port, delay_seconds)) as link,
            start_workers(coordinator, workers, f"http://127.0.0.1:{link.port}"),
        ):
            coordinator.finish()
            return coordinator.seconds(WARM_UP + 1, WARM_UP + rounds) / rounds

    round_trip_seconds = round_trip_ms / 1000
    pairs = []
    for _ in range(repeats):
        delayed = round_seconds(round_trip_seconds / 2)
        control = round_seconds(0)
        tell(f"latency: {delayed:.3f} s, without the delay {control:.3f} s")
        round_trips = (delayed - control) / round_trip_seconds
        pairs.append({"round_s": delayed, "control_s": control, "round_trips": round_trips})
    setup = {"workers": workers, "mb": megabytes, "round_trip_ms": round_trip_ms, "secure": secure}
    return setup | summarize(pairs)
