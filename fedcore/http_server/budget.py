"""Share a server's connections, and its memory for request bodies, among its clients.

Each connection has an owner: the client that has authenticated on it, or else its address. Behind
a proxy, all clients have one address, so a route should authenticate as early as it can.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address, ip_network
from typing import TYPE_CHECKING, Generic, TypeVar

from fedcore.http_server.errors import HttpError

if TYPE_CHECKING:
    from fedcore.http_server.limits import HttpLimits

SMALL_BODY_BYTES = 8 * 1024
"""A body up to this length is not charged: it takes less memory than its connection."""
_MIN_SHARE = 4
"""A client never loses these connections: two for a worker, and two for its site."""

_Connection = TypeVar("_Connection")


@dataclass(slots=True)
class _ConnectionUsage:
    """Whom a connection is charged to, and the memory that its request holds."""

    owner: str
    body_bytes: int = 0


class _ConnectionGroup(Generic[_Connection]):
    """Connections with their usage, the oldest first."""

    def __init__(self) -> None:
        self.usage: dict[_Connection, _ConnectionUsage] = {}
        self.bytes_by_owner: Counter[str] = Counter()
        self.count_by_owner: Counter[str] = Counter()

    def add(self, connection: _Connection, owner: str) -> None:
        self.usage[connection] = _ConnectionUsage(owner)
        self.count_by_owner[owner] += 1

    def remove(self, connection: _Connection) -> None:
        self.set_body_bytes(connection, 0)
        owner = self.usage.pop(connection).owner
        self.count_by_owner[owner] -= 1
        if not self.count_by_owner[owner]:
            del self.count_by_owner[owner]

    def set_body_bytes(self, connection: _Connection, size_bytes: int) -> None:
        usage = self.usage[connection]
        self.bytes_by_owner[usage.owner] += size_bytes - usage.body_bytes
        usage.body_bytes = size_bytes
        if not self.bytes_by_owner[usage.owner]:
            del self.bytes_by_owner[usage.owner]

    def oldest_of_largest_owner(self) -> _Connection | None:
        largest_count = max(self.count_by_owner.values(), default=0)
        for connection, usage in self.usage.items():
            if self.count_by_owner[usage.owner] == largest_count:
                return connection
        return None


class ConnectionBudget(Generic[_Connection]):
    """The open connections of one server, by owner."""

    def __init__(self, limits: HttpLimits) -> None:
        self._limits = limits
        self._authenticated: _ConnectionGroup[_Connection] = _ConnectionGroup()
        self._unauthenticated: _ConnectionGroup[_Connection] = _ConnectionGroup()

    @property
    def unauthenticated(self) -> int:
        """Number of connections that are charged to an address."""
        return len(self._unauthenticated.usage)

    def charge_to_address(self, connection: _Connection, address: str) -> None:
        """Charge a connection to an IP address, in place of any earlier owner."""
        self.discard(connection)
        self._unauthenticated.add(connection, _network_of(address))

    def charge_to_client(self, connection: _Connection, client: str) -> None:
        """Charge a connection to an authenticated client, unless it has been discarded."""
        if self._group_of(connection) is not None:
            self.discard(connection)
            self._authenticated.add(connection, client)

    def discard(self, connection: _Connection) -> None:
        """Forget a connection, and release its memory."""
        group = self._group_of(connection)
        if group is not None:
            group.remove(connection)

    def reserve(self, connection: _Connection, size_bytes: int) -> None:
        """Record how much of a connection's body is now in memory.

        Raises
        ------
        HttpError
            503: its owner holds too much, or all unauthenticated clients together do.
        """
        group = self._group_of(connection)
        if group is None:
            return
        # The new size replaces the connection's earlier reservation.
        group.set_body_bytes(connection, 0)
        if size_bytes <= SMALL_BODY_BYTES:
            return

        owner = group.usage[connection].owner
        if group.bytes_by_owner[owner] + size_bytes > self._limits.owner_bytes:
            limit = f"they may have {self._limits.owner_bytes} bytes"
            raise _busy(f"too many unfinished requests from this client; {limit}")
        # Clients are limited in number, but addresses are not.
        if group is self._unauthenticated:
            total_bytes = group.bytes_by_owner.total() + size_bytes
            if total_bytes > self._limits.anonymous_bytes:
                limit = f"they may have {self._limits.anonymous_bytes} bytes"
                raise _busy(f"too many requests without a credential; {limit}")
        group.set_body_bytes(connection, size_bytes)

    def next_unauthenticated_to_evict(self) -> _Connection | None:
        """Return the oldest connection of the address that has the most, if there is any.

        A flood from one address thus displaces only itself.
        """
        return self._unauthenticated.oldest_of_largest_owner()

    def next_to_evict(self) -> _Connection | None:
        """Return the connection that a full server should close; None if it has to wait."""
        # Each client gets an equal share, and all unauthenticated clients together get one more.
        # So no number of addresses can reduce a client's share.
        by_client = self._authenticated.count_by_owner
        connections = by_client.total() + self.unauthenticated
        share = max(connections / (len(by_client) + 1), _MIN_SHARE)
        if max(by_client.values(), default=0) > share:
            return self._authenticated.oldest_of_largest_owner()
        return self.next_unauthenticated_to_evict()

    def _group_of(self, connection: _Connection) -> _ConnectionGroup[_Connection] | None:
        for group in self._authenticated, self._unauthenticated:
            if connection in group.usage:
                return group
        return None


def _network_of(address: str) -> str:
    """Return an IPv4 address, or the /64 network of an IPv6 address, which one machine can have."""
    parsed = ip_address(address)
    if not isinstance(parsed, IPv6Address):
        return address
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    return str(ip_network((parsed.packed, 64), strict=False))


def _busy(message: str) -> HttpError:
    return HttpError(503, message, reason="busy", headers={"Retry-After": "1"})
