"""Parse and validate request headers, and write response headers."""

from __future__ import annotations

import re
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING

import httptools

from fedcore.coordinator.errors import HttpError

if TYPE_CHECKING:
    from collections.abc import Mapping


_END = b"\r\n\r\n"
_NO_CODING = "Transfer-Encoding is not supported; send Content-Length"


@dataclass(frozen=True, slots=True)
class RequestHead:
    """A request without its body."""

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    """Names in lower case. If a header occurs twice, the first one counts."""
    keep_alive: bool

    @property
    def bearer(self) -> str:
        """The credential of the Authorization header, or an empty string."""
        scheme, _, credential = self.headers.get("authorization", "").partition(" ")
        return credential.strip() if scheme.lower() == "bearer" else ""

    @property
    def length(self) -> int | None:
        """Content-Length; None if it is missing."""
        text = self.headers.get("content-length")
        return None if text is None else int(text)

    @property
    def expects_continue(self) -> bool:
        """Whether the client waits for ``100 Continue`` before it sends the body."""
        return self.headers.get("expect", "").lower() == "100-continue"

    def body_length(self) -> int:
        """Return the length of the body of a POST, PUT or PATCH.

        Raises
        ------
        HttpError
            It is missing, or the body is compressed.
        """
        if self.headers.get("content-encoding", "identity").lower() != "identity":
            raise HttpError(415, "compressed bodies are not accepted", reason="gzip", headers={"Accept-Encoding": "identity"})
        if self.length is None:
            raise HttpError(411, "Content-Length is required", reason="no_length")
        return self.length

    def byte_count(self, name: str) -> int:
        """Return the value of a required header that counts bytes.

        Raises
        ------
        HttpError
            It is missing or invalid.
        """
        text = self.headers.get(name.lower(), "").strip()
        if not re.fullmatch("[0-9]{1,18}", text):
            raise HttpError(400, f"the header {name} must be a number of bytes")
        return int(text)


class HeadReader:
    """Parses a request head incrementally. Afterwards, ``rest`` holds the bytes that follow it."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._parser = httptools.HttpRequestParser(self)
        self._raw = bytearray()
        self._target = b""
        self._headers: dict[str, str] = {}
        self._keep_alive = False
        self.rest = b""

    def feed(self, data: bytes) -> RequestHead | None:
        """Parse the next bytes; return the head when it is complete.

        Raises
        ------
        HttpError
            It is invalid or too long.
        """
        parsed = len(self._raw)
        self._raw += data
        end = self._raw.find(_END, max(0, parsed - len(_END) + 1)) + len(_END)
        complete = end >= len(_END)
        if (end if complete else len(self._raw)) > self._limit_bytes:
            raise HttpError(431, f"the request headers exceed {self._limit_bytes} bytes")
        try:
            # Exclude the body, which the caller reads, and any pipelined request, which would be parsed immediately.
            self._parser.feed_data(memoryview(self._raw)[parsed : end if complete else None])
        except httptools.HttpParserError as error:
            if b"\ntransfer-encoding" in self._raw.lower():
                raise HttpError(411, _NO_CODING, reason="no_length") from error
            raise HttpError(400, str(error) or "this is not HTTP") from error
        if not complete:
            return None
        self.rest = bytes(self._raw[end:])
        return self._checked()

    def on_url(self, part: bytes) -> None:
        """Handle a part of the request target (parser callback)."""
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        """Handle a header (parser callback)."""
        self._headers.setdefault(name.decode("latin-1").lower(), value.decode("latin-1"))

    def on_headers_complete(self) -> None:
        """Save the state that the parser discards after a request without a body (parser callback)."""
        self._keep_alive = self._parser.should_keep_alive()

    def _checked(self) -> RequestHead:
        headers = self._headers
        if "transfer-encoding" in headers:
            raise HttpError(411, _NO_CODING, reason="no_length")
        if headers.get("expect", "100-continue").lower() != "100-continue":
            raise HttpError(417, "Expect: only 100-continue is supported")
        path, _, query = self._target.decode("latin-1").partition("?")
        return RequestHead(self._parser.get_method().decode(), path, query, headers, keep_alive=self._keep_alive)


def response_head(status: int, headers: Mapping[str, str | int], *, keep_alive: bool) -> bytes:
    """Return the status line and headers of a response."""
    lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    if not keep_alive:
        lines.append("Connection: close")
    return "\r\n".join([*lines, "", ""]).encode("latin-1")
