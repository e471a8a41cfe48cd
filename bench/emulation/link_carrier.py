"""Carry packets between two tun devices, with the rate, delay, queue and loss of long links."""

from __future__ import annotations

import contextlib
import heapq
import itertools
import os
import random
import select
import time
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from bench.emulation import packets

if TYPE_CHECKING:
    from collections.abc import Callable

BYTES_PER_MBIT = 1e6 / 8
_MIN_QUEUE_SECONDS = 0.04
_PACKETS_PER_TURN = 32
"""After reading so many, the carrier delivers those that are due."""
_LOSS_SEED = 1


class LinkShape(NamedTuple):
    """The link of each site. Its queue holds one round trip, or at least 40 ms."""

    down_mbit: float
    up_mbit: float
    rtt_ms: float
    loss_percent: float = 0.0
    """In each direction."""
    shared_mbit: float = 0.0
    """The coordinator's own line, which all links share; 0 sets no limit."""


@dataclass
class _Line:
    """A wire that sends one packet after the other."""

    mbit: float
    free_at: float = 0.0

    def send(self, size_bytes: int, now: float) -> float:
        """Queue a packet, and return the monotonic time at which it has left."""
        self.free_at = max(self.free_at, now) + size_bytes / (self.mbit * BYTES_PER_MBIT)
        return self.free_at


class _Direction:
    """The lines of all sites towards one tun device."""

    def __init__(
        self, target: int, mbit: float, shared_mbit: float, link_of: Callable[[bytes], bytes]
    ) -> None:
        self.target = target
        self._link_of = link_of
        self._own_lines: dict[bytes, _Line] = defaultdict(lambda: _Line(mbit))
        self._shared_lines = [_Line(shared_mbit)] if shared_mbit else []

    def lines_for(self, packet: bytes) -> list[_Line]:
        return [self._own_lines[self._link_of(packet)], *self._shared_lines]


class _PacketInFlight(NamedTuple):
    arrives_at: float
    number: int
    """Keeps the order of packets that arrive at the same time."""
    target: int
    packet: bytes


class LinkCarrier:
    """The links between the coordinator's tun device and that of the sites."""

    def __init__(self, coordinator_end: int, sites_end: int, shape: LinkShape) -> None:
        # Each site knows the coordinator by another address, which thus names its link.
        down = _Direction(sites_end, shape.down_mbit, shape.shared_mbit, packets.source_of)
        up = _Direction(coordinator_end, shape.up_mbit, shape.shared_mbit, packets.destination_of)
        self._direction_from = {coordinator_end: down, sites_end: up}
        round_trip_seconds = shape.rtt_ms / 1000
        self._delay_seconds = round_trip_seconds / 2
        self._queue_seconds = max(round_trip_seconds, _MIN_QUEUE_SECONDS)
        self._loss = shape.loss_percent / 100
        self._draw = random.Random(_LOSS_SEED)
        self._numbers = itertools.count()
        self._in_flight: list[_PacketInFlight] = []

    def serve(self) -> None:
        """Carry packets until the process is killed."""
        ends = list(self._direction_from)
        while True:
            readable, _, _ = select.select(ends, [], [], self._seconds_to_next_arrival())
            for end in readable:
                self._take_from(end)
            self._deliver_arrivals()

    def _seconds_to_next_arrival(self) -> float | None:
        if not self._in_flight:
            return None
        return max(self._in_flight[0].arrives_at - time.monotonic(), 0)

    def _take_from(self, end: int) -> None:
        for _ in range(_PACKETS_PER_TURN):
            try:
                packet = os.read(end, packets.MAX_PACKET_BYTES)
            except BlockingIOError:
                return
            if packets.is_tcp(packet):
                for survivor in packets.lose_segments(packet, self._loss, self._draw):
                    self._send(survivor, self._direction_from[end])

    def _send(self, packet: bytes, direction: _Direction) -> None:
        now = time.monotonic()
        lines = direction.lines_for(packet)

        # A full queue drops the packet, as a router does.
        if any(line.free_at - now > self._queue_seconds for line in lines):
            return

        size_bytes = packets.bytes_on_wire(packet)
        left_at = max(line.send(size_bytes, now) for line in lines)
        arrives_at = left_at + self._delay_seconds
        in_flight = _PacketInFlight(arrives_at, next(self._numbers), direction.target, packet)
        heapq.heappush(self._in_flight, in_flight)

    def _deliver_arrivals(self) -> None:
        while self._in_flight and self._in_flight[0].arrives_at <= time.monotonic():
            arrival = heapq.heappop(self._in_flight)
            with contextlib.suppress(OSError):  # one more lost packet
                os.write(arrival.target, arrival.packet)
