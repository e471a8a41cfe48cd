"""Requests to the coordinator: XML-RPC calls, downloads and uploads of weights.

One attempt each; `fedcore.worker.retries` repeats it.

Each thread has its own connection, which is kept alive. `http.client` sets ``TCP_NODELAY`` and does
not ask for compression.

The coordinator may respond before an upload is complete, for example because its round has closed.
The rest is then not sent.
"""

from __future__ import annotations

import contextlib
import http.client
import socket
import ssl
import threading
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from fedcore._util.congestion import check_link, prefer_bbr
from fedcore.aggregation.tensors.validation import LONG_PIECE_BYTES
from fedcore.client.transport.early_response import CLOSED_BY_PEER, OutgoingBody, send_body
from fedcore.client.transport.errors import (
    CaFileError,
    HttpStatusError,
    TransientError,
    WrongCoordinatorError,
)
from fedcore.client.transport.observer import Observer
from fedcore.client.transport.proxy import Proxy, find_proxy
from fedcore.client.transport.status_codes import offset_of, status_error, upload_reply
from fedcore.client.transport.trusted_certificates import TrustStore
from fedcore.protocol.errors import InvalidXmlError
from fedcore.protocol.messages import (
    DIGEST_HEADER,
    LENGTH_HEADER,
    MAX_ANSWER_BYTES,
    OFFSET_HEADER,
    RPC_PATH,
    SLOWEST_BYTES_PER_SECOND,
    Base,
    UploadReply,
    uploads_path,
)
from fedcore.protocol.xmlrpc import encode_call, parse_response

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from fedcore._util.files.scratch import Buffer


_ANSWER_SECONDS = 30.0
"""Response timeout, in addition to the time that a long poll may take."""
_TRANSFER_SECONDS = 60.0
"""Idle timeout during a download or upload."""
_PLAIN_TEXT_ANSWER = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"}
"""OpenSSL's error reasons, in old and new versions, for a port that does not speak TLS."""
_GROWTH_BYTES = 16 * 2**20
_QUICK_CONNECT_SECONDS = (0.5, 0.5, 1.0, 1.0)
_CONNECT_SECONDS = 10.0


@dataclass(slots=True)
class Download:
    """A download in progress. A retry resumes after the ``received`` bytes."""

    size: int
    """Length of the file, as the coordinator announces it."""
    buffer: Buffer
    """Grows as data arrives, unless it was preallocated with the file's size."""
    received: int = 0

    def read_from(self, response: http.client.HTTPResponse) -> int:
        """Read the next bytes; return their number."""
        if self.received == len(self.buffer):
            assert isinstance(self.buffer, bytearray)
            self.buffer += bytes(min(_GROWTH_BYTES, self.size - self.received))
        with memoryview(self.buffer) as view:
            count = response.readinto(view[self.received : self.received + LONG_PIECE_BYTES])
        self.received += count
        return count


