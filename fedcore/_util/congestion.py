"""Ask for TCP's congestion control BBR, and notice a link that suffers without it.

CUBIC, the usual default, takes each lost packet for congestion. On a long link that loses one in a
thousand, it uses a small part of the capacity. Only the sender needs BBR, and only Linux has it.
"""

from __future__ import annotations

import math
import os
import socket
import struct
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from fedcore._util.process.log import log_event
from fedcore._util.process.options import is_loopback

SWITCH = "FEDCORE_BBR"
"""With this variable set to 0, a process keeps its system's congestion control."""
_BBR = b"bbr"
_NAME_BYTES = 16
_TCP_INFO = struct.Struct("=68xI8xI16xI32xI8xI")
"""The fields of `LinkState` in Linux's ``struct tcp_info``."""
_MIN_TRANSFER_BYTES = 2**20
"""A smaller transfer says too little about its link."""
_LONG_ROUND_TRIP_US = 10_000
_MIN_RETRANSMISSIONS = 3
_MIN_LOSS = 1e-4
_MAX_QUEUEING = 1.2
"""A round trip of more than this times the shortest one shows that packets wait in a queue."""
_MAX_WINDOW_FACTOR = 4
_REMEDY = (
    "on this machine, run: sudo modprobe tcp_bbr && sudo sysctl "
    "net.ipv4.tcp_allowed_congestion_control='reno cubic bbr'"
)


class LinkState(NamedTuple):
    """What the kernel knows about a connection."""

    round_trip_us: int
    """Smoothed over the latest packets."""
    window: int
    """The segments that may be under way at once."""
    retransmissions: int
    segments: int
    shortest_round_trip_us: int

    @property
    def loss(self) -> float:
        """The share of the segments that were sent again."""
        return self.retransmissions / max(self.segments, 1)

    @property
    def is_held_back_by_loss(self) -> bool:
        """Whether packets get lost although the link is not full."""
        # On a short link, any congestion control recovers at once.
        if self.shortest_round_trip_us < _LONG_ROUND_TRIP_US:
            return False
        # A sender that fills the link loses packets too, but then they also queue.
        if self.round_trip_us > _MAX_QUEUEING * self.shortest_round_trip_us:
            return False
        if self.retransmissions < _MIN_RETRANSMISSIONS or self.loss < _MIN_LOSS:
            return False
        # Steady loss keeps the window near 1.22 / sqrt(loss); see Mathis et al., The Macroscopic
        # Behavior of the TCP Congestion Avoidance Algorithm, 1997. One burst of losses, as at the
        # start of most transfers, leaves it far larger.
        return self.window * math.sqrt(self.loss) <= _MAX_WINDOW_FACTOR


def prefer_bbr(connection: socket.socket) -> None:
    """Let a connected socket use BBR if the system allows it."""
    if not _wants_bbr() or connection.family not in {socket.AF_INET, socket.AF_INET6}:
        return
    # The module may not be loaded, or not be allowed without privileges.
    with suppress(OSError):
        # Within a machine nothing gets lost, and BBR's pacing only costs time.
        if not is_loopback(connection.getpeername()[0]):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _BBR)


def check_link(connection: socket.socket, sent_bytes: int) -> None:
    """After a transfer, say once what to do if it has suffered for lack of BBR."""
    if sent_bytes < _MIN_TRANSFER_BYTES or not _wants_bbr():
        return
    try:
        control = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _NAME_BYTES)
        state = read_link_state(connection)
    except (OSError, struct.error):  # it is closed, or the kernel has fewer fields
        return
    if not control.startswith(_BBR) and state.is_held_back_by_loss:
        _warn_once()


def read_link_state(connection: socket.socket) -> LinkState:
    """Return the state of a TCP connection on Linux."""
    fields = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    return LinkState(*_TCP_INFO.unpack(fields))


def _wants_bbr() -> bool:
    is_supported = hasattr(socket, "TCP_CONGESTION") and hasattr(socket, "TCP_INFO")
    return is_supported and os.environ.get(SWITCH) != "0"


@cache
def _warn_once() -> None:
    why = "lost packets slow down the transfers, and this process may not use TCP's BBR"
    log_event("lossy_link", at="warning", why=why, remedy=_REMEDY)
