"""A proxy in front of an S3 server on this machine, which notes each request and can fail some."""

from __future__ import annotations

import http.client
import threading
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, urlsplit

from .limits import HANG_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@dataclass(frozen=True)
class StoreRequest:
    """A request whose body has arrived in full."""

    method: str
    path: str
    size_bytes: int
    part: int | None
    """Its number, if it is a part of a multipart upload."""
    is_completion: bool


@dataclass
class StoreProxy:
    """A running proxy."""

    url: str = ""
    requests: list[StoreRequest] = field(default_factory=list)
    intercept: Callable[[StoreRequest], int | None] = lambda _request: None
    """Is called before a request is passed on, and may return a status to answer with instead."""

    def puts(self, name: str) -> list[StoreRequest]:
        """Return the requests that have carried content of an object."""
        return [
            request
            for request in self.requests
            if request.method == "PUT" and request.path.endswith(f"/{name}")
        ]

    def fail_once(self, name: str, part: int) -> None:
        """Answer the first try of one part of an object with an error of the server."""

        def intercept(request: StoreRequest) -> int | None:
            is_that_part = request.part == part and request.path.endswith(f"/{name}")
            return 500 if is_that_part and self.requests.count(request) == 1 else None

        self.intercept = intercept


@contextmanager
def start_store_proxy(endpoint: str) -> Iterator[StoreProxy]:
    """Pass requests on to a store inside a ``with`` block."""
    proxy = StoreProxy()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self) -> None:
            with suppress(ConnectionError):  # the client was killed
                super().handle()

        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            request = _describe(self.command, self.path, len(body))
            proxy.requests.append(request)
            status = proxy.intercept(request)
            if status is not None:
                content = b"<Intercepted></Intercepted>"
                self.answer(status, [("Content-Length", str(len(content)))], content)
                return
            del self.headers["Expect"]
            store = http.client.HTTPConnection(urlsplit(endpoint).netloc, timeout=HANG_SECONDS)
            with closing(store):
                # The signature covers the header Host, so that stays as it is.
                with suppress(ConnectionError):  # the store may refuse without reading the body
                    store.request(self.command, self.path, body, dict(self.headers))
                response = store.getresponse()
                content = response.read()
            headers = response.getheaders()
            if response.headers["Transfer-Encoding"]:
                headers = [header for header in headers if header[0] != "Transfer-Encoding"]
                headers.append(("Content-Length", str(len(content))))
            self.answer(response.status, headers, content)

        def answer(self, status: int, headers: list[tuple[str, str]], content: bytes) -> None:
            self.send_response_only(status)
            for name, value in headers:
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward  # noqa: N815 - http.server's names

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        proxy.url = f"http://127.0.0.1:{server.server_port}"
        try:
            yield proxy
        finally:
            server.shutdown()


def _describe(method: str, target: str, size_bytes: int) -> StoreRequest:
    address = urlsplit(target)
    query = parse_qs(address.query)
    part = int(query["partNumber"][0]) if "partNumber" in query else None
    is_completion = method == "POST" and "uploadId" in query
    return StoreRequest(method, address.path, size_bytes, part, is_completion)
