"""The interface between the routes and the application behind them.

Only the application knows rounds and workers.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.coordinator.storage.spool import IncomingUpload
    from fedcore.protocol.messages import NextReply, NextRequest, UploadReply


Waiting: TypeAlias = Callable[[], AbstractContextManager[None]]
"""A context that the application enters while it waits for a result. Inside it, the call is
cancelled if the client disconnects."""


class TransferTime(NamedTuple):
    """How long a request that moves weights has taken, including its wait for a slot."""

    is_upload: bool
    seconds: float
    disk_seconds: float
    """The part of that in which it has waited for the server's disk."""


@dataclass(frozen=True, slots=True)
class UploadRefusal:
    """Response to a refused upload or download."""

    status: int
    reply: UploadReply
    retry_after_seconds: int | None = None
    offset: int | None = None
    """Set if the request resumed at the wrong offset: the byte from which it should have
    continued."""


@dataclass(frozen=True, slots=True)
class UploadHeaders:
    """Optional headers of an upload."""

    report: str = ""
    """The worker's report, as JSON."""
    sum64: str = ""
    compression: str = ""
    digest: str = ""
    """Set if the upload is resumable."""
    offset: int = 0
    """Position of the request's first byte in the whole body."""


@dataclass(frozen=True, slots=True)
class ModelFile:
    """A complete file that does not change."""

    path: Path
    etag: str


class Application(Protocol):
    """The application. Its methods run in the event loop's thread and must not block it."""

    async def rpc(self, method: str, params: list[Any], waiting: Waiting) -> Any:
        """Handle an XML-RPC call.

        The first parameter is the session, even if the client sent it as a header.

        The token of ``fedcore.register`` has been checked, and is in the struct even if the client
        sent it as a header; sessions have not been checked.

        Raises
        ------
        RpcFaultError
            The fault to return.
        """

    async def admit_upload(
        self, session: str, round_number: int, base: str, length: int, headers: UploadHeaders
    ) -> IncomingUpload | UploadRefusal:
        """Decide whether to receive an update, before its body is read.

        The session exists, and ``length`` is that of the whole body.

        `IncomingUpload.write` is then called for each chunk, in a thread unless the upload is
        small, and after that `accept_upload`, `pause_upload` or `discard_upload`.
        """

    def pause_upload(self, incoming: IncomingUpload) -> None:
        """Keep a resumable upload whose request has ended before its last byte."""

    def upload_offset(self, session: str, round_number: int, digest: str) -> int:
        """Return the offset at which a paused upload resumes: the bytes received so far."""

    async def accept_upload(self, incoming: IncomingUpload, sum64: str) -> tuple[int, UploadReply]:
        """Return the status and response for a complete body with this checksum."""

    async def next_task(self, session: str, request: NextRequest, waiting: Waiting) -> NextReply:
        """Wait briefly for the next order of a worker whose update was accepted.

        Count any attached weights as sent.
        """

    def discard_upload(self, incoming: IncomingUpload) -> UploadRefusal | None:
        """Discard an upload. Return the response if its ``write`` has raised `BodyRefusedError`."""

    async def weights(
        self, session: str, version: int, *, step: bool = False
    ) -> ModelFile | UploadRefusal:
        """Return the file of a global model, or of its delta from the previous one.

        The session exists.
        """

    def authenticate(self, session: str) -> str:
        """Return a stable name for the worker with this session, or "" if the session is unknown.

        Transfers are limited per name.
        """

    def check_token(self, token: str) -> str:
        """Return the name of the worker with this token, or "" if it is invalid.

        Secrets are compared in constant time.
        """

    def owner_of(self, worker: str) -> str:
        """Return whom a worker's connections are charged to: its site's key, or else itself."""

    def replaced(self, worker: str) -> None:
        """Record that a worker's upload is aborted, because the worker has started a new one."""

    def heard(self, session: str) -> None:
        """Record that the worker is alive. A transfer calls this about once a second."""

    def sent(self, size_bytes: int) -> None:
        """Count bytes of weights that were sent."""

    def transferred(self, session: str, transfer: TransferTime) -> None:
        """Count the time that an upload or a download has taken."""

    def answered(self, method: str, code: str, seconds: float) -> None:
        """Count a handled request. `fedcore.protocol.methods` lists the labels and codes."""
