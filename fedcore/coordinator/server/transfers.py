"""Uploads and downloads of model weights.

The event loop moves the bytes over the network. Checking and storing them, and reading them from
disk, happens in threads, piece by piece. Only small uploads are checked in the event loop.

An upload with a digest may take several requests (docs/reference/protocol.md, "Resumable uploads").
Between them it holds no slot.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, NoReturn, TypeVar

from aiohttp import web

from fedcore.coordinator.errors import BodyRefusedError
from fedcore.coordinator.server.application import TransferTime, UploadHeaders, UploadRefusal
from fedcore.coordinator.server.headers import bearer_credential, byte_count, header_text
from fedcore.coordinator.server.limits import FairSemaphore
from fedcore.coordinator.server.range_requests import byte_range
from fedcore.http_server.bodies import RequestBody, send_response, write_body
from fedcore.http_server.connection import connection_of
from fedcore.http_server.errors import BodyInterruptedError, HttpError, IncompleteBodyError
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
    uploads_path,
    weights_path,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from fedcore.coordinator.server.application import Application, ModelFile
    from fedcore.coordinator.server.limits import Limits
    from fedcore.coordinator.storage.spool import IncomingUpload
    from fedcore.http_server.connection import ClientConnection

_Result = TypeVar("_Result")

PIECE_BYTES = 768 * 1024
"""How much a thread checks and stores, or reads from disk, at a time. Larger pieces save handoffs
between threads, but each transfer in progress holds one in memory."""
_HEARD_SECONDS = 1.0
"""Interval between liveness reports during a transfer."""
_JSON = "application/json"
_BINARY = "application/octet-stream"
_METRIC_CODES = {
    200: "ok",
    201: "ok",
    204: "ok",
    206: "ok",
    409: "ok",
    422: "ok",
    401: "unknown_session",
    413: "too_large",
    503: "busy",
}
"""Values of the metrics' label ``code`` by HTTP status. A late, duplicate or rejected update is
``ok``: the request was answered."""


@dataclass(frozen=True, slots=True)
class _Caller:
    """The worker that has sent a request."""

    session: str
    worker: str
    """Its stable name; see `Application.authenticate`."""
    connection: ClientConnection


@dataclass(slots=True)
class _CountedStatus:
    """The status with which a request is counted."""

    status: int = 200


class _TransferTimer:
    """Times a request from its arrival, and how long it waits for the disk."""

    def __init__(self, *, is_upload: bool) -> None:
        self._is_upload = is_upload
        self._began = time.monotonic()
        self._disk_seconds = 0.0

    async def on_disk(self, access: Callable[[], _Result]) -> _Result:
        """Call a function in a thread. The time in which it does not compute is the disk's."""

        def access_and_time() -> tuple[_Result, float]:
            cpu_began = time.thread_time()
            return access(), time.thread_time() - cpu_began

        began = time.monotonic()
        result, cpu_seconds = await asyncio.to_thread(access_and_time)
        self._disk_seconds += max(time.monotonic() - began - cpu_seconds, 0.0)
        return result

    def read(self) -> TransferTime:
        return TransferTime(self._is_upload, time.monotonic() - self._began, self._disk_seconds)


