"""Whether tests can use IPv6."""

import socket

from support.programs import leave_out


def has_ipv6():
    """Return whether the loopback interface has ``::1``. In many containers it does not."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


def require_ipv6():
    """Skip the running test on a machine without IPv6; with CI set it fails."""
    if not has_ipv6():
        leave_out("this machine has no IPv6")
