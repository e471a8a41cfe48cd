"""Choose a proxy by ``HTTPS_PROXY``, ``HTTP_PROXY`` and ``NO_PROXY``, in upper or lower case."""

from __future__ import annotations

import base64
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies_environment, proxy_bypass_environment  # type: ignore[attr-defined]  # not in the stubs

from fedcore._util.process.addresses import host_port
from fedcore._util.process.options import is_loopback

_IN_CLUSTER = (".svc", ".svc.cluster.local")
"""Suffixes of Kubernetes Service names, which a proxy outside the cluster cannot reach."""


@dataclass(frozen=True, slots=True)
class Proxy:
    """A proxy that tunnels to other hosts with HTTP CONNECT."""

    host: str
    port: int
    headers: dict[str, str]
    """Headers for CONNECT: the credentials, if there are any."""

    def __str__(self) -> str:
        return host_port(self.host, self.port)


def find_proxy(url: str) -> Proxy | None:
    """Return the proxy for a coordinator, or None to connect directly.

    This machine and the Services of a cluster are never reached through a proxy.

    Raises
    ------
    ValueError
        The address of the proxy cannot be used.
    """
    target = urlsplit(url)
    host = target.hostname or ""
    proxies = getproxies_environment()  # not the settings of macOS, whose library crashes in a fork
    address = proxies.get(target.scheme)
    if address is None or is_loopback(host) or host.endswith(_IN_CLUSTER):
        return None
    if proxy_bypass_environment(target.netloc, proxies) or _is_within(host, proxies.get("no", "")):
        return None

    if "://" not in address:
        address = f"http://{address}"
    parts = urlsplit(address)
    if parts.scheme != "http" or not parts.hostname:
        raise ValueError(
            f"{target.scheme.upper()}_PROXY: only http://[USER:PASSWORD@]HOST:PORT is supported"
        )
    headers = {}
    if parts.username is not None:
        credentials = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        headers["Proxy-Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
    return Proxy(parts.hostname, parts.port or 80, headers)


def _is_within(host: str, networks: str) -> bool:
    """Return whether an IP address is in one of the ``NO_PROXY`` networks, such as 10.0.0.0/8.

    Python itself compares only names.
    """
    for network in networks.split(","):
        try:
            if ip_address(host) in ip_network(network.strip(), strict=False):
                return True
        except ValueError:  # one of them is a name
            continue
    return False