class TransferEndpoint:
    """Handles ``/v1/uploads`` and ``/v1/weights`` for all connections of a server."""

    def __init__(self, app: Application, limits: Limits) -> None:
        self._app = app
        self._upload_slots = FairSemaphore(
            limits.upload_slots, limits.queue_seconds, limits.extra_slots
        )
        self._download_slots = FairSemaphore(
            limits.download_slots, limits.queue_seconds, limits.extra_slots
        )
        self._newest_connections: dict[str, ClientConnection] = {}
        """For each worker, the connection of its newest upload, which may still wait for a slot."""
        self._request_ended: dict[str, asyncio.Event] = {}
        """For each worker, an event that is set when its current upload request ends."""

    def routes(self) -> list[web.RouteDef]:
        """Return the routes."""
        upload = uploads_path(0).removesuffix("0") + "{round:[0-9]{1,9}}"
        resumable_upload = upload + "/{digest:[0-9a-f]{32}}"
        weights = weights_path(0).removesuffix("0") + "{version:[0-9]{1,9}}"
        return [
            web.put(upload, self._upload),
            web.patch(resumable_upload, self._upload),
            web.head(resumable_upload, self._find_offset),
            web.get(weights, self._download),
            web.get(weights + STEP_SUFFIX, self._download),
        ]

    # -- uploads -----------------------------------------------------------------------------------

    async def _upload(self, request: web.Request) -> web.StreamResponse:
        """Receive an update, or a part of a resumable one."""
        caller = self._identify(request)
        with self._counting_response("put_upload") as counted:
            status, reply = await self._take_upload(request, caller)
            counted.status = status
        if status == HTTPStatus.NO_CONTENT:  # the upload is incomplete, and `bytes` is its offset
            return _offset_response(reply.bytes)

        # The worker may ask for its next order in the same request. That is a long poll, which has
        # no slot and is not timed. `watched` cancels the poll if the worker disconnects.
        if reply.result == "accepted" and NEXT_HEADER in request.headers:
            next_request = NextRequest.parse(header_text(request, NEXT_HEADER))
            next_reply = await self._app.next_task(
                caller.session, next_request, caller.connection.watched
            )
            # Add the next order, and any attached model, to the reply to the upload.
            reply = reply.model_copy(update=vars(next_reply))
        content_type = _BINARY if reply.attached else _JSON
        return await send_response(request, reply.to_body(), content_type, status=status)

    async def _take_upload(self, request: web.Request, caller: _Caller) -> tuple[int, UploadReply]:
        """Admit, receive and accept an upload, and return the status and the reply.

        Status 204 means that the upload is incomplete; ``reply.bytes`` is then its offset.
        """
        body = RequestBody(request)
        round_number = int(request.match_info["round"])
        headers = _upload_headers(request)
        total_bytes = body.length
        if request.method == "PATCH":  # the body is only a part of the upload
            total_bytes = byte_count(request, LENGTH_HEADER)
        end = headers.offset + body.length
        if end > total_bytes:
            raise HttpError(
                400, f"this part ends at byte {end}, but {LENGTH_HEADER} is {total_bytes}"
            )
        base = header_text(request, "Fedcore-Base")
        if not base and round_number != 0:  # the initial weights, in round 0, have no base
            raise HttpError(
                400,
                "the header Fedcore-Base is missing: the ID of the global model that the update "
                "was trained from",
            )

        timer = _TransferTimer(is_upload=True)
        async with self._exclusive_slot(caller):
            incoming = await self._app.admit_upload(
                caller.session, round_number, base, total_bytes, headers
            )
            if isinstance(incoming, UploadRefusal):
                _refuse(incoming)
            sink = _BodySink(incoming, timer, resumable=bool(headers.digest))
            with self._watching_transfer(caller, timer):
                await self._receive(body, sink)
            if end < total_bytes:
                self._app.pause_upload(incoming)
                return HTTPStatus.NO_CONTENT, UploadReply(bytes=end)
            return await self._app.accept_upload(incoming, sink.sum64)

    @asynccontextmanager
    async def _exclusive_slot(self, caller: _Caller) -> AsyncIterator[None]:
        """Hold an upload slot.

        First end any earlier upload from this worker, which has abandoned it or is trying to take
        two slots.
        """
        worker = caller.worker
        older = self._newest_connections.get(worker)
        if older is not None:
            older.shut_down()
            self._app.replaced(worker)  # records that the earlier upload was aborted
        self._newest_connections[worker] = caller.connection
        try:
            async with self._upload_slots.taken(worker):
                # This upload may itself have been replaced while it waited.
                if self._newest_connections.get(worker) is not caller.connection:
                    raise IncompleteBodyError("the worker has started a newer upload")
                # This event lets `_find_offset` wait until the request has ended.
                self._request_ended[worker] = asyncio.Event()
                try:
                    yield
                finally:
                    self._request_ended.pop(worker).set()
        finally:
            if self._newest_connections.get(worker) is caller.connection:
                del self._newest_connections[worker]

    async def _receive(self, body: RequestBody, sink: _BodySink) -> None:
        """Receive a body. If that fails, pause or discard its upload."""
        try:
            await sink.receive(body, self._upload_slots.note_progress)
        except BodyRefusedError:
            refusal = self._app.discard_upload(sink.incoming)
            assert refusal is not None
            _refuse(refusal)
        except BaseException as error:
            if sink.resumable and isinstance(error, BodyInterruptedError):
                self._app.pause_upload(sink.incoming)
            else:
                self._app.discard_upload(sink.incoming)
            raise

    async def _find_offset(self, request: web.Request) -> web.StreamResponse:
        """Tell a worker where its upload continues.

        After a network failure, the server may still be waiting for the rest of an earlier request.
        That request is ended first, so that the offset cannot change afterwards.
        """
        caller = self._identify(request)
        older = self._newest_connections.pop(caller.worker, None)
        if older is not None:
            older.shut_down()
        older_ended = self._request_ended.get(caller.worker)
        if older_ended is not None:
            await older_ended.wait()
        round_number = int(request.match_info["round"])
        offset = self._app.upload_offset(caller.session, round_number, request.match_info["digest"])
        return _offset_response(offset)

    # -- downloads ---------------------------------------------------------------------------------

    async def _download(self, request: web.Request) -> web.StreamResponse:
        """Send a global model, or a byte range of it."""
        caller = self._identify(request)
        version = int(request.match_info["version"])
        is_delta = request.path.endswith(STEP_SUFFIX)
        timer = _TransferTimer(is_upload=False)
        with self._counting_response("get_weights"):
            async with self._download_slots.taken(caller.worker):
                model = await self._app.weights(caller.session, version, step=is_delta)
                if isinstance(model, UploadRefusal):
                    _refuse(model)
                try:
                    descriptor = os.open(model.path, os.O_RDONLY | os.O_CLOEXEC)
                except FileNotFoundError:
                    raise HttpError(404, f"version {version} no longer exists") from None
                try:
                    with self._watching_transfer(caller, timer):
                        return await self._send_model(request, model, descriptor, timer)
                finally:
                    os.close(descriptor)

    async def _send_model(
        self, request: web.Request, model: ModelFile, descriptor: int, timer: _TransferTimer
    ) -> web.StreamResponse:
        """Send an open file, or the byte range of it that the request asks for.

        aiohttp's ``FileResponse`` would not do: it ignores an entity tag in ``If-Range``.
        """
        size = os.fstat(descriptor).st_size
        tag = f'"{model.etag}"'
        is_same_file = request.headers.get("If-Range", tag) == tag
        # A client that has the beginning of another file needs all of this one.
        range_header = request.headers.get("Range", "") if is_same_file else ""
        start, stop = byte_range(range_header, size)

        response = web.StreamResponse(
            headers={"Content-Type": _BINARY, "ETag": tag, "Accept-Ranges": "bytes"}
        )
        response.content_length = stop - start
        if response.content_length != size:
            response.set_status(206)
            response.headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
        await response.prepare(request)
        if request.method == "HEAD":
            return response

        buffer = memoryview(bytearray(min(PIECE_BYTES, size)))
        for offset in range(start, stop, PIECE_BYTES):
            piece = buffer[: min(PIECE_BYTES, stop - offset)]
            read_bytes = await timer.on_disk(partial(os.preadv, descriptor, [piece], offset))
            if read_bytes < len(piece):
                raise OSError(f"{model.path} has become shorter")
            await write_body(response, piece, self._download_slots.note_progress)
        connection_of(request).check_link(stop - start)
        await response.write_eof()
        self._app.sent(stop - start)
        return response

    # -- both --------------------------------------------------------------------------------------

    def _identify(self, request: web.Request) -> _Caller:
        """Return the worker that has sent a request, or raise `HttpError`."""
        session = bearer_credential(request)
        worker = self._app.authenticate(session) if session else ""
        if not worker:
            headers = {"WWW-Authenticate": "Bearer"}
            raise HttpError(
                401,
                "send a valid session as Authorization: Bearer",
                reason="unauthorized",
                headers=headers,
            )
        connection = connection_of(request)
        connection.authenticate(self._app.owner_of(worker))
        return _Caller(session, worker, connection)

    @contextmanager
    def _watching_transfer(self, caller: _Caller, timer: _TransferTimer) -> Iterator[None]:
        """Tell the application once a second that the worker is alive, and then the time taken.

        The minimum rate ends a transfer that stands still.
        """

        async def report() -> None:
            while True:
                await asyncio.sleep(_HEARD_SECONDS)
                self._app.heard(caller.session)

        reporter = asyncio.create_task(report())
        try:
            yield
        finally:
            reporter.cancel()
            self._app.transferred(caller.session, timer.read())

    @contextmanager
    def _counting_response(self, method: str) -> Iterator[_CountedStatus]:
        """Count the response to a request, and its duration.

        Interruptions, and refusals with a reason, are counted by the server.
        """
        began = time.monotonic()
        counted = _CountedStatus()

        def count(code: str) -> None:
            self._app.answered(method, code, time.monotonic() - began)

        try:
            yield counted
        except HttpError as refusal:
            if not refusal.reason:
                count(_METRIC_CODES.get(refusal.status, "bad_request"))
            raise
        except (BodyInterruptedError, ConnectionError):
            raise  # the server counts interruptions
        except Exception:
            count("error")
            raise
        count(_METRIC_CODES.get(counted.status, "error"))


