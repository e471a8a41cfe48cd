"""Network addresses that may be IPv4 or IPv6."""

from __future__ import annotations

import socket

ALL_INTERFACES = "::"
"""Host on which a server accepts both IPv4 and IPv6; see `listen_host`."""


def host_port(host: str, port: int | str) -> str:
    """Return ``HOST:PORT`` as in a URL, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def listen_host(host: str) -> str:
    """Return the address to bind for a host.

    On a machine without IPv6, `ALL_INTERFACES` falls back to IPv4.
    """
    if host != ALL_INTERFACES:
        return host
    try:
        socket.create_server((host, 0), family=socket.AF_INET6, dualstack_ipv6=True).close()
    except (OSError, ValueError):
        return "0.0.0.0"  # noqa: S104 - the caller has asked for all interfaces
    return host
