"""Uploads and downloads of model weights.

A small thread pool moves bodies between sockets and files in chunks. Sockets, checksums, files and numpy release the GIL, so transfers run
in parallel while the event loop handles calls. Small models are read from disk once and then served from memory
(`ModelCache`).

An upload with a digest may take several requests (docs/reference/protocol.md, "Resumable uploads"). Between them it holds no slot or
thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import socket
import ssl
import struct
import threading
import time
from typing import TYPE_CHECKING, NoReturn, TypeAlias, TypeVar

from fedcore.aggregation.tensors.validation import LONG_PIECE_BYTES, PIECE_BYTES
from fedcore.coordinator.errors import BodyRefusedError, HttpError, IncompleteBodyError, SlowReaderError, StalledError
from fedcore.coordinator.server.application import UploadHeaders, UploadRefusal
from fedcore.coordinator.server.connection import CONTINUE, clear_tls_errors
from fedcore.coordinator.server.limits import FairSemaphore
from fedcore.coordinator.server.request import response_head
from fedcore.protocol.checksum import Sum64
from fedcore.protocol.messages import (
    COMPRESSION_HEADER,
    DIGEST_HEADER,
    LENGTH_HEADER,
    NEXT_HEADER,
    OFFSET_HEADER,
    REPORT_HEADER,
    STEP_SUFFIX,
    SUM64_HEADER,
    NextRequest,
    UploadReply,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
    from concurrent.futures import ThreadPoolExecutor

    from fedcore.coordinator.server.application import Application, ModelFile
    from fedcore.coordinator.server.connection import ClientConnection
    from fedcore.coordinator.server.limits import Limits, MinimumRate
    from fedcore.coordinator.server.request import RequestHead
    from fedcore.coordinator.storage.spool import IncomingUpload


ReadPiece: TypeAlias = "Callable[[int, int], memoryview]"
"""``read(offset, size)`` returns up to ``size`` bytes of a file, or none at its end. The view is valid until the thread's next call."""
_TIMED_OUT = (BlockingIOError, TimeoutError)
"""What a socket raises when `_WAIT_SECONDS` have passed: a plain socket the first, a TLS socket the second."""
_WAIT_SECONDS = 0.5
"""How long a call on a socket may block before the transfer's rate is checked."""
_WAIT_TIMEVAL = struct.pack("@ll", 0, int(_WAIT_SECONDS * 1e6))
_RECORDS_PER_CHECK = 8
"""TLS returns one record at a time, often 32 per chunk. The rate is checked after this many records."""
_HEARD_SECONDS = 1.0
"""Interval between liveness reports during a transfer."""
_BUFFER_BYTES = 2 * PIECE_BYTES
"""Per-thread buffer. It must stay in the CPU cache between receiving a chunk and writing it."""
_local = threading.local()


class _RateMonitor:
    """Checks the rate of a transfer, and reports liveness about once a second."""

    def __init__(self, heard: Callable[[], object], pace: MinimumRate) -> None:
        self._started = self._piece_started = self._last_heard = time.monotonic()
        self._pace = pace
        self._moved = 0
        self._heard = heard

    def check(self, moved: int) -> float:
        """Check the rate when ``moved`` bytes of the current piece have been transferred, and return the time.

        Raises
        ------
        StalledError
            The whole transfer, or this piece, is too slow.
        """
        now = time.monotonic()
        if now - self._last_heard >= _HEARD_SECONDS:
            self._last_heard = now
            self._heard()
        if now > min(self._pace.deadline(self._started, self._moved + moved), self._pace.deadline(self._piece_started, moved)):
            raise StalledError(f"{moved} bytes in {now - self._piece_started:.1f} s")
        return now

    def piece_done(self, size: int) -> None:
        """Begin the next piece. Raises like `check`."""
        self._piece_started = self.check(size)
        self._moved += size


