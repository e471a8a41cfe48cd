"""What the HTTP status of a response means: a decision on an upload, a retry, or an error."""

from __future__ import annotations

import http.client
import re
from http import HTTPStatus

from pydantic import ValidationError

from fedcore.client.transport.errors import HttpStatusError, TransientError
from fedcore.protocol.messages import OFFSET_HEADER, UploadReply

_TRANSIENT_STATUSES = {
    HTTPStatus.REQUEST_TIMEOUT,
    HTTPStatus.TOO_EARLY,
    HTTPStatus.TOO_MANY_REQUESTS,
    HTTPStatus.INTERNAL_SERVER_ERROR,
    HTTPStatus.BAD_GATEWAY,
    HTTPStatus.SERVICE_UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT,
}
_UPLOAD_STATUSES = {
    HTTPStatus.CREATED,
    HTTPStatus.CONFLICT,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    HTTPStatus.UNPROCESSABLE_ENTITY,
}
"""HTTP statuses with which the coordinator reports its decision on an upload."""
_QUOTED_BYTES = 200
"""How much of a response an error message quotes."""
_MAX_RETRY_AFTER_SECONDS = 60.0


def _parse_reply(body: bytes) -> UploadReply | None:
    """Return the coordinator's reply outside of XML-RPC; None if the body is something else."""
    try:
        reply = UploadReply.from_body(body)
    except ValidationError:
        return None
    return reply if reply.upload or reply.result else None


def offset_of(response: http.client.HTTPResponse) -> int | None:
    """Return the offset of an upload that a response names; None if it names no valid one."""
    text = response.headers.get(OFFSET_HEADER, "")
    return int(text) if re.fullmatch("[0-9]{1,18}", text) else None


def upload_reply(response: http.client.HTTPResponse, body: bytes) -> UploadReply:
    """Return the coordinator's decision on an upload, or raise the error for a response without
    one.
    """
    if (offset := offset_of(response)) is not None:
        raise TransientError(
            f"the coordinator expects the upload to continue at byte {offset}", answered=True
        )
    reply = _parse_reply(body)
    if response.status not in _UPLOAD_STATUSES or reply is None:
        raise status_error(response, body)
    return reply


def status_error(
    response: http.client.HTTPResponse, body: bytes
) -> TransientError | HttpStatusError:
    """Return the exception for an error status.

    A proxy that cannot reach the coordinator responds in its own format.
    """
    # A body that is neither an upload reply nor XML-RPC is foreign: it comes from a proxy.
    foreign = _parse_reply(body) is None and b"<methodResponse>" not in body
    if foreign:
        server = response.headers.get("Server", "a proxy")
        text = f"{response.reason}, from {server} instead of the coordinator"
    else:
        text = " ".join(body[:_QUOTED_BYTES].decode("utf-8", "replace").split())
    if response.status in _TRANSIENT_STATUSES:
        after = response.headers.get("Retry-After", "")
        retry_after_seconds = (
            min(float(after), _MAX_RETRY_AFTER_SECONDS) if after.isdecimal() else 0.0
        )
        return TransientError(
            f"HTTP {response.status}: {text}",
            answered=not foreign,
            retry_after_seconds=retry_after_seconds,
        )
    return HttpStatusError(response.status, text, foreign=foreign)
