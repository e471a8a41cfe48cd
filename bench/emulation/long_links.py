"""Connect sites to the coordinator by long links, over which the kernel's own TCP runs.

The coordinator stays in the benchmark's network namespace, and the sites share a second one. Each
side has a tun device, and `bench.emulation.link_carrier` carries the packets between them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import subprocess
from typing import TYPE_CHECKING, NamedTuple

from bench.emulation.link_carrier import LinkCarrier, LinkShape
from bench.emulation.namespaces import Needs
from bench.emulation.system import ENDING_WITH_PARENT, run, running, running_device

if TYPE_CHECKING:
    from collections.abc import Iterator

LINKS_NEED = Needs("/dev/net/tun", ("unshare", "nsenter", "sysctl"))
SITES_ADDRESS = "10.77.1.1"
_SUBNET = "10.77.0.0/16"
_COORDINATOR_DEVICE = "coordinator"
_SITES_DEVICE = "sites"
_DEVICE_QUEUE_PACKETS = 10_000
"""So long that only the carrier drops packets."""
_TCP_SETTINGS = [
    # The defaults of common distributions: buffers that grow to 6 and 4 MiB.
    "net.ipv4.tcp_rmem=4096 131072 6291456",
    "net.ipv4.tcp_wmem=4096 16384 4194304",
    # One run must not learn from the one before.
    "net.ipv4.tcp_no_metrics_save=1",
]

# From linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_IFF_VNET_HDR = 0x4000
_TUN_F_CSUM = 0x01
_TUN_F_TSO4 = 0x02


class Route(NamedTuple):
    """The congestion control of the route at both ends."""

    congestion_control: str = "cubic"
    is_locked: bool = False
    """Whether the kernel refuses a socket's request for another one."""


_CUBIC = Route()


class LongLinks(NamedTuple):
    """The way to use the links."""

    at_sites: list[str]
    """The words that run a command at the far end."""
    coordinator_addresses: list[str]
    """One for each site. Each address has a link of its own."""


@contextlib.contextmanager
def long_links(sites: int, shape: LinkShape, route: Route = _CUBIC) -> Iterator[LongLinks]:
    """Provide a link for each site inside a ``with`` block, after `enter_namespaces`."""
    with (
        _network_namespace() as holder_pid,
        _tun_device(_COORDINATOR_DEVICE) as coordinator_end,
        _tun_device(_SITES_DEVICE) as sites_end,
    ):
        # The coordinator's side.
        addresses = [f"10.77.0.{site + 1}" for site in range(sites)]
        _configure([], _COORDINATOR_DEVICE, addresses, route)

        # The sites' side.
        at_sites = ["nsenter", "--net", f"--target={holder_pid}"]
        run("ip", "link", "set", _SITES_DEVICE, "netns", holder_pid)
        run(*at_sites, "ip", "link", "set", "lo", "up")
        _configure(at_sites, _SITES_DEVICE, [SITES_ADDRESS], route)

        with running_device(LinkCarrier(coordinator_end, sites_end, shape).serve):
            yield LongLinks(at_sites, addresses)


@contextlib.contextmanager
def _network_namespace() -> Iterator[int]:
    """Yield the ID of an idle process that holds a new network namespace."""
    command = [*ENDING_WITH_PARENT, "unshare", "--net", "sh", "-c", "echo; exec sleep infinity"]
    with running(command, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()  # now the namespace exists
        yield holder.pid


@contextlib.contextmanager
def _tun_device(name: str) -> Iterator[int]:
    """Yield the descriptor of a new device, with packets as in `bench.emulation.packets`."""
    descriptor = os.open(LINKS_NEED.device, os.O_RDWR | os.O_NONBLOCK)
    try:
        request = struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR)
        fcntl.ioctl(descriptor, _TUNSETIFF, request)
        fcntl.ioctl(descriptor, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
        yield descriptor
    finally:
        os.close(descriptor)


def _configure(side: list[str], device: str, addresses: list[str], route: Route) -> None:
    """Set up one end of the links. The words of ``side`` run a command in its namespace."""
    for address in addresses:
        run(*side, "ip", "address", "add", f"{address}/32", "dev", device)
    run(*side, "ip", "link", "set", device, "txqueuelen", _DEVICE_QUEUE_PACKETS, "up")
    # The route overrides the machine's default.
    control = ["lock", route.congestion_control] if route.is_locked else [route.congestion_control]
    run(*side, "ip", "route", "add", _SUBNET, "dev", device, "congctl", *control)
    run(*side, "sysctl", "--quiet", *_TCP_SETTINGS)