class HttpClient:
    """Connections to one coordinator, for use from several threads.

    Parameters
    ----------
    url : str
        Address of the coordinator, http or https; may have a path prefix, for a proxy.
    ca_file : Path, optional
        Certificates to trust instead of the system's.
    observer : Observer, optional
        Receives the number of weight bytes transferred.
    """

    def __init__(
        self,
        url: str,
        ca_file: Path | None = None,
        observer: Observer | None = None,
        pinned: str = "",
    ) -> None:
        """Choose the proxy and the certificates to trust. Connections are opened on first use."""
        self._observer = observer or Observer()
        self._url = urlsplit(url)
        self._proxy = find_proxy(url)
        self._trust = TrustStore(ca_file, pinned) if self._url.scheme == "https" else None
        self._local = threading.local()
        self._lock = threading.Lock()
        self._connections: list[http.client.HTTPConnection] = []
        self._close_reason = ""
        """The reason that was given to `close`; empty until then."""
        self._interruptible: http.client.HTTPConnection | None = None
        self._interrupted = False

    def load_certificates(self) -> None:
        """Load the trusted certificates now, so that a bad ``--ca-file`` is detected at startup.

        Raises
        ------
        CaFileError
            They cannot be read.
        """
        if self._trust is not None:
            self._trust.context()

    def call(
        self,
        method: str,
        params: tuple[Any, ...],
        *,
        wait_seconds: float = 0.0,
        answer_seconds: float = _ANSWER_SECONDS,
        interruptible: bool = False,
        max_bytes: int = MAX_ANSWER_BYTES,
    ) -> Any:
        """Make an XML-RPC call and return its result.

        Parameters
        ----------
        method, params
            The method and its parameters.
        wait_seconds : float
            How long the coordinator may delay the response, for a long poll.
        answer_seconds : float
            Additional time to wait for the response.
        interruptible : bool
            Whether `interrupt` cancels the call.
        max_bytes : int
            Maximum size of the response.

        Raises
        ------
        RpcFaultError
            The coordinator refused the call.
        TransientError, HttpStatusError
            There was no XML-RPC response.
        """
        body = encode_call(method, params)

        def send(connection: http.client.HTTPConnection) -> None:
            if interruptible:
                self._allow_interrupt(connection)
            connection.request("POST", self._path(RPC_PATH), body, {"Content-Type": "text/xml"})

        try:
            response = self._exchange(send, wait_seconds + answer_seconds)
            answer = self._read(response, max_bytes)
        finally:
            if interruptible:
                with self._lock:
                    self._interruptible = None
        if response.status != HTTPStatus.OK:
            raise status_error(response, answer)
        try:
            return parse_response(answer)
        except InvalidXmlError as error:
            raise HttpStatusError(
                response.status, f"the response is not XML-RPC: {error}", foreign=True
            ) from error

    def download(self, base: Base, session: str, into: Download) -> None:
        """Download a global model; after an error ``into`` has the bytes received so far.

        Raises
        ------
        TransientError, HttpStatusError
            The download is incomplete.
        """
        headers = {"Authorization": f"Bearer {session}"}
        if into.received:
            headers["Range"] = f"bytes={into.received}-"

        def send(connection: http.client.HTTPConnection) -> None:
            connection.request("GET", self._path(urlsplit(base.href).path), headers=headers)

        response = self._exchange(send, _TRANSFER_SECONDS)
        if response.status == HTTPStatus.OK:
            into.received = 0  # this is the whole file, even if only the rest was requested
        elif response.status != HTTPStatus.PARTIAL_CONTENT:
            raise status_error(response, self._read(response))
        self._receive(response, into)

    def _receive(self, response: http.client.HTTPResponse, into: Download) -> None:
        """Read the rest of a download from the body of a response."""
        before = into.received
        expected = into.size - before
        if response.length != expected:
            self.disconnect()
            raise TransientError(
                f"download of weights: the response has {response.length} bytes instead of "
                f"{expected}"
            )
        try:
            # `read_from` returns the number of bytes read, which is 0 at the end of the body.
            while into.received < into.size and into.read_from(response):
                pass
            response.read()  # marks the response as done, so that the connection can be used again
        except (OSError, http.client.HTTPException) as error:
            self.disconnect()
            raise TransientError(_describe(error), answered=True) from error
        finally:
            self._observer.transferred("received", into.received - before)
        if into.received < into.size:
            self.disconnect()
            raise TransientError(
                f"download of weights: ended after {into.received} of {into.size} bytes",
                answered=True,
            )

    def upload(
        self,
        round_number: int,
        base_id: str,
        body: memoryview,
        session: str,
        headers: Mapping[str, str] | None = None,
    ) -> UploadReply:
        """Upload the weights of an update, and return the coordinator's reply, even a rejection.

        Raises
        ------
        TransientError, HttpStatusError
            There was no such reply.
        """
        headers = {
            "Fedcore-Base": base_id,
            "Content-Type": "application/octet-stream",
            **(headers or {}),
        }
        reply = self._transfer("PUT", uploads_path(round_number), body, session, headers)
        assert reply is not None
        return reply

    def upload_part(
        self,
        round_number: int,
        base_id: str,
        body: memoryview,
        session: str,
        headers: Mapping[str, str],
        digest: str,
        part: range,
    ) -> UploadReply | None:
        """Upload the bytes in ``part`` of a body with this digest.

        Return None if the coordinator has stored them and expects more.

        Raises
        ------
        TransientError, HttpStatusError
            As for `upload`, or the coordinator expected another offset.
        """
        position = {OFFSET_HEADER: str(part.start), LENGTH_HEADER: str(body.nbytes)}
        headers = {
            "Fedcore-Base": base_id,
            "Content-Type": "application/offset+octet-stream",
            **position,
            **headers,
        }
        path = uploads_path(round_number, digest)
        # After any part but the last, the coordinator confirms this offset instead of replying.
        pause_at = part.stop if part.stop < body.nbytes else None
        content = body[part.start : part.stop]
        return self._transfer("PATCH", path, content, session, headers, pause_at)

    def upload_offset(self, round_number: int, session: str, digest: str) -> int:
        """Return how many bytes of the body with this digest the coordinator has.

        Raises
        ------
        TransientError, HttpStatusError
            The response has no offset.
        """

        def send(connection: http.client.HTTPConnection) -> None:
            connection.request(
                "HEAD",
                self._path(uploads_path(round_number, digest)),
                headers={"Authorization": f"Bearer {session}"},
            )

        response = self._exchange(send, _TRANSFER_SECONDS)
        answer = self._read(response)
        offset = offset_of(response)
        if offset is None:
            raise status_error(response, answer)
        return offset

    def _transfer(
        self,
        method: str,
        path: str,
        content: memoryview,
        session: str,
        headers: Mapping[str, str],
        pause_at: int | None = None,
    ) -> UploadReply | None:
        """Send a request with weights, and return the reply.

        Return None if the coordinator confirms the offset ``pause_at``.
        """
        resumable = DIGEST_HEADER in headers or OFFSET_HEADER in headers
        body = OutgoingBody(content)
        all_headers = {
            "Authorization": f"Bearer {session}",
            "Content-Length": str(content.nbytes),
            **headers,
        }

        def may_resend() -> bool:
            # A resumable request that has sent bytes is not simply repeated. The coordinator may
            # have stored some of them, so the caller has to ask for the offset.
            return not (resumable and body.sent)

        def send(connection: http.client.HTTPConnection) -> None:
            connection.putrequest(method, self._path(path))
            for name, value in all_headers.items():
                connection.putheader(name, value)
            connection.endheaders()
            # Count from the start, because `_exchange` may call this again on a new connection.
            body.sent = 0
            send_body(connection, body)
            check_link(connection.sock, body.sent)
            # A proxy may have buffered the whole body and be forwarding it more slowly.
            connection.sock.settimeout(
                _TRANSFER_SECONDS + content.nbytes / SLOWEST_BYTES_PER_SECOND
            )

        try:
            response = self._exchange(send, _TRANSFER_SECONDS, may_resend)
            answer = self._read(response)
            if body.sent < content.nbytes:
                self.disconnect()  # the server still expects the rest of the body
            expects_more = pause_at is not None and response.status == HTTPStatus.NO_CONTENT
            if expects_more and offset_of(response) == pause_at:
                return None
            return upload_reply(response, answer)
        except (TransientError, HttpStatusError) as error:
            error.sent_bytes = body.sent
            raise
        finally:
            self._observer.transferred("sent", body.sent)

    def interrupt(self) -> None:
        """Cancel another thread's interruptible call, and refuse further ones."""
        with self._lock:
            self._interrupted = True
            if self._interruptible is not None and self._interruptible.sock is not None:
                _break_off(self._interruptible)

    def disconnect(self) -> None:
        """Close this thread's connection; the next request opens it again."""
        connection: http.client.HTTPConnection | None = getattr(self._local, "connection", None)
        if connection is not None:
            connection.close()

    def close(self, reason: str = "closed") -> None:
        """Cancel the requests of all threads, and refuse further ones with this reason."""
        self.disconnect()
        with self._lock:
            self._close_reason = reason
            for connection in self._connections:
                if connection.sock is not None:
                    _break_off(connection)

    def _exchange(
        self,
        send: Callable[[http.client.HTTPConnection], None],
        timeout: float,
        may_resend: Callable[[], bool] = lambda: True,
    ) -> http.client.HTTPResponse:
        """Send a request on this thread's connection, and wait for the headers of the response."""
        try:
            connection = self._connection()
        except CaFileError as error:
            # The file was readable at startup, so it is probably being replaced.
            raise TransientError(str(error)) from error
        while True:
            if self._close_reason:
                raise TransientError(self._close_reason)
            reused = connection.sock is not None
            try:
                if connection.sock is None:
                    _connect(connection)
                connection.sock.settimeout(timeout)
                send(connection)
                return connection.getresponse()
            except ssl.SSLCertVerificationError as error:
                raise TransientError(self._reload_trust_and_explain(error)) from error
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                # The coordinator may have closed the idle connection. That is not a failure, so
                # resend on a new one.
                was_closed_while_idle = reused and isinstance(error, CLOSED_BY_PEER)
                if was_closed_while_idle and not self._interrupted and may_resend():
                    continue
                through = f" (through the proxy {self._proxy})" if self._proxy else ""
                raise TransientError(_describe(error) + through) from error
            except (TransientError, WrongCoordinatorError):
                connection.close()
                raise

    def _connection(self) -> http.client.HTTPConnection:
        """Return this thread's connection.

        If it is closed and the certificates to trust have changed, replace it.
        """
        previous: http.client.HTTPConnection | None = getattr(self._local, "connection", None)
        if previous is not None and previous.sock is not None:
            return previous
        # The connection is closed or missing. A closed one can reconnect if its TLS context is
        # still the current one.
        context = None if self._trust is None else self._trust.context()
        if previous is not None and context is self._local.context:
            return previous
        connection = _open_connection(
            self._url.hostname or "", self._url.port, context, self._proxy
        )
        self._local.connection = connection
        self._local.context = context
        with self._lock:
            if previous is not None:
                self._connections.remove(previous)
            self._connections.append(connection)
        return connection

    def _reload_trust_and_explain(self, error: ssl.SSLCertVerificationError) -> str:
        """Reload the certificates for a new connection, and return why verification has failed."""
        self.disconnect()
        assert self._trust is not None
        self._trust.reload()
        return self._trust.explain(error)

    def _allow_interrupt(self, connection: http.client.HTTPConnection) -> None:
        if connection.sock is None:
            _connect(connection)
        with self._lock:
            if self._interrupted:
                raise TransientError("interrupted")
            self._interruptible = connection

    def _path(self, path: str) -> str:
        return self._url.path.rstrip("/") + path

    def _read(self, response: http.client.HTTPResponse, max_bytes: int = MAX_ANSWER_BYTES) -> bytes:
        """Return the whole body of a response. On failure, close the connection and raise."""
        try:
            body = response.read(max_bytes + 1)
            if len(body) > max_bytes:
                self.disconnect()
                raise HttpStatusError(
                    response.status, f"the response is longer than {max_bytes} bytes"
                )
            if response.length:  # `read` with a size does not complain
                raise http.client.IncompleteRead(body, response.length)
        except (OSError, http.client.HTTPException) as error:
            self.disconnect()
            raise TransientError(_describe(error)) from error
        return body