class _BodySink:
    """Passes the body of a request to an upload. A resumable upload computes its own digest; for others, this computes the checksum."""

    def __init__(self, incoming: IncomingUpload, *, resumable: bool) -> None:
        self.incoming = incoming
        self.resumable = resumable
        self._checksum = Sum64()

    @property
    def sum64(self) -> str:
        """The checksum of the body; empty for a resumable upload."""
        return "" if self.resumable else self._checksum.hexdigest()

    def write(self, piece: memoryview) -> None:
        """Store a piece. Raises like `IncomingUpload.write`."""
        if not self.resumable:
            self._checksum.update(piece)
        self.incoming.write(piece)

    def salvage(self, piece: memoryview) -> None:
        """Store the bytes that arrived just before an interruption, if the upload can be resumed."""
        if self.resumable:
            self.incoming.write(piece)


def _receive_body(sock: socket.socket, first: bytes, length: int, sink: _BodySink, heard: Callable[[], object], pace: MinimumRate) -> None:
    """Receive the body of a request.

    Parameters
    ----------
    sock : socket
        A non-blocking socket that no other thread reads from.
    first : bytes
        The part of the body that has been read already.
    length : int
        Length of the request's body.
    sink : _BodySink
        Stores each piece.
    heard : callable
        Called about once a second while bytes arrive.
    pace : MinimumRate
        Minimum average rate.

    Raises
    ------
    IncompleteBodyError, StalledError
        The client has disconnected, or sends too slowly.
    BodyRefusedError
        The upload is invalid, or cannot be stored.
    """
    buffer = _buffer()
    monitor = _RateMonitor(heard, pace)
    received = calls = 0
    # A TLS socket returns one record at a time, and takes no flags.
    flags = 0 if isinstance(sock, ssl.SSLSocket) else socket.MSG_WAITALL
    with _blocking(sock):
        while received < length:
            piece = sink.incoming.room(min(LONG_PIECE_BYTES, length - received))
            if piece is None:
                piece = buffer[: min(_BUFFER_BYTES, length - received)]
            filled = 0
            if received < len(first):
                filled = min(len(first) - received, len(piece))
                piece[:filled] = first[received : received + filled]
            try:
                while filled < len(piece):
                    try:
                        count = sock.recv_into(piece[filled:], 0, flags)
                    except _TIMED_OUT:
                        monitor.check(filled)
                        continue
                    except OSError as error:
                        raise IncompleteBodyError(str(error)) from error
                    if not count:
                        raise IncompleteBodyError(f"the body ended after {received + filled} of {length} bytes")  # noqa: TRY301
                    filled += count
                    calls += 1
                    if filled < len(piece) and (flags or not calls % _RECORDS_PER_CHECK):
                        monitor.check(filled)
                monitor.piece_done(filled)
            except (IncompleteBodyError, StalledError):
                sink.salvage(piece[:filled])
                raise
            sink.write(piece)
            received += filled


def _send_file(
    sock: socket.socket, head: bytes, read: ReadPiece, start: int, length: int, heard: Callable[[], object], pace: MinimumRate
) -> None:
    """Send the response headers, then ``length`` bytes of a file from ``start``.

    ``sendfile`` would save a copy, but it was not faster over loopback, and TLS cannot use it.

    Raises
    ------
    IncompleteBodyError, SlowReaderError
        The client has disconnected, or reads too slowly. Close the connection.
    """
    monitor = _RateMonitor(heard, pace)
    # A TLS socket reports a chunk only once it is fully sent, so with long chunks a slow reader would appear stalled.
    max_chunk_bytes = PIECE_BYTES if isinstance(sock, ssl.SSLSocket) else LONG_PIECE_BYTES
    sent = 0
    pending = memoryview(head)
    with _blocking(sock):
        while True:
            moved, size = 0, len(pending)
            while pending:
                try:
                    count = sock.send(pending)
                except _TIMED_OUT:
                    _check_reader(monitor, moved)
                    continue
                except OSError as error:
                    raise IncompleteBodyError(str(error)) from error
                pending = pending[count:]
                moved += count
                if pending:
                    _check_reader(monitor, moved)
            try:
                monitor.piece_done(size)
            except StalledError as stalled:
                raise SlowReaderError(str(stalled)) from None
            if sent == length:
                return
            try:
                pending = read(start + sent, min(max_chunk_bytes, length - sent))
            except OSError as error:
                # The headers have been sent, so the client would mistake an error message for weights.
                raise IncompleteBodyError(str(error)) from error
            if not pending:
                raise IncompleteBodyError("the file has become shorter")
            sent += len(pending)


