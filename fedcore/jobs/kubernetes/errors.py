"""Errors of the ``kubectl fedjob`` commands, with their exit codes: `ApiError` is
a `CommandError`.
"""

from __future__ import annotations

USAGE = 2
"""Job, pod or kubeconfig not found, or wrong usage."""
UNREACHABLE = 4
"""The cluster is unreachable, denies access, or has no FedCore."""
TIMED_OUT = 124
"""The same as in timeout(1)."""
INTERRUPTED = 130


class CommandError(Exception):
    """The command cannot continue."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class ApiError(CommandError):
    """The API server returned the HTTP status ``code``, or could not be reached (0)."""

    def __init__(
        self, message: str, *, code: int, kind: str = "", exit_code: int = UNREACHABLE
    ) -> None:
        super().__init__(message, exit_code)
        self.code = code
        self.kind = kind
        """Resource that was not found, for example "federatedjobs". Empty if the API server does
        not know the resource at all."""
