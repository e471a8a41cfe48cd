"""The error of a request to the API server."""

from __future__ import annotations

from fedcore.jobs.errors import UNREACHABLE, JobError


class ApiError(JobError):
    """The API server returned the HTTP status ``code``, or could not be reached (0)."""

    def __init__(self, message: str, *, code: int) -> None:
        super().__init__(message, UNREACHABLE)
        self.code = code
