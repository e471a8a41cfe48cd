"""Resumable uploads.

A body is sent in one request, or in parts: after an interruption, if a proxy limits the size of
requests, or if its last byte has to be held back.

Offsets work as in tus 1.0 (https://tus.io/protocols/resumable-upload); docs/reference/protocol.md
has the details.
"""

from __future__ import annotations

from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.checksums import checksum_buffer
from fedcore._util.process.log import log_event
from fedcore.client.transport.errors import HttpStatusError, TransientError, UploadBlockedError
from fedcore.protocol.checksum import sum64
from fedcore.protocol.messages import DIGEST_HEADER, SUM64_HEADER

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from fedcore.client.transport.http import HttpClient
    from fedcore.protocol.messages import UploadReply

MIN_BODY_LIMIT = 16 * 2**10
"""The smallest part worth trying. A proxy that refuses bodies of this size would refuse ordinary
calls too."""
_MAX_BODY_LIMIT = 8 * 2**20
"""The largest part to try after a proxy has refused a body. Larger parts would gain little, and
each refused attempt wastes the bytes in the socket buffers.
"""
_MIN_PART_BYTES = 256 * 2**10
_PARTS_PER_STRETCH = 16
"""An interruption loses the bytes in the socket buffers, or the whole request if a proxy buffers
it. After an interruption, parts are therefore a sixteenth of what the link carries between two
interruptions, which limits the loss to about 6 %.
"""
_UNSUPPORTED = {HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED}


@dataclass(slots=True)
class BodyLimit:
    """The largest body that the proxies accept, as learned from their refusals.

    All uploads of a worker share it.
    """

    max_bytes: int | None = None

    def try_lower_below(self, refused_bytes: int) -> bool:
        """Try the next power of two below a size that was refused.

        Return False if parts would be too small.
        """
        if refused_bytes <= MIN_BODY_LIMIT:
            return False
        exponent = (refused_bytes - 1).bit_length() - 1
        self.max_bytes = min(2**exponent, _MAX_BODY_LIMIT)
        return True


class UploadHold(NamedTuple):
    """Keeps an upload from becoming complete. An error of either function cancels the upload."""

    is_released: Callable[[], bool]
    wait: Callable[[], None]
    """Returns once it is released."""


