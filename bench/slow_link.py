"""Measure masked rounds over a hospital's link: ``python -m bench slow-link``.

Each of four workers reaches the coordinator with TLS through a proxy of its own, which limits the
bandwidth, delays the bytes and counts them. It does not model packet headers, loss or TCP's
congestion control. The controls are the default and the best settings of commit 58fa525b.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest.mock import patch
from urllib.parse import urlsplit

from bench.control import PIECE
from bench.figures import machine, require_kernels, tell
from bench.job import ROOT, echo_job, make_certificate, start_coordinator, start_workers
from bench.latency import SECURE, deliver
from fedcore.protocol.events import RoundClosed, RoundOpened
from tests.support.links import Relay

if TYPE_CHECKING:
    import socket

_CONTROL_COMMIT = "58fa525b"
_BEST_BEFORE = {"upload": "fixed32", "download": "int8", "exactBytes": 0}
"""The transport with the fewest bytes that the control allows with masks."""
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


def measure_slow_link(megabytes: float, rounds: int) -> dict[str, Any]:
    """Return the ratios for a transformer of this size, and under ``lora`` for a 2 MB adapter."""
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        control = _build_control(Path(folder))
        require_kernels(control)
        return {
            "bench": "slow-link",
            "rounds": rounds,
            **_compare(control, "transformer", megabytes, rounds),
            "lora": _compare(control, "adapter", 2.0, rounds),
            **machine(),
        }


def _build_control(folder: Path) -> Path:
    """Install the control from this repository's history, which compiles its kernels."""
    source = folder / "source"
    archive = folder / "source.tar"
    subprocess.run(["git", "archive", "-o", archive, _CONTROL_COMMIT], cwd=ROOT, check=True)
    shutil.unpack_archive(archive, source)
    installed = folder / "installed"
    install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--no-deps"]
    # The control needs one package that this environment lacks.
    subprocess.run([*install, "--target", installed, source, "httptools==0.9.0"], check=True)
    return installed


def _compare(control: Path, model: str, megabytes: float, rounds: int) -> dict[str, Any]:
    default = run_over_links(control, {}, model, megabytes, rounds)
    best = run_over_links(control, _BEST_BEFORE, model, megabytes, rounds)
    compressed = run_over_links(ROOT, {"compression": True}, model, megabytes, rounds)
    return {
        "mb": megabytes,
        "ratio": round(compressed.later.seconds / default.later.seconds, 3),
        "bytes_ratio": round(compressed.later.total_bytes / default.later.total_bytes, 3),
        "ratio_to_best": round(compressed.later.seconds / best.later.seconds, 3),
        "bytes_ratio_to_best": round(compressed.later.total_bytes / best.later.total_bytes, 3),
        "compressed": compressed.figures(),
        "default_before": default.figures(),
        "best_before": best.figures(),
    }


def run_over_links(
    checkout: Path, transport: dict[str, Any], model: str, megabytes: float, rounds: int
) -> JobCost:
    """Run a task of `bench.noise_task` for a first round and ``rounds`` later ones."""
    # A round lasts until the next one opens, so the job has one more, which is not waited for.
    last_round = rounds + 2
    entrypoint = f"bench.noise_task:{model}"
    job = echo_job(_WORKERS, megabytes, last_round, entrypoint) + SECURE
    job += f"  transport: {json.dumps(transport)}\n"

    with contextlib.ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, PYTHONPATH=str(checkout)))
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fedcore-bench-"))
        coordinator = stack.enter_context(start_coordinator(job, make_certificate(folder)))
        port = urlsplit(coordinator.url).port or 0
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
    tell(f"slow-link, {model} with {transport}: {cost.figures()}")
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
