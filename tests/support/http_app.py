"""A small application behind the real server, which runs in a thread of its own, so that tests
speak to it as clients do.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import socket
import ssl
import threading

from aiohttp import web

from fedcore.coordinator.errors import BodyRefusedError
from fedcore.coordinator.server.application import ModelFile, UploadRefusal
from fedcore.coordinator.server.limits import Limits
from fedcore.coordinator.server.tls import ServerCertificate
from fedcore.coordinator.server.transfers import TransferEndpoint
from fedcore.coordinator.server.xmlrpc import RpcEndpoint
from fedcore.http_server.limits import MinimumRate
from fedcore.http_server.server import HttpServer
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import FaultCode, UploadReply
from support.limits import HANG_SECONDS, NEVER_SECONDS

TOKEN = "job-token"
SESSION = "s3ss10n"
OTHERS = [f"s3ss10n-{number}" for number in range(1, 10)]


class Incoming:
    is_small = False

    def __init__(self, app):
        self.app = app
        self.size = 0

    def write(self, piece):
        if self.app.spoil:
            raise BodyRefusedError
        self.size += len(piece)
        self.app.pieces.append(len(piece))


class App:
    """Echoes, parks, fails, takes uploads; notes what it was told."""

    def __init__(self):
        self.refusals = []
        self.answers = []
        self.seconds = []
        self.discarded = 0
        self.pieces = []
        self.parked = 0
        self.cancelled = 0
        self.heards = 0
        self.replaced_uploads = 0
        self.bytes_sent = 0
        self.timed_transfers = 0
        self.calls = []
        self.spoil = False
        self.upload_answer = None
        self.weights_path = None
        self.release = asyncio.Event()

    async def rpc(self, method, params, waiting):
        self.calls.append((method, params))
        match method:
            case "fedcore.register":
                return {"session": SESSION}
            case "fedcore.challenge":
                return {"nonce": "n"}
            case "fedcore.next_task":
                self.parked += 1
                try:
                    with waiting():
                        await self.release.wait()
                except asyncio.CancelledError:
                    self.cancelled += 1
                    raise
                finally:
                    self.parked -= 1
                return {"kind": "wait"}
            case "fedcore.leave":
                raise RuntimeError("a bug")
            case "fedcore.weights":
                return bytes(params[1])
        if not self.authenticate(params[0]):
            raise RpcFaultError(FaultCode.UNKNOWN_SESSION, "register again")
        return {"params": len(params)}

    async def admit_upload(self, session, round_number, base, length, headers):
        return self.upload_answer or Incoming(self)

    async def accept_upload(self, incoming, sum64):
        return 201, UploadReply(upload="u1", bytes=incoming.size, sum64=sum64)

    def discard_upload(self, incoming):
        self.discarded += 1
        return (
            UploadRefusal(422, UploadReply(result="rejected", reason="layout: wrong"))
            if self.spoil
            else None
        )

    async def weights(self, session, version, *, step=False):
        if version != 7:
            return UploadRefusal(404, UploadReply(result="refused", reason="not kept"))
        return ModelFile(self.weights_path, "abc")

    def authenticate(self, session):
        return session if session == SESSION or session in OTHERS else ""

    def replaced(self, place):
        self.replaced_uploads += 1

    def check_token(self, token):
        return SESSION if hmac.compare_digest(token.encode(), TOKEN.encode()) else ""

    def owner_of(self, worker):
        return worker

    def heard(self, session):
        self.heards += 1

    def sent(self, size_bytes):
        self.bytes_sent += size_bytes

    def transferred(self, session, transfer):
        self.timed_transfers += 1

    def answered(self, method, code, seconds):
        self.seconds.append(seconds)
        self.answers.append((method, code))  # last, because tests wait for it

    def refused(self, reason):
        self.refusals.append(reason)


async def healthz(request):
    return web.Response(text="ok\n")


def clear_tls_errors():
    """Empty this thread's OpenSSL error queue, as rejecting a cipher list does.

    In Python 3.13.16, a BrokenPipeError of one TLS socket stays in that queue, and a read on a
    healthy socket then raises it too.
    """
    with contextlib.suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).set_ciphers("no such cipher")


def patient_limits(**changes):
    """Return limits under which a server closes no connection for slowness, apart from ``changes``.

    Otherwise, a client on a busy machine could get a reset instead of the response.
    """
    timers = {
        "head_seconds": NEVER_SECONDS,
        "idle_seconds": NEVER_SECONDS,
        "linger_seconds": NEVER_SECONDS,
        "pace": MinimumRate(grace_seconds=NEVER_SECONDS),
    }
    return Limits(**timers | changes)


class Running:
    """A server in a thread, and the ways to speak to it.

    With ``files`` of certificates it speaks TLS.
    """

    def __init__(self, limits, host="127.0.0.1", files=None):
        self.app = App()
        self.asking = None if files is None else files.asking()
        tls = None if files is None else ServerCertificate(files.cert, files.key).context
        self.loop = asyncio.new_event_loop()
        self.rpc = RpcEndpoint(self.app, limits)
        self.transfers = TransferEndpoint(self.app, limits)
        routes = [*self.rpc.routes(), *self.transfers.routes(), web.get("/healthz", healthz)]
        self.server = HttpServer(
            host, 0, routes, limits=limits, tls=tls, on_refusal=self.app.refused
        )
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()
        self.run(self.server.start())
        self.port = self.server.port
        self.url = self.server.url

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(HANG_SECONDS)

    def release(self):
        self.loop.call_soon_threadsafe(self.app.release.set)

    def close(self):
        self.run(self.server.close())
        self.run(self.loop.shutdown_default_executor())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()

    def reach(self, source="127.0.0.1"):
        """Connect, and no more."""
        return socket.create_connection(
            ("127.0.0.1", self.port), timeout=HANG_SECONDS, source_address=(source, 0)
        )

    def connect(self):
        sock = self.reach()
        return Client(
            sock
            if self.asking is None
            else self.asking.wrap_socket(sock, server_hostname="localhost")
        )


class Client:
    """A raw connection."""

    def __init__(self, sock):
        self.sock = sock
        self.file = sock.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.file.close()
        self.sock.close()

    def send(self, data):
        self.sock.sendall(data)

    def flood(self, piece, count):
        """Send until it is over or the server has had enough."""
        with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
            for _ in range(count):
                self.sock.sendall(piece)

    def request(self, method, path, body=b"", **headers):
        lines = [f"{method} {path} HTTP/1.1", "Host: test"]
        if body and "Content_Length" not in headers:
            headers["Content_Length"] = len(body)
        lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
        self.send("\r\n".join([*lines, "", ""]).encode() + body)

    def answer(self, *, head_only=False):
        """Return status, headers, body."""
        try:
            line = self.file.readline()
        except BrokenPipeError:
            # OpenSSL answers the end of the connection with an alert, and Python 3.13 reports that
            # it failed.
            line = b""
        if not line:
            clear_tls_errors()
            return None
        status = int(line.split()[1])
        headers = {}
        while (line := self.file.readline().rstrip()) != b"":
            name, _, value = line.decode().partition(": ")
            headers[name.lower()] = value
        body = b"" if head_only or status == 100 else self.file.read(int(headers["content-length"]))
        return status, headers, body

    def reason(self):
        status, _, body = self.answer()
        return status, json.loads(body)["reason"].partition(":")[0]

    def answered(self):
        """Whether an answer has begun; over TLS that is more than that bytes have come."""
        self.sock.setblocking(False)
        try:
            return bool(self.file.peek(1))
        except ssl.SSLWantReadError:
            return False
        finally:
            self.sock.settimeout(HANG_SECONDS)

    def closed(self):
        return self.file.read(1) == b""