def _check_reader(monitor: _RateMonitor, moved: int) -> None:
    try:
        monitor.check(moved)
    except StalledError as stalled:
        raise SlowReaderError(str(stalled)) from None


def _read_from(file: int) -> ReadPiece:
    """Return a function that reads pieces of an open file into the calling thread's buffer."""

    def read(offset: int, size: int) -> memoryview:
        buffer = _buffer()
        return buffer[: os.preadv(file, [buffer[: min(size, _BUFFER_BYTES)]], offset)]

    return read


def _buffer() -> memoryview:
    buffer: memoryview | None = getattr(_local, "buffer", None)
    if buffer is None:
        buffer = _local.buffer = memoryview(bytearray(_BUFFER_BYTES))
    return buffer


@contextlib.contextmanager
def _blocking(sock: socket.socket) -> Iterator[None]:
    """Make the socket blocking, with a timeout of `_WAIT_SECONDS`.

    A chunk then takes a single call, which releases the GIL once, however many packets it arrives in.
    """
    if isinstance(sock, ssl.SSLSocket):
        sock.settimeout(_WAIT_SECONDS)
    else:
        sock.setblocking(True)
        for direction in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            sock.setsockopt(socket.SOL_SOCKET, direction, _WAIT_TIMEVAL)
    try:
        yield
    finally:
        clear_tls_errors(sock)
        sock.setblocking(False)


MAX_CACHED_BYTES = 16 * 2**20
"""Maximum size of a cached model. It is part of the 64 MB that the coordinator may use in addition to the model."""


