"""The connections whose client has not authenticated, and the memory that they hold.

Anyone can open them, so both are capped.
"""

from __future__ import annotations

from collections import Counter
from typing import Generic, Protocol, TypeVar

from fedcore.http_server.errors import HttpError

SMALL_BODY_BYTES = 8 * 1024
"""A body up to this length is not counted: it takes less memory than its connection."""


class _HasAddress(Protocol):
    address: str


_Connection = TypeVar("_Connection", bound=_HasAddress)


class Strangers(Generic[_Connection]):
    """The unauthenticated connections of one server.

    ``max_bytes`` is the memory for all their bodies.
    """

    def __init__(self, max_bytes: int) -> None:
        self._free_bytes = max_bytes
        self._body_bytes: dict[_Connection, int] = {}
        """The memory that each connection holds, the oldest connection first."""

    def __len__(self) -> int:
        return len(self._body_bytes)

    def add(self, connection: _Connection) -> None:
        """Add a new connection."""
        self._body_bytes[connection] = 0

    def discard(self, connection: _Connection) -> None:
        """Remove a connection that has authenticated or closed, and release its memory."""
        self._free_bytes += self._body_bytes.pop(connection, 0)

    def reserve(self, connection: _Connection, size_bytes: int) -> None:
        """Record that this much of a connection's body is now in memory.

        Do nothing if it has authenticated.

        Raises
        ------
        HttpError
            503: the memory is used up.
        """
        if connection not in self._body_bytes or size_bytes <= SMALL_BODY_BYTES:
            return
        # The new size replaces the connection's earlier reservation.
        self._free_bytes += self._body_bytes[connection]
        self._body_bytes[connection] = 0
        if size_bytes > self._free_bytes:
            raise HttpError(
                503,
                "too many requests without a credential",
                reason="busy",
                headers={"Retry-After": "1"},
            )
        self._free_bytes -= size_bytes
        self._body_bytes[connection] = size_bytes

    def next_to_evict(self) -> _Connection:
        """Return the oldest connection of the address that has the most.

        A flood from one address thus displaces only itself.
        """
        per_address = Counter(connection.address for connection in self._body_bytes)
        return max(self._body_bytes, key=lambda connection: per_address[connection.address])
