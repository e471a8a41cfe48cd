"""Read the protocol's request headers."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from fedcore.http_server.errors import HttpError

if TYPE_CHECKING:
    from aiohttp import web


def header_text(request: web.Request, name: str) -> str:
    """Return a header with one character for each byte (Latin-1), or an empty string.

    aiohttp represents bytes that are not UTF-8 as lone surrogates, which could be neither encoded
    nor logged.
    """
    return request.headers.get(name, "").encode(errors="surrogateescape").decode("latin-1")


def bearer_credential(request: web.Request) -> str:
    """Return the credential of the Authorization header, or an empty string."""
    scheme, _, credential = header_text(request, "Authorization").partition(" ")
    return credential.strip() if scheme.lower() == "bearer" else ""


def byte_count(request: web.Request, name: str) -> int:
    """Return the value of a required header that counts bytes.

    Raises
    ------
    HttpError
        It is missing or invalid.
    """
    text = header_text(request, name).strip()
    if not re.fullmatch("[0-9]{1,18}", text):
        raise HttpError(400, f"the header {name} must be a number of bytes")
    return int(text)