class _BodySink:
    """Passes the body of a request to an upload.

    A resumable upload computes its own digest; for others, this computes the checksum.
    """

    def __init__(self, incoming: IncomingUpload, timer: _TransferTimer, *, resumable: bool) -> None:
        self.incoming = incoming
        self._timer = timer
        self.resumable = resumable
        self._checksum = Sum64()

    @property
    def sum64(self) -> str:
        """The checksum of the body; empty for a resumable upload."""
        return "" if self.resumable else self._checksum.hexdigest()

    async def receive(self, body: RequestBody, on_read: Callable[[int], None]) -> None:
        """Read a body, and check and store it piece by piece. Tell ``on_read`` each read's bytes.

        Raises
        ------
        BodyInterruptedError
            The client has disconnected, or sends too slowly. A resumable upload has kept every byte
            that arrived.
        BodyRefusedError
            The upload is invalid, or cannot be stored.
        """
        buffer = memoryview(bytearray(min(PIECE_BYTES, body.length)))
        while body.remaining:
            # Collect a whole piece first, because a handoff to a thread is costly.
            piece = buffer[: body.remaining]
            filled = 0
            try:
                while filled < len(piece):
                    chunk = await body.read(len(piece) - filled)
                    piece[filled : filled + len(chunk)] = chunk
                    filled += len(chunk)
                    on_read(len(chunk))
            except BodyInterruptedError:
                if self.resumable:
                    await asyncio.to_thread(self._write, piece[:filled])
                raise
            if self.incoming.is_small:
                self._write(piece)
            else:
                await self._timer.on_disk(partial(self._write, piece))

    def _write(self, piece: memoryview) -> None:
        if not self.resumable:
            self._checksum.update(piece)
        self.incoming.write(piece)


