"""Exceptions of the HTTP server.

Exception
├── HttpError             ends a request with an error response
└── BodyInterruptedError  the body of a request did not arrive completely
    ├── IncompleteBodyError   the client has disconnected
    └── StalledError          the client sends too slowly
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from aiohttp import web

if TYPE_CHECKING:
    from collections.abc import Mapping


class HttpError(Exception):
    """Ends a request with an error response.

    Parameters
    ----------
    status, message
        Status code, and the text for the client.
    reason : str
        Label under which the refusal is logged and counted; empty for neither.
    body, content_type
        The response body; by default `json_refusal`.
    headers : mapping
        Additional headers.
    """

    def __init__(
        self,
        status: int,
        message: str,
        *,
        reason: str = "",
        body: bytes | None = None,
        content_type: str = "application/json",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.reason = reason
        self.body = json_refusal(reason or "bad_request", message) if body is None else body
        self.content_type = content_type
        self.headers = dict(headers or {})

    def to_response(self) -> web.Response:
        """Return the response for the client."""
        return web.Response(
            status=self.status, body=self.body, content_type=self.content_type, headers=self.headers
        )


class BodyInterruptedError(Exception):
    """The body of a request did not arrive completely."""


class IncompleteBodyError(BodyInterruptedError):
    """The client closed the connection before the end of the body."""


class StalledError(BodyInterruptedError):
    """The client sends the body more slowly than `MinimumRate` allows."""


def json_refusal(reason: str, message: str) -> bytes:
    """Return the JSON body of a refusal.

    It has the fields of the protocol's ``UploadReply``, so that a worker can show it.
    """
    return json.dumps({"result": "refused", "reason": f"{reason}: {message}"}).encode()
