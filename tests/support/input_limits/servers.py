"""Real servers on the loopback interface, and a client that sends them requests of any size."""

from __future__ import annotations

import http.client
import json
import socket
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

from fedcore.client.transport.http import HttpClient
from fedcore.protocol.auth.tokens import make_token
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import PROTOCOL
from fedcore.protocol.xmlrpc import encode_call, parse_response

from ..limits import HANG_SECONDS, NEVER_SECONDS  # noqa: TID252 - benchmarks import this package by another name
from ..ports import free_port  # noqa: TID252
from .cases import Repeated
from .job_files import write_project

FILLER = "<FILLER>"
"""Marks where a call gets its bulk."""


def repeat_in_call(method, params, unit, times):
    """Return a call in which some XML is repeated, in place of the text `FILLER`."""
    head, _, tail = encode_call(method, params).partition(b"&lt;FILLER&gt;")
    return Repeated(head, unit, times, tail)


def call_of_size(method, params, size_bytes, filler=b"x"):
    head, _, _, tail = repeat_in_call(method, params, filler, 0)
    return Repeated.of_size(size_bytes, head, filler, tail)


@contextmanager
def client_of_peer(response_file):
    """Yield FedCore's client, whose next call a thread answers with the content of a file."""

    class Peer(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response_only(200)
            self.send_header("Content-Length", str(response_file.stat().st_size))
            self.end_headers()
            with response_file.open("rb") as file, suppress(OSError):  # refused halfway
                self.connection.sendfile(file)

    with HTTPServer(("127.0.0.1", 0), Peer) as peer:
        thread = threading.Thread(target=peer.handle_request, daemon=True)
        thread.start()
        with closing(HttpClient(f"http://127.0.0.1:{peer.server_port}", None)) as client:
            yield client
        thread.join(HANG_SECONDS)


def read_response(sock):
    """Return the body of the next response."""
    with closing(http.client.HTTPResponse(sock)) as response:
        response.begin()
        return response.read(response.length)


class Server:
    """A process of ``fedcore``. ``start`` does what `subprocess.Popen` does."""

    rpc_path = "/RPC2"
    program = ("-m", "fedcore.cli.main")
    port: int

    def __init__(self, folder, start):
        self.folder = folder
        self._start = start

    def run(self, words, ready):
        """Start the process, and return the first line of its output that has a word."""
        self.process = self._start(
            [sys.executable, "-P", *self.program, *words],
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        return self.await_line(ready)

    def await_line(self, words):
        """Return the next line of the process's output that has these words."""
        lines = []
        for line in self.process.stdout:
            lines.append(line)
            if words in line:
                return line
        raise AssertionError("".join(lines))

    def close(self):
        self.process.kill()
        self.process.wait(HANG_SECONDS)
        self.process.stdout.close()

    def connect(self, source="127.0.0.1"):
        return socket.create_connection(("127.0.0.1", self.port), HANG_SECONDS, (source, 0))

    def exchange(self, request):
        """Send a whole request, and return the body of the response."""
        with self.connect() as sock:
            with suppress(OSError):  # refused halfway: the response is in the receive buffer
                for piece in request.beginning():
                    sock.sendall(piece)
            return read_response(sock)

    def request(self, line, body, *headers):
        lines = [f"{line} HTTP/1.1", f"Host: 127.0.0.1:{self.port}", *headers]
        head = "\r\n".join([*lines, f"Content-Length: {body.size_bytes}", "", ""])
        return self.exchange(body._replace(head=head.encode() + body.head))

    def call(self, method, *params):
        return self.post(Repeated(encode_call(method, params), b"", 0))

    def post(self, call):
        """Return the value of a call, or the text of its fault."""
        try:
            return parse_response(self.request(f"POST {self.rpc_path}", call))
        except RpcFaultError as fault:
            return str(fault)


class CoordinatorServer(Server):
    """The coordinator of a job with one worker."""

    _KEY = "a key for these cases, and for no other"

    def __init__(self, folder, start):
        super().__init__(folder, start)
        write_project(folder)
        (folder / "token.key").write_text(self._KEY)
        self.token = make_token(self._KEY, 0, 1)
        self.port = free_port()
        options = ["--job=job.yaml", "--run-dir=run", "--token-key=token.key", "--metrics-port=0"]
        self.run(
            ["coordinator", *options, "--host=127.0.0.1", f"--port={self.port}"], " listening "
        )

    def hello(self, samples=1):
        return {
            "token": self.token,
            "protocol": PROTOCOL,
            "name": "worker-0",
            "instance": "i",
            "samples": samples,
            "tasks": ["init", "train"],
        }

    def register(self, samples=1):
        """Return a session."""
        return self.call("fedcore.register", self.hello(samples))["session"]

    def await_order(self, session):
        while (order := self.call("fedcore.next_task", session, 5.0))["kind"] == "wait":
            pass
        return order

    def initialize(self, weights):
        """Register, provide the initial weights, and return the session."""
        session = self.register()
        upload = json.loads(self.upload(session, weights))["upload"]
        self.call("fedcore.submit", session, 0, {"base": "", "samples": 1, "upload": upload})
        return session

    def upload(self, session, body):
        """Answer the next order with weights, and return the response."""
        order = self.await_order(session)
        headers = [f"Authorization: Bearer {session}"]
        if "base" in order:
            headers.append(f"Fedcore-Base: {order['base']['id']}")
        return self.request(f"PUT /v1/uploads/{order.get('round', 0)}", body, *headers).decode()


_WITHOUT_TIMEOUTS = f"""
from fedcore.cli.main import main
from fedcore.coordinator.server.limits import Limits
from fedcore.http_server.limits import MinimumRate

pace = MinimumRate(grace_seconds={NEVER_SECONDS})
Limits.__init__.__kwdefaults__.update(head_seconds={NEVER_SECONDS}, pace=pace)
main()
"""


class PatientCoordinator(CoordinatorServer):
    """Times no client out, so that even a slow machine gets many of them to wait at once."""

    program = ("-c", _WITHOUT_TIMEOUTS)
