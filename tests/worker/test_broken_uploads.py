"""What proxies make of an upload that ends before its time: the table of docs/guides/proxies.md."""

from __future__ import annotations

import contextlib
import socket
import threading

import pytest

from fedcore.client.transport import http as client_module
from fedcore.client.transport.errors import TransientError
from fedcore.client.transport.http import HttpClient
from fedcore.client.transport.observer import Observer
from fedcore.coordinator.server.limits import Limits
from support.limits import HANG_SECONDS
from support.proxies import FRONT, forwarding, running, signing_anew
from support.waiting import eventually
from tests.docs.pages import pages

BODY = memoryview(bytes(100 * 2**20))
LINGER_BYTES = Limits().linger_bytes
REFUSAL = b'HTTP/1.1 409 x\r\nContent-Length: 18\r\nConnection: close\r\n\r\n{"result":"stale"}'
TABLE = {
    "nginx 1.22": ("nothing", "502 at the end", "502 or the refusal at the end"),
    "nginx 1.22 with `proxy_request_buffering off`": (
        "the end",
        "502 at once",
        "the refusal at once",
    ),
    "HAProxy 2.6": ("the end", "a closed connection", "the refusal at once"),
    "Caddy 2.6": ("the end", "502 at once", "the refusal at once"),
    "Apache 2.4": ("the end", "502 at the end", "502 at the end"),
    "Squid 5.7": ("the end", "a closed connection", "the refusal at once"),
    "Squid 5.7 with TLS interception": ("the end", "502 at once", "the refusal at once"),
}


class Coordinator:
    """A coordinator that breaks off or refuses each upload."""

    def __init__(self, context):
        self.context = context
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.refuses = False
        self.connected, self.ended = threading.Event(), threading.Event()
        self._acceptor = threading.Thread(target=self.run, daemon=True)
        self._acceptor.start()

    def close(self):
        # On Linux, closing alone does not wake the thread that waits for a connection.
        with contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self._acceptor.join(HANG_SECONDS)

    def run(self):
        with contextlib.suppress(OSError):  # closed by the test
            while True:
                sock, _ = self.listener.accept()
                threading.Thread(target=self.serve, args=[sock], daemon=True).start()

    def serve(self, accepted):
        with (
            contextlib.suppress(OSError),
            self.context.wrap_socket(accepted, server_side=True)
            if self.context
            else accepted as sock,
        ):
            received = len(sock.recv(65536))
            if received:
                self.connected.set()
            if self.refuses:
                sock.sendall(REFUSAL)
                socket.socket.shutdown(sock, socket.SHUT_WR)
            while received < (LINGER_BYTES if self.refuses else 2**21) and (
                data := sock.recv(65536)
            ):
                received += len(data)
            # Closed with a reset.
            socket.socket.setsockopt(sock, socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        self.ended.set()


@pytest.fixture
def proxied(files, monkeypatch):
    """Run a proxy of the table in front of such a coordinator; yield both, and a function that
    uploads and says what came of it.
    """

    @contextlib.contextmanager
    def proxied(name):
        anew = "interception" in name
        coordinator = Coordinator(files.issue(dns_names=[FRONT]).serving if anew else None)
        program = {
            "nginx": "nginx",
            "HAProxy": "haproxy",
            "Caddy": "caddy",
            "Apache": "apache2",
            "Squid": "squid",
        }[name.split()[0]]
        more = "client_max_body_size 0;" * (
            program == "nginx"
        ) + "proxy_request_buffering off; proxy_http_version 1.1;" * ("off" in name)
        config = forwarding(program, f"http://127.0.0.1:{coordinator.port}", more)
        with (
            signing_anew(files.ca.read_bytes())
            if anew
            else running(program, config, hosts=f"127.0.0.1 {FRONT}\n") as proxy
        ):
            url = f"http://127.0.0.1:{proxy.port}"
            if program == "squid":
                monkeypatch.setenv("HTTPS_PROXY" if anew else "HTTP_PROXY", url)
                url = f"http{'s' * anew}://{FRONT}:{coordinator.port}"
            yield coordinator, proxy, lambda: upload(url, proxy.folder / "site.pem")
        coordinator.close()

    return proxied


def upload(url, ca_file):
    """Upload, and return what the worker gets, and when, in words of the table."""
    sent = []
    observer = Observer()
    observer.transferred = lambda direction, size: sent.append(size)
    with contextlib.closing(HttpClient(url, ca_file, observer)) as client:
        try:
            outcome = {"stale": "the refusal"}[client.upload(1, "base", BODY, "session").result]
        except TransientError as error:
            if not str(error).startswith("HTTP 502"):
                return ["a closed connection"]
            outcome = "502"
    return [outcome, "at the end" if sent == [BODY.nbytes] else "at once"]


@pytest.mark.integration
@pytest.mark.parametrize("name", TABLE)
def test_the_worker_sees_the_documented_outcome(proxied, name):
    with proxied(name) as (coordinator, _, upload):
        broken = upload()
        coordinator.refuses = True
        refused = upload()
    for words, cell in zip((broken, refused), TABLE[name][1:], strict=True):
        assert all(word in cell for word in words), (words, cell)


@pytest.mark.integration
@pytest.mark.parametrize("name", TABLE)
def test_the_coordinator_sees_the_documented_outcome(proxied, name, monkeypatch):
    def die(connection, body):
        connection.sock.sendall(body.content[: 2**20])
        raise ConnectionResetError

    monkeypatch.setattr(client_module, "send_body", die)
    with proxied(name) as (coordinator, proxy, upload):
        upload()
        if TABLE[name][0] == "nothing":
            eventually((proxy.folder / "access.log").read_text)
            assert not coordinator.connected.is_set()
        else:
            assert coordinator.ended.wait(HANG_SECONDS)


def test_the_page_has_the_table():
    text = next(page.text for page in pages() if page.path == "docs/guides/proxies.md")
    for name, cells in TABLE.items():
        assert f"| {' | '.join([name, *cells])} |" in text