def _describe(error: Exception) -> str:
    if isinstance(error, ssl.SSLError) and error.reason in _PLAIN_TEXT_ANSWER:
        return (
            "the port does not speak TLS; is the address http:// instead of https://? "
            f"({error.reason})"
        )
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__


class _DirectConnection(http.client.HTTPConnection):
    """Looks up its host again if that does not answer quickly.

    For a moment, DNS still has the address of a pod that has gone, where nothing answers at all.
    """

    def connect(self) -> None:
        for seconds in _QUICK_CONNECT_SECONDS:
            self.timeout = seconds
            with contextlib.suppress(TimeoutError):
                super().connect()
                self.sock.settimeout(_CONNECT_SECONDS)
                return
        self.timeout = _CONNECT_SECONDS
        super().connect()


class _DirectTlsConnection(http.client.HTTPSConnection, _DirectConnection):
    """Adds TLS. The handshake comes afterwards, and always has the full time."""


def _open_connection(
    host: str, port: int | None, context: ssl.SSLContext | None, proxy: Proxy | None
) -> http.client.HTTPConnection:
    """Return a connection, over TLS if there is a context; it connects when it is first used."""
    connection: http.client.HTTPConnection
    # Always pass a port, or http.client takes the end of an IPv6 address for the port.
    if not port:
        port = http.client.HTTP_PORT if context is None else http.client.HTTPS_PORT
    address = (host, port) if proxy is None else (proxy.host, proxy.port)
    if context is None:
        plain = _DirectConnection if proxy is None else http.client.HTTPConnection
        connection = plain(*address, timeout=_CONNECT_SECONDS, blocksize=LONG_PIECE_BYTES)
    else:
        secure = _DirectTlsConnection if proxy is None else http.client.HTTPSConnection
        connection = secure(
            *address, timeout=_CONNECT_SECONDS, blocksize=LONG_PIECE_BYTES, context=context
        )
    if proxy is not None:
        connection.set_tunnel(host, port, proxy.headers)
    return connection


def _connect(connection: http.client.HTTPConnection) -> None:
    connection.connect()
    prefer_bbr(connection.sock)


def _break_off(connection: http.client.HTTPConnection) -> None:
    """Make the reads and writes of another thread on this connection fail.

    `ssl.SSLSocket.shutdown` is avoided, because it turns the socket into a plain one first: the
    other thread would continue in plain text.
    """
    with contextlib.suppress(OSError):  # not connected anymore
        socket.socket.shutdown(connection.sock, socket.SHUT_RDWR)
