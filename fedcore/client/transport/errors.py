"""Exceptions of the transport.

Exception
├── CaFileError         ``--ca-file`` cannot be used
├── TransientError      a request failed; a retry may succeed
├── HttpStatusError     a request was refused; a retry would be refused too
└── UploadBlockedError  a proxy blocks an upload, both whole and in parts
"""

from __future__ import annotations


class WrongCoordinatorError(Exception):
    """The server's certificate does not have the expected fingerprint."""


class CaFileError(Exception):
    """The file cannot be used; the message names the option, the file and the problem."""


class TransientError(Exception):
    """A request failed, but a retry may succeed.

    Parameters
    ----------
    message : str
        What went wrong.
    answered : bool
        Whether the coordinator itself responded, rather than a proxy.
    retry_after_seconds : float
        How long the coordinator asks to wait before the next attempt.

    Attributes
    ----------
    sent_bytes : int
        For an upload: how much of the request's body was sent. Not all of it may have arrived.
    """

    def __init__(
        self, message: str, *, answered: bool = False, retry_after_seconds: float = 0.0
    ) -> None:
        super().__init__(message)
        self.sent_bytes = 0
        self.answered = answered
        self.retry_after_seconds = retry_after_seconds


class HttpStatusError(Exception):
    """The response has an HTTP error status that a retry would not fix.

    Parameters
    ----------
    status, message
        The status, and the response's message.
    foreign : bool
        Whether a proxy responded instead of the coordinator.

    Attributes
    ----------
    sent_bytes : int
        As for `TransientError`.
    """

    def __init__(self, status: int, message: str, *, foreign: bool = False) -> None:
        super().__init__(f"HTTP {status}: {message}")
        self.sent_bytes = 0
        self.status = status
        self.foreign = foreign


class UploadBlockedError(Exception):
    """A proxy blocks an upload, both whole and in parts. The message says what to change."""