class ModelCache:
    """Caches the latest global model. Call `reader` in the event loop's thread; the function it returns works in any thread."""

    def __init__(self) -> None:
        self._version = (-1, 0)
        """Version and modification time of the cached model. The version alone is not enough: a strategy's request may be renewed."""
        self._memory = bytearray()
        self._loaded: list[bool] = []
        """Whether each piece has been read from disk."""

    def reader(self, number: int, file: int, size: int) -> ReadPiece | None:
        """Return a function that reads pieces of this version, whose open file has ``size`` bytes.

        Return None if it cannot be cached: it is too large, or older than the cached one, or the cached one is still being sent.
        """
        version = number, os.fstat(file).st_mtime_ns
        if size > MAX_CACHED_BYTES or number < self._version[0] or (version != self._version and not self._free_room(size)):
            return None
        if version != self._version:
            self._version, self._loaded = version, [False] * -(-size // LONG_PIECE_BYTES)
        # While this view exists, `_free_room` does not reuse the memory for the next version.
        whole, loaded = memoryview(self._memory), self._loaded

        def read(offset: int, max_bytes: int) -> memoryview:
            number, inside = divmod(offset, LONG_PIECE_BYTES)
            start = number * LONG_PIECE_BYTES
            piece = whole[start : start + LONG_PIECE_BYTES]
            if not loaded[number]:  # two threads may do this at once: they read the same bytes to the same place
                if os.preadv(file, [piece], start) < len(piece):
                    return piece[:0]
                loaded[number] = True
            return piece[inside : inside + max_bytes]

        return read

    def _free_room(self, size: int) -> bool:
        """Prepare the memory for a version of this size; return False while the cached one is still being sent."""
        try:
            self._memory.append(0)  # a bytearray with views on it refuses to be resized
        except BufferError:
            return False
        if len(self._memory) == size + 1:
            self._memory.pop()
        else:
            self._memory = bytearray(size)
        return True


T = TypeVar("T")
_parse_next = functools.lru_cache(maxsize=16)(NextRequest.parse)
"""Cached, because workers send the same few values."""
_JSON = "application/json"
_BINARY = "application/octet-stream"
_RANGE = re.compile(r"bytes=([0-9]{0,19})-([0-9]{0,19})")


_CODES = {200: "ok", 201: "ok", 204: "ok", 206: "ok", 409: "ok", 422: "ok", 401: "unknown_session", 413: "too_large", 503: "busy"}
"""Values of the metrics' label ``code`` by HTTP status. A late, duplicate or rejected update is ``ok``: the request was answered."""


class TransferEndpoint:
    """Handles ``/v1/uploads`` and ``/v1/weights`` for all connections of a server."""

    def __init__(self, app: Application, limits: Limits, pool: ThreadPoolExecutor) -> None:
        self._app = app
        self._limits = limits
        self._pool = pool
        self._uploads = FairSemaphore(limits.upload_slots, limits.queue_seconds)
        self._downloads = FairSemaphore(limits.download_slots, limits.queue_seconds)
        self._uploading: dict[str, ClientConnection] = {}
        self._receiving: dict[str, asyncio.Event] = {}
        """For each worker, an event that is set when its current upload request ends."""
        self._cache = ModelCache()

    async def upload(self, connection: ClientConnection, head: RequestHead, round_number: int, digest: str) -> None:
        """Receive an update, or a part of the one with this ``digest``.

        Raises
        ------
        HttpError
            It was refused before the end of its body.
        StalledError, IncompleteBodyError
            The client is too slow, or has disconnected.
        """
        request = self._upload(connection, head, round_number, digest)
        status, reply, session = await self._count("put_upload", request, lambda answer: answer[0])
        if status == 204:
            await self._send_offset(connection, head, reply.bytes)
            return
        asked = head.headers.get(NEXT_HEADER.lower())
        if reply.result == "accepted" and asked is not None:  # a long poll, which has no slot and is not timed
            await _yield_to_other_requests()
            reply = reply.model_copy(update=vars(await self._app.next_task(session, _parse_next(asked), connection.watched)))
        content_type = _BINARY if reply.attached else _JSON
        await connection.answer(status, content_type, reply.to_body(), keep_alive=head.keep_alive, pace=self._limits.pace)

    async def offset(self, connection: ClientConnection, head: RequestHead, round_number: int, digest: str) -> None:
        """Tell a worker where its upload continues. Raises the same errors as `upload`.

        After a network failure, the server may still be waiting for the rest of an earlier request. That request is aborted first, so that
        the offset cannot change afterwards.
        """
        session, worker = self._session(connection, head)
        if head.length:
            raise HttpError(400, "a HEAD must not have a body")
        if (older := self._uploading.pop(worker, None)) is not None:
            older.abort()
        if (ended := self._receiving.get(worker)) is not None:
            await ended.wait()
        await self._send_offset(connection, head, self._app.upload_offset(session, round_number, digest))

    async def _send_offset(self, connection: ClientConnection, head: RequestHead, offset: int) -> None:
        headers: dict[str, str | int] = {OFFSET_HEADER: offset, "Cache-Control": "no-store"}
        await connection.send(response_head(204, headers, keep_alive=head.keep_alive), self._limits.pace)

    async def get(self, connection: ClientConnection, head: RequestHead, version: int) -> None:
        """Send a global model, or a byte range of it. Raises the same errors as `upload`."""
        await self._count("get_weights", self._get(connection, head, version), int)

    async def _count(self, method: str, request: Awaitable[T], status_of: Callable[[T], int]) -> T:
        """Count the response to a request. Refusals with a reason are counted by the server."""
        began = time.monotonic()
        try:
            answer = await request
        except HttpError as refusal:
            if not refusal.reason:
                self._app.answered(method, _CODES.get(refusal.status, "bad_request"), time.monotonic() - began)
            raise
        except (IncompleteBodyError, StalledError):
            raise
        except Exception:
            self._app.answered(method, "error", time.monotonic() - began)
            raise
        self._app.answered(method, _CODES.get(status_of(answer), "error"), time.monotonic() - began)
        return answer

    async def _upload(
        self, connection: ClientConnection, head: RequestHead, round_number: int, digest: str
    ) -> tuple[int, UploadReply, str]:
        """Return the status, the reply and the session. Status 204 means that the upload is incomplete; ``reply.bytes`` is its offset."""
        session, worker = self._session(connection, head)
        length = head.body_length()
        offset, total = (head.byte_count(OFFSET_HEADER), head.byte_count(LENGTH_HEADER)) if digest else (0, length)
        if offset + length > total:
            raise HttpError(400, f"this part ends at byte {offset + length}, but {LENGTH_HEADER} is {total}")
        digest = digest or head.headers.get(DIGEST_HEADER.lower(), "")
        base = head.headers.get("fedcore-base", "")
        if not base and round_number:  # only initial weights have no base
            raise HttpError(400, "the header Fedcore-Base is missing: the ID of the global model that the update was trained from")
        report, sum64, compression = (head.headers.get(name.lower(), "") for name in (REPORT_HEADER, SUM64_HEADER, COMPRESSION_HEADER))
        headers = UploadHeaders(report, sum64, compression, digest, offset)
        async with self._exclusive_slot(worker, connection):
            incoming = await self._app.begin_upload(session, round_number, base, total, headers)
            if isinstance(incoming, UploadRefusal):
                _refuse(incoming)
            sink = _BodySink(incoming, resumable=bool(digest))
            await self._receive(connection, session, length, sink, expects_continue=head.expects_continue)
            if offset + length < total:
                self._app.pause_upload(incoming)
                return 204, UploadReply(bytes=offset + length), session
            status, reply = await self._app.finish_upload(incoming, sink.sum64)
        return status, reply, session

    @contextlib.asynccontextmanager
    async def _exclusive_slot(self, worker: str, connection: ClientConnection) -> AsyncIterator[None]:
        """Hold an upload slot. First abort any earlier upload from this worker, which has abandoned it or is trying to take two slots."""
        older = self._uploading.get(worker)
        if older is not None:
            older.abort()
            self._app.replaced(worker)
        self._uploading[worker] = connection
        try:
            async with self._uploads.taken(worker):
                if self._uploading.get(worker) is not connection:
                    raise IncompleteBodyError("the worker has started a newer upload")
                self._receiving[worker] = asyncio.Event()
                try:
                    yield
                finally:
                    self._receiving.pop(worker).set()
        finally:
            if self._uploading.get(worker) is connection:
                del self._uploading[worker]

    async def _receive(self, connection: ClientConnection, session: str, length: int, sink: _BodySink, *, expects_continue: bool) -> None:
        """Receive a body. If that fails, pause or discard its upload."""
        try:
            if expects_continue:
                await connection.send(CONTINUE, self._limits.pace)
            if length <= PIECE_BYTES:
                await self._receive_here(connection, session, length, sink)
                return
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(
                self._pool,
                _receive_body,
                connection.sock,
                connection.take(length),
                length,
                sink,
                lambda: loop.call_soon_threadsafe(self._app.heard, session),
                self._limits.pace,
            )
        except BodyRefusedError:
            refusal = self._app.discard_upload(sink.incoming)
            assert refusal is not None
            _refuse(refusal)
        except BaseException as error:
            if sink.resumable and isinstance(error, IncompleteBodyError | StalledError):
                self._app.pause_upload(sink.incoming)
            else:
                self._app.discard_upload(sink.incoming)
            raise

    async def _receive_here(self, connection: ClientConnection, session: str, length: int, sink: _BodySink) -> None:
        """Receive a short body without a thread."""
        clock = asyncio.get_running_loop().time
        started = heard = clock()
        body, filled = sink.incoming.room(length) or memoryview(bytearray(length)), 0
        await _yield_to_other_requests()
        try:
            while filled < length:
                count = await connection.read_into(body[filled:], self._limits.pace.deadline(started, filled))
                if not count:
                    raise IncompleteBodyError(f"the body ended after {filled} of {length} bytes")  # noqa: TRY301
                filled += count
                if clock() - heard >= _HEARD_SECONDS:
                    heard = clock()
                    self._app.heard(session)
        except (IncompleteBodyError, StalledError):
            sink.salvage(body[:filled])
            raise
        sink.write(body)
        await _yield_to_other_requests()

    async def _get(self, connection: ClientConnection, head: RequestHead, version: int) -> int:
        session, worker = self._session(connection, head)
        if head.length:
            raise HttpError(400, "a GET must not have a body")
        async with self._downloads.taken(worker):
            found = await self._app.weights(session, version, step=head.path.endswith(STEP_SUFFIX))
            if isinstance(found, UploadRefusal):
                _refuse(found, close=False)
            try:
                file = os.open(found.path, os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                raise HttpError(404, f"version {version} no longer exists", close=False) from None
            try:
                return await self._send(connection, head, session, version, found, file)
            finally:
                os.close(file)

    async def _send(self, connection: ClientConnection, head: RequestHead, session: str, version: int, found: ModelFile, file: int) -> int:
        size = os.fstat(file).st_size
        tag = f'"{found.etag}"'
        ranged = head.headers.get("range", "") if head.headers.get("if-range", tag) == tag else ""
        start, stop = _range(ranged, size)
        headers: dict[str, str | int] = {
            "Content-Type": _BINARY,
            "Content-Length": stop - start,
            "ETag": tag,
            "Accept-Ranges": "bytes",
        }
        status = 200
        if (start, stop) != (0, size):
            status = 206
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
        head_bytes = response_head(status, headers, keep_alive=head.keep_alive)
        length = stop - start if head.method == "GET" else 0
        if length <= PIECE_BYTES:
            await connection.send(head_bytes + os.pread(file, length, start), self._limits.pace)
        else:
            loop = asyncio.get_running_loop()
            # Deltas bypass the cache, which holds only one file per version.
            cached = None if head.path.endswith(STEP_SUFFIX) else self._cache.reader(version, file, size)
            await loop.run_in_executor(
                self._pool,
                _send_file,
                connection.sock,
                head_bytes,
                cached or _read_from(file),
                start,
                length,
                lambda: loop.call_soon_threadsafe(self._app.heard, session),
                self._limits.pace,
            )
        self._app.sent(length)
        return status

    def _session(self, connection: ClientConnection, head: RequestHead) -> tuple[str, str]:
        """Return the session of a request, and the worker slot that it belongs to."""
        session = head.bearer
        worker = self._app.authenticate(session) if session else ""
        if not worker:
            headers = {"WWW-Authenticate": "Bearer"}
            raise HttpError(401, "send a valid session as Authorization: Bearer", reason="unauthorized", headers=headers)
        connection.known = True
        return session, worker


async def _yield_to_other_requests() -> None:
    """Yield to the event loop, so that concurrent requests reach the same step before this one continues.

    Small uploads arrive in bursts, and their cost is dominated by instruction cache misses. Running each step for all of them in turn saves
    about a tenth of the time.
    """
    await asyncio.sleep(0)


def _refuse(refusal: UploadRefusal, *, close: bool = True) -> NoReturn:
    """Respond with the application's refusal, which the application has already counted."""
    headers = {} if refusal.retry_after_seconds is None else {"Retry-After": str(refusal.retry_after_seconds)}
    headers |= {} if refusal.offset is None else {OFFSET_HEADER: str(refusal.offset)}
    body = refusal.reply.model_dump_json(exclude_none=True).encode()
    raise HttpError(refusal.status, refusal.reply.reason, close=close, body=body, content_type=_JSON, headers=headers)


def _range(text: str, size: int) -> tuple[int, int]:
    """Return the start and end of a requested range. As RFC 9110 says, anything but a single byte range means the whole file.

    Raises
    ------
    HttpError
        416: the range is outside the file.
    """
    match = _RANGE.fullmatch(text.strip().lower())
    if match is None or match.groups() == ("", ""):
        return 0, size
    first, last = match.groups()
    if not first:
        start, stop = max(size - int(last), 0), size
    else:
        start, stop = int(first), min(int(last) + 1, size) if last else size
        if last and int(last) < start:
            return 0, size
    if start >= stop:
        raise HttpError(416, "the range is outside the file", close=False, headers={"Content-Range": f"bytes */{size}"})
    return start, stop