def _upload_headers(request: web.Request) -> UploadHeaders:
    """Read the optional headers of an upload.

    A PATCH resumes one, and has its digest in the path.
    """
    if request.method == "PATCH":
        digest = request.match_info["digest"]
        offset = byte_count(request, OFFSET_HEADER)
    else:
        digest = header_text(request, DIGEST_HEADER)
        offset = 0
    return UploadHeaders(
        report=header_text(request, REPORT_HEADER),
        sum64=header_text(request, SUM64_HEADER),
        compression=header_text(request, COMPRESSION_HEADER),
        digest=digest,
        offset=offset,
    )


def _offset_response(offset: int) -> web.Response:
    return web.Response(
        status=204, headers={OFFSET_HEADER: str(offset), "Cache-Control": "no-store"}
    )


def _refuse(refusal: UploadRefusal) -> NoReturn:
    """Respond with the application's refusal, which the application has already counted."""
    headers = {}
    if refusal.retry_after_seconds is not None:
        headers["Retry-After"] = str(refusal.retry_after_seconds)
    if refusal.offset is not None:
        headers[OFFSET_HEADER] = str(refusal.offset)
    body = refusal.reply.model_dump_json(exclude_none=True).encode()
    raise HttpError(refusal.status, refusal.reply.reason, body=body, headers=headers)
