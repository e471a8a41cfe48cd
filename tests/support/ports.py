"""Ports for servers that are told where to listen."""

from __future__ import annotations

import socket
import sys


def free_port() -> int:
    """Return a port of loopback on which nobody listens, and keep it reserved until this process
    ends.

    A server may need seconds to start, and meanwhile the kernel could give a released port to
    another process. It does not give away one that a socket is bound to. As long as that socket
    does not listen, connections are refused, and a server that sets ``SO_REUSEADDR`` can bind the
    port. Only Linux allows that, so elsewhere the port is released.
    """
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        port: int = holder.getsockname()[1]
        if sys.platform == "linux":
            holder.detach()
        return port
