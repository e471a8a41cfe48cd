"""Addresses of a cluster, and the cables between its machines."""

from dataclasses import dataclass
from ipaddress import ip_network

from tests.cluster.commands import run
from tests.cluster.machine import Machine


@dataclass(frozen=True)
class Addresses:
    """Addresses of the cluster in one slot; those of pods and services repeat in each, as they
    cannot be seen from outside.

    A cluster has either IPv4 or IPv6, never both.
    """

    slot: int
    ipv6: bool = False

    @property
    def services(self) -> str:
        """Network of all Services."""
        return "fdfc:96::/112" if self.ipv6 else "10.96.0.0/16"

    @property
    def first_service(self) -> str:
        """Address of the Service ``kubernetes``."""
        return str(ip_network(self.services)[1])

    @property
    def all_pods(self) -> str:
        """Network of all pods."""
        return "fdfc:244::/32" if self.ipv6 else "10.244.0.0/16"

    @property
    def control_plane(self) -> str:
        """API server, DNS, and the router between nodes."""
        return self._machine(1)

    @property
    def host(self) -> str:
        """This machine, from which the API is used."""
        return self._machine(254)

    @property
    def host_device(self) -> str:
        """The only network device outside of the machines."""
        return f"fedcore{self.slot}"

    def node(self, number: int) -> str:
        """Address of node ``number``, counted from 1."""
        return self._machine(10 + number)

    def pods(self, number: int) -> str:
        """Network of the pods of node ``number``."""
        return f"fdfc:244:{number}::/64" if self.ipv6 else f"10.244.{number}.0/24"

    def assign(self, address: str, device: str) -> list[str]:
        """Command that gives a device the address of a machine, for use at once."""
        return [
            "ip",
            "addr",
            "add",
            *([f"{address}/64", "nodad"] if self.ipv6 else [f"{address}/24"]),
            "dev",
            device,
        ]

    def _machine(self, number: int) -> str:
        return f"fdfc:123:{self.slot}::{number}" if self.ipv6 else f"10.123.{self.slot}.{number}"


def build_switch(control_plane: Machine, addresses: Addresses) -> None:
    """Make the switch in the control plane and plug this host into it."""
    _forward_ipv6(control_plane, addresses)
    control_plane.network("ip", "link", "add", "switch", "type", "bridge")
    control_plane.network(*addresses.assign(addresses.control_plane, "switch"))
    control_plane.network("ip", "link", "set", "switch", "up")
    run(
        [
            "ip",
            "link",
            "add",
            addresses.host_device,
            "type",
            "veth",
            "peer",
            "name",
            "host",
            "netns",
            str(control_plane.pid),
        ]
    )
    control_plane.network("ip", "link", "set", "host", "master", "switch", "up")
    run(addresses.assign(addresses.host, addresses.host_device))
    run(["ip", "link", "set", addresses.host_device, "up"])


def plug_in(control_plane: Machine, node: Machine, number: int, addresses: Addresses) -> None:
    """Connect a node to the switch; the control plane routes to its pods."""
    _forward_ipv6(node, addresses)
    control_plane.network(
        "ip",
        "link",
        "add",
        node.name,
        "type",
        "veth",
        "peer",
        "name",
        "eth0",
        "netns",
        str(node.pid),
    )
    control_plane.network("ip", "link", "set", node.name, "master", "switch", "up")
    node.network(*addresses.assign(addresses.node(number), "eth0"))
    node.network("ip", "link", "set", "eth0", "up")
    node.network("ip", "route", "add", "default", "via", addresses.control_plane)
    # Traffic between pods of one node crosses its bridge; policies have to see it too.
    node.network(
        "sysctl",
        "-qw",
        f"net.bridge.bridge-nf-call-{'ip6tables' if addresses.ipv6 else 'iptables'}=1",
    )
    control_plane.network(
        "ip", "route", "add", addresses.pods(number), "via", addresses.node(number)
    )


def _forward_ipv6(machine: Machine, addresses: Addresses) -> None:
    # Without duplicate address detection, which keeps a new device from routing for a second or
    # two.
    if addresses.ipv6:
        machine.network(
            "sysctl", "-qw", "net.ipv6.conf.all.forwarding=1", "net.ipv6.conf.default.accept_dad=0"
        )
