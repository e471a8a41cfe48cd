"""Real proxies for tests, on a free port and with a folder of their own."""

from __future__ import annotations

import contextlib
import os
import socket
import tempfile
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.protocol.auth.certificates import authority
from support.ports import free_port
from support.programs import program
from support.prometheus import Server
from support.tls import DAY
from support.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator

_MODULES = "mpm_event authz_core proxy proxy_http ssl socache_shmcb headers"
_COMMANDS = {
    "nginx": ("nginx", "-e", "stderr", "-p", "{folder}", "-c", "{config}"),
    "haproxy": ("haproxy", "-db", "-f", "{config}"),
    "apache2": ("apache2", "-DFOREGROUND", "-d", "{folder}", "-f", "{config}"),
    "caddy": ("caddy", "run", "--adapter", "caddyfile", "--config", "{config}"),
    "squid": ("squid", "-N", "-f", "{config}"),
    "tinyproxy": ("tinyproxy", "-d", "-c", "{config}"),
}
_AROUND = {
    "nginx": """\
daemon off;
pid {folder}/pid;
{root}
events {{}}
http {{
access_log {folder}/access.log;
client_body_temp_path {folder}/body;
proxy_temp_path {folder}/answers;
{config}
}}
""",
    "haproxy": (
        "defaults\n  mode http\n  timeout connect 5s\n  timeout client 60s\n  timeout server 60s\n"
        "{config}\n"
    ),
    "apache2": "\n".join(
        [
            *(
                f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so"
                for name in _MODULES.split()
            ),
            (
                "PidFile {folder}/pid\nErrorLog {folder}/error.log\nServerName localhost\n"
                "User nobody\nListen 127.0.0.1:{port}\n{config}\n"
            ),
        ]
    ),
    "caddy": "{{\nadmin off\nskip_install_trust\ndefault_bind 127.0.0.1\n}}\n{config}\n",
    "squid": """\
pid_filename none
cache_log /dev/stderr
access_log stdio:{folder}/access.log
shutdown_lifetime 0 seconds
pinger_enable off
{config}
""",
    "tinyproxy": 'Listen 127.0.0.1\nPort {port}\nLogFile "{folder}/access.log"\n{config}\n',
}
"""What each needs besides the part that its administrator would write."""
FRONT = "fl.example.org"
"""The address of a coordinator that Squid finds on this machine."""


@dataclass(frozen=True)
class Proxy:
    """A running proxy: its port and its folder, in which nginx, Squid and tinyproxy write an
    ``access.log``.
    """

    port: int
    folder: Path
    pid: int


@contextlib.contextmanager
def running(
    name: str, config: str, address: str = "127.0.0.1", port: int = 0, **files: str
) -> Iterator[Proxy]:
    """Run a proxy within the block. ``files`` lie in its folder.

    In its configuration, ``{address}``, ``{port}`` and ``{folder}`` are filled in. ``address`` is
    one of this machine.
    """
    port = port or free_port()
    with tempfile.TemporaryDirectory(prefix="proxy-") as temporary:
        folder = Path(temporary)
        folder.chmod(0o777)  # some write their files as another user
        own = (
            config.replace("{address}", address)
            .replace("{port}", str(port))
            .replace("{folder}", temporary)
        )
        root = "user root;" if os.geteuid() == 0 else ""
        for file, text in {
            **files,
            "config": _AROUND[name].format(folder=folder, port=port, root=root, config=own),
        }.items():
            (folder / file).write_text(text)
        command = [part.format(folder=folder, config=folder / "config") for part in _COMMANDS[name]]
        server = Server([program(command[0]), *command[1:]])
        try:
            eventually(lambda: server.process.poll() is not None or _listens(address, port))
            assert server.process.poll() is None, server.log
            yield Proxy(port, folder, server.process.pid)
        finally:
            server.stop()


def _listens(address: str, port: int) -> bool:
    with contextlib.suppress(ConnectionError), socket.create_connection((address, port), timeout=5):
        return True
    return False


def forwarding(name: str, url: str, more: str = "") -> str:
    """Return the configuration of a proxy that does nothing but pass on all requests."""
    address = url.removeprefix("http://")
    return {
        "nginx": (
            f"server {{\n listen 127.0.0.1:{{port}};\n {more}\n location / {{ proxy_pass {url}; "
            "}\n}"
        ),
        "apache2": f"{more}\nProxyPass / {url}/",
        "caddy": f"http://127.0.0.1:{{port}} {{\n {more}\n reverse_proxy {address}\n}}",
        "haproxy": f"listen all\n bind 127.0.0.1:{{port}}\n {more}\n server coordinator {address}",
        "squid": (
            "http_port {address}:{port}\nhttp_access allow all\nhosts_file {folder}/hosts\n"
            f"{more}"
        ),
    }[name]


def signing_anew(
    ca: bytes, address: str = "127.0.0.1", front: str = "127.0.0.1"
) -> contextlib.AbstractContextManager[Proxy]:
    """Run a Squid that reads what is sent over TLS. Its folder has its authority in ``site.pem``.

    It trusts the authority ``ca``, and finds `FRONT` at the address ``front``.
    """
    helper = program("/usr/lib/squid/security_file_certgen")
    site = authority("site", now=datetime.now(UTC) - DAY, valid=9 * DAY)
    config = f"""\
http_port {{address}}:{{port}} ssl-bump tls-cert={{folder}}/site.pem generate-host-certificates=on
sslcrtd_program {helper}
sslcrtd_children 1
tls_outgoing_options cafile={{folder}}/ca.pem
hosts_file {{folder}}/hosts
ssl_bump bump all
http_access allow all
"""
    written = {
        "hosts": f"{front} {FRONT}\n",
        "site.pem": (site.certificate + site.key).decode(),
        "ca.pem": ca.decode(),
    }
    return running("squid", config, address, **written)