class OutgoingUpload:
    """An upload in progress.

    Call `advance` until it returns the reply, also after a `TransientError`.

    Parameters
    ----------
    client : HttpClient
        Sends the requests.
    round_number, base_id, body, session, headers
        As for `HttpClient.upload`. The checksum is added here.
    limit : BodyLimit or None
        None if the coordinator cannot resume uploads. Each attempt then sends the whole body.
    hold : UploadHold
        The last byte waits for it. It does so between requests, since a stalled body is cut off.
    """

    def __init__(
        self,
        client: HttpClient,
        round_number: int,
        base_id: str,
        body: memoryview,
        session: str,
        headers: Mapping[str, str],
        limit: BodyLimit | None,
        hold: UploadHold,
    ) -> None:
        """Prepare an upload from offset 0. Without a ``limit``, it cannot be resumed."""
        self._client = client
        self._round = round_number
        self._base_id = base_id
        self._body = body
        self._session = session
        self._headers = headers
        self._limit = limit
        self._hold = hold
        self._digest = "" if limit is None else checksum_buffer(body)
        self._offset: int | None = 0
        """Number of bytes that the coordinator has received; None if that is unknown, and it has to
        be asked."""
        self._furthest_offset = 0
        """The highest offset that the coordinator has confirmed so far."""
        self._total_sent_bytes = 0
        """Bytes that were written to sockets."""
        self._bytes_since_break = 0
        """Bytes that were sent since the last interruption."""
        self._bytes_between_breaks: int | None = None
        """Bytes that were sent between the last two interruptions; None before the first
        interruption."""

    @property
    def interrupted(self) -> bool:
        """Whether the last request has failed."""
        return self._offset is None

    def advance(self) -> UploadReply | None:
        """Send the next bytes.

        Return the coordinator's reply, or None if the upload has progressed but is incomplete.

        Raises
        ------
        TransientError, HttpStatusError
            A request has failed.
        UploadBlockedError
            A proxy accepts neither the whole body nor its parts.
        """
        offset = self._offset
        self._offset = None  # it stays unknown if the request fails
        # There is no limit object if the coordinator does not support resumable uploads.
        if self._limit is None:
            return self._send_plain()
        try:
            if offset is None:
                return self._resume(self._limit)
            return self._send_from(offset, self._limit)
        except HttpStatusError as error:
            # Only a refusal by a proxy ("foreign") can be worked around.
            if not error.foreign:
                raise
            # The proxy may allow PUT, but not HEAD or PATCH. Then only the whole body can pass.
            may_refuse_method = error.status in {HTTPStatus.FORBIDDEN, *_UNSUPPORTED}
            whole_body_may_pass = self._limit.max_bytes is None  # no size has been refused yet
            if may_refuse_method and whole_body_may_pass:
                return self._send_plain()
            if error.status in _UNSUPPORTED:
                raise self._blocked(error, "allow the methods HEAD and PATCH") from error
            raise

    def _resume(self, limit: BodyLimit) -> UploadReply | None:
        """Ask the coordinator how many bytes it has, and go on from there."""
        received = self._client.upload_offset(self._round, self._session, self._digest)
        offset = min(received, self._body.nbytes)
        if offset <= self._furthest_offset:
            return self._send_from(offset, limit)
        # The failed request has made progress. Returning now resets the caller's backoff.
        log_event("upload_resumed", round=self._round, offset=offset, bytes=self._body.nbytes)
        self._offset = offset
        self._furthest_offset = offset
        return None

    def _send_from(self, offset: int, limit: BodyLimit) -> UploadReply | None:
        """Send one part, and learn from its fate how large the next one may be."""
        is_last_byte = offset >= self._body.nbytes - 1
        if is_last_byte:
            self._hold.wait()
        size = self._choose_part_size(offset, limit)
        try:
            if size == self._body.nbytes:
                return self._send_whole({DIGEST_HEADER: self._digest})
            reply = self._send_part(range(offset, offset + size))
        except TransientError as error:
            self._total_sent_bytes += error.sent_bytes
            # The link has broken in the middle of the request. Remember how many bytes passed since
            # the previous break, to choose the size of the next parts.
            if error.sent_bytes and not error.answered:
                self._bytes_between_breaks = self._bytes_since_break + error.sent_bytes
                self._bytes_since_break = 0
            raise
        except HttpStatusError as error:
            self._total_sent_bytes += error.sent_bytes
            if not _is_too_large(error):
                raise
            # A proxy has refused this size. Lower the limit, and give up if it cannot go lower.
            if not limit.try_lower_below(size):
                raise self._blocked(error) from error
            log_event("upload_in_parts", refused_bytes=size, part_bytes=limit.max_bytes)
            return None  # the proxy may have forwarded some bytes, so the offset is unknown

        self._offset = offset + size
        self._furthest_offset = max(self._furthest_offset, self._offset)
        self._bytes_since_break += size
        self._total_sent_bytes += size
        is_complete = reply is not None and self._offset == self._body.nbytes
        repeated = self._total_sent_bytes - self._offset
        if is_complete and repeated > 0:
            log_event(
                "upload_completed", round=self._round, bytes=self._offset, repeated_bytes=repeated
            )
        return reply

    def _choose_part_size(self, offset: int, limit: BodyLimit) -> int:
        size = self._body.nbytes - offset
        if not self._hold.is_released():
            size -= 1
        if limit.max_bytes is not None:
            size = min(size, limit.max_bytes)
        # The link has broken before, see `_PARTS_PER_STRETCH`.
        if self._bytes_between_breaks is not None:
            stretch = max(self._bytes_between_breaks, self._bytes_since_break)
            size = min(size, max(stretch // _PARTS_PER_STRETCH, _MIN_PART_BYTES))
        return size

    def _send_whole(self, checksum_header: Mapping[str, str]) -> UploadReply:
        headers = {**self._headers, **checksum_header}
        return self._client.upload(self._round, self._base_id, self._body, self._session, headers)

    def _send_part(self, part: range) -> UploadReply | None:
        return self._client.upload_part(
            self._round, self._base_id, self._body, self._session, self._headers, self._digest, part
        )

    def _send_plain(self) -> UploadReply:
        """Send the whole body in a request that cannot be resumed."""
        checksum = sum64(self._body)
        self._hold.wait()
        try:
            reply = self._send_whole({SUM64_HEADER: checksum})
        except HttpStatusError as error:
            if not _is_too_large(error):
                raise
            if self._limit is None:
                alternative = "update the coordinator, which cannot take uploads in parts"
                raise self._blocked(error, alternative) from error
            # Lower the limit if that is possible, so that the next attempt sends parts.
            if self._limit.try_lower_below(self._body.nbytes):
                raise TransientError(str(error)) from error
            raise self._blocked(error) from error
        # A reply with an upload id means that the body waits for its report, so a damaged body can
        # still be replaced.
        if reply.upload and reply.sum64 not in {None, checksum}:
            raise TransientError(
                "the upload was corrupted in transit: the coordinator computed a different "
                "checksum",
                answered=True,
            )
        return reply

    def _blocked(self, error: HttpStatusError, alternative: str = "") -> UploadBlockedError:
        remedy = "raise its limit (nginx: client_max_body_size, by default 1 MB)"
        if alternative:
            remedy += f", or {alternative}"
        return UploadBlockedError(
            f"a proxy refuses uploads of {self._body.nbytes / 1e6:.1f} MB ({error}); {remedy}"
        )


def _is_too_large(error: HttpStatusError) -> bool:
    return error.foreign and error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE
