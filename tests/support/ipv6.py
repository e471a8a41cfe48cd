"""Whether tests can use IPv6."""

import socket


def has_ipv6():
    """Return whether the loopback interface has ``::1``. In many containers it does not."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True
