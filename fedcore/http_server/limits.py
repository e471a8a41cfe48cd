"""The limits that every server applies to its clients.

The defaults are sized for a thousand workers.
"""

from __future__ import annotations

import resource
from dataclasses import dataclass

from fedcore.protocol.messages import SLOWEST_BYTES_PER_SECOND

_RESERVED_DESCRIPTORS = 256
"""File descriptors reserved for files, the spool and other ports."""
_MAX_DESCRIPTORS = 65_536
_MACOS_MAX_DESCRIPTORS = 10_240
_MAX_UNAUTHENTICATED = 2048
"""Enough for a thousand workers that all open their two connections at the same moment."""
_MAX_BYTES_AHEAD = 2**20
"""How far a transfer can get ahead of the minimum rate. Without this limit, one that was fast at
first could stall for hours."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MinimumRate:
    """Minimum average rate of a body, after a grace period at its start."""

    bytes_per_second: float = SLOWEST_BYTES_PER_SECOND
    grace_seconds: float = 10.0


class TimeBudget:
    """How much longer the server will wait for the client of one transfer.

    Each byte earns time, and waiting spends it.

    Attributes
    ----------
    seconds : float
        The time that is left.
    """

    def __init__(self, rate: MinimumRate) -> None:
        self._rate = rate
        self._max_seconds = rate.grace_seconds + _MAX_BYTES_AHEAD / rate.bytes_per_second
        self.seconds = rate.grace_seconds

    def earn(self, size_bytes: int) -> None:
        """Add the time that these bytes may take."""
        earned_seconds = size_bytes / self._rate.bytes_per_second
        self.seconds = min(self.seconds + earned_seconds, self._max_seconds)

    def spend(self, seconds: float) -> None:
        """Subtract time that was spent waiting for the client."""
        self.seconds -= seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpLimits:
    """Limits of one server."""

    pace: MinimumRate = MinimumRate()
    head_seconds: float = 10.0
    """Timeout for the request headers. On a new connection, it starts when the connection opens,
    and includes the TLS handshake."""
    head_bytes: int = 32 * 1024
    idle_seconds: float = 300.0
    """Idle timeout between requests. Only a client that has authenticated may send more than
    one."""
    anonymous_bytes: int = 32 * 2**20
    """Memory for the bodies of all clients that have not authenticated."""
    owner_bytes: int = 8 * 2**20
    """Memory for the bodies of one client or, before it has authenticated, of one address."""
    linger_seconds: float = 2.0
    """How long to discard the rest of a refused body, so that the client can read the response."""
    linger_bytes: int = 64 * 2**20
    backlog: int = 1024
    max_connections: int | None = None
    """None: the process's limit of open files, minus a reserve."""

    @property
    def connections(self) -> int:
        """Maximum number of open connections."""
        if self.max_connections is not None:
            return self.max_connections
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if descriptors == resource.RLIM_INFINITY or descriptors > _MAX_DESCRIPTORS:
            descriptors = _MAX_DESCRIPTORS
        return max(descriptors - _RESERVED_DESCRIPTORS, descriptors // 2)

    @property
    def unauthenticated_connections(self) -> int:
        """Maximum number of connections whose client has not authenticated, at most half of all."""
        return min(self.connections // 2, _MAX_UNAUTHENTICATED)


def raise_file_limit() -> None:
    """Raise the limit of open files, which is often 1,024. A worker has up to two connections."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return
    # Try the higher target first. macOS reports no hard limit, but may refuse more than its
    # OPEN_MAX, which is the second target.
    for target in (_MAX_DESCRIPTORS, _MACOS_MAX_DESCRIPTORS):
        limit = target if hard == resource.RLIM_INFINITY else min(target, hard)
        if soft >= limit:
            return
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        except (ValueError, OSError):
            continue
        return
