"""Choose free ports for the coordinator of a local run."""

from __future__ import annotations

import socket
from dataclasses import dataclass

LOOPBACK = "127.0.0.1"
RPC_PORT = 8470
METRICS_PORT = 9464


class PortInUseError(Exception):
    """The requested port is in use."""


@dataclass(frozen=True, slots=True)
class Reserved:
    """A port that no other run on this machine can take while ``claim`` is open.

    The coordinator binds it at each start.
    """

    port: int
    claim: socket.socket

    def release(self) -> None:
        """Release the port."""
        self.claim.close()


def reserve(requested: int | None, usual: int) -> Reserved:
    """Reserve the port ``requested``, where 0 means any free one.

    If it is None, reserve the port ``usual`` if that is free, and otherwise any free one.

    Raises
    ------
    PortInUseError
        The port ``requested`` is in use.
    """
    if requested:
        reserved = _try_to_reserve(requested)
        if reserved is None:
            raise PortInUseError(
                f"port {requested} is in use; stop the program that has it, or choose another port"
            )
        return reserved

    reserved = None
    if requested is None:
        reserved = _try_to_reserve(usual)
    # Ask the system for free ports until one can be reserved. A port that looks free may be
    # reserved by another run whose coordinator is not listening at the moment.
    while reserved is None:
        with socket.socket() as probe:
            probe.bind((LOOPBACK, 0))
            _, port = probe.getsockname()
        reserved = _try_to_reserve(port)
    return reserved


def _try_to_reserve(port: int) -> Reserved | None:
    # While the coordinator is not running, for example between two attempts, the UDP port of the
    # same number tells other runs that the port is taken. It is released when this process ends.
    claim = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        claim.bind((LOOPBACK, port))
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as in the server
            probe.bind((LOOPBACK, port))
            probe.listen()
    except OSError:
        claim.close()
        return None
    return Reserved(port, claim)
