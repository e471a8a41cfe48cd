"""Check the checksum headers of an upload, and compare them with its body."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import DIGEST_HEADER, SUM64_HEADER, FaultCode

if TYPE_CHECKING:
    from fedcore.coordinator.server.application import UploadHeaders
    from fedcore.coordinator.storage.spool import IncomingUpload

_SUM64 = re.compile("[0-9A-Fa-f]{16}")
_DIGEST = re.compile("[0-9a-f]{32}")


def check_checksum_headers(headers: UploadHeaders) -> None:
    """Raise `RpcFaultError` if a checksum header is malformed."""
    if headers.sum64 and not _SUM64.fullmatch(headers.sum64):
        raise RpcFaultError(FaultCode.BAD_REQUEST, f"{SUM64_HEADER}: expected 16 hex digits")
    if headers.digest and not _DIGEST.fullmatch(headers.digest):
        raise RpcFaultError(
            FaultCode.BAD_REQUEST, f"{DIGEST_HEADER}: expected 32 lowercase hex digits"
        )


def checksum_mismatch(incoming: IncomingUpload, sum64: str) -> str:
    """Return a message if a body does not have the checksum that its worker announced, else ""."""
    if incoming.identity is None:
        announced = incoming.sum64
        actual = sum64
    else:  # a resumable upload has a digest instead
        announced = incoming.identity.digest
        actual = incoming.digest
    if announced and actual and actual != announced:
        return f"the body has the checksum {actual}, not {announced}; send it again"
    return ""
