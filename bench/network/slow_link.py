"""Measure masked rounds over a hospital's link: ``python -m bench slow-link``.

Each of four workers reaches the coordinator with TLS through a proxy of its own, which limits the
bandwidth, delays the bytes and counts them. It does not model packet headers, loss or TCP's
congestion control. The control is the same job without compression.
"""

from __future__ import annotations

import contextlib
import queue
import tempfile
import threading
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from bench.harness.figures import tell
from bench.harness.job import (
    SECURE,
    echo_job,
    make_certificate,
    start_coordinator,
    start_workers,
)
from bench.network.latency import deliver
from fedcore.protocol.events import RoundClosed, RoundOpened
from tests.support.links import PIECE, Relay

if TYPE_CHECKING:
    import socket

_WORKERS = 4
_BYTES_PER_SECOND = 100e6 / 8
_ROUND_TRIP_SECONDS = 0.04
_BUFFER_SECONDS = 0.05
"""How far a sender may get ahead of the link. This keeps it busy while a thread wakes up."""


class Lane:
    """One direction of a link, which all its connections share."""

    def __init__(self) -> None:
        self._free_at = 0.0
        self._lock = threading.Lock()
        self._pieces: list[tuple[float, int]] = []

    def send(self, size_bytes: int) -> float:
        """Queue a piece, and return the monotonic time at which its last byte has left."""
        with self._lock:
            self._pieces.append((time.time(), size_bytes))
            starts_at = max(self._free_at, time.monotonic())
            self._free_at = starts_at + size_bytes / _BYTES_PER_SECOND
            return self._free_at

    def bytes_between(self, start: float, end: float) -> int:
        """Return the bytes that were queued between two Unix times."""
        return sum(size for queued_at, size in self._pieces if start <= queued_at < end)


class SlowLink(Relay):
    """A link of 100 Mbit/s in each direction, with a round trip of 40 ms."""

    def __init__(self, port: int) -> None:
        self.uplink = Lane()
        self.downlink = Lane()
        super().__init__(port)

    def _pass(self, source: socket.socket, target: socket.socket, up: bool) -> None:  # noqa: FBT001 - a thread's argument
        lane = self.uplink if up else self.downlink
        in_flight: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()
        threading.Thread(target=deliver, args=(in_flight, target), daemon=True).start()
        with contextlib.suppress(OSError):
            while piece := source.recv(PIECE):
                left_at = lane.send(len(piece))
                in_flight.put((left_at + _ROUND_TRIP_SECONDS / 2, piece))
                backlog_seconds = left_at - time.monotonic()
                time.sleep(max(backlog_seconds - _BUFFER_SECONDS, 0.0))
        in_flight.put((0.0, b""))


class RoundCost(NamedTuple):
    """The duration of a round, and its bytes on one link."""

    seconds: float
    up_bytes: int
    down_bytes: int

    @property
    def total_bytes(self) -> int:
        return self.up_bytes + self.down_bytes


class JobCost(NamedTuple):
    """The first round, which downloads the whole model, and the mean of the later ones."""

    first: RoundCost
    later: RoundCost

    def figures(self) -> dict[str, Any]:
        return {**self.later._asdict(), "first_round": self.first._asdict()}


def measure_slow_link(model: str, megabytes: float, rounds: int) -> dict[str, Any]:
    """Return the time and the bytes of a round with compression, relative to those without."""
    control = run_over_links(model, megabytes, rounds, compression=False)
    compressed = run_over_links(model, megabytes, rounds, compression=True)
    return {
        "model": model,
        "mb": megabytes,
        "rounds": rounds,
        "ratio": round(compressed.later.seconds / control.later.seconds, 3),
        "bytes_ratio": round(compressed.later.total_bytes / control.later.total_bytes, 3),
        "compressed": compressed.figures(),
        "control": control.figures(),
    }


def run_over_links(model: str, megabytes: float, rounds: int, *, compression: bool) -> JobCost:
    """Run a task of `bench.network.noise_task` for a first round and ``rounds`` later ones."""
    # A round lasts until the next one opens, so the job has one more, which is not waited for.
    last_round = rounds + 2
    entrypoint = f"bench.network.noise_task:{model}"
    job = echo_job(_WORKERS, megabytes, last_round, entrypoint) | SECURE
    job["transport"] = {"compression": compression}

    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fedcore-bench-"))
        coordinator = stack.enter_context(start_coordinator(job, make_certificate(folder)))
        port = coordinator.port
        links = [stack.enter_context(contextlib.closing(SlowLink(port))) for _ in range(_WORKERS)]
        for link in links:
            url = f"https://127.0.0.1:{link.port}"
            stack.enter_context(start_workers(coordinator, 1, url, entrypoint))
        for process in (coordinator.process, *coordinator.workers):
            stack.callback(process.terminate)
        coordinator.wait_for(RoundOpened, 1200, round=last_round)

    if any(event.accepted != _WORKERS for event in coordinator.events_of(RoundClosed)):
        raise SystemExit("a round did not count every worker")
    openings = [event.time.timestamp() for event in coordinator.events_of(RoundOpened)]
    cost = JobCost(first=_mean_cost(links, openings[:2]), later=_mean_cost(links, openings[1:]))
    tell(f"slow-link, {model} with {compression=}: {cost.figures()}")
    return cost


def _mean_cost(links: list[SlowLink], openings: list[float]) -> RoundCost:
    """Return the mean over the links, and over the rounds between these Unix times."""
    start = openings[0]
    end = openings[-1]
    rounds = len(openings) - 1
    transfers = rounds * len(links)
    return RoundCost(
        seconds=round((end - start) / rounds, 3),
        up_bytes=sum(link.uplink.bytes_between(start, end) for link in links) // transfers,
        down_bytes=sum(link.downlink.bytes_between(start, end) for link in links) // transfers,
    )
