"""Why a site cannot take part in a job that it has approved, and how much of that the organizer is
told.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.sync import NO_SPACE
from fedcore.client.exit_status import EXIT_DISK_FULL, ExitReason, PublicCause

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore.supervision.supervisor import Exited


class PauseReason(NamedTuple):
    """Why a site cannot take part for the moment."""

    public: str
    """The explanation for the organizer: one of a few fixed sentences."""
    detail: str
    """The details, which stay at the site."""

    @classmethod
    def of_write(cls, error: OSError, path: Path | GuardedPath, cause: PublicCause) -> PauseReason:
        """Return the reason for a file that cannot be written.

        ``cause`` applies unless the disk is full.
        """
        public = PublicCause.DISK_FULL if error.errno in NO_SPACE else cause
        return cls(public, f"cannot write to {error.filename or path}: {error.strerror}")

    @classmethod
    def of_exit(cls, exited: Exited, log: GuardedPath) -> PauseReason:
        """Return the reason for a worker that has failed."""
        if exited.exit_code == EXIT_DISK_FULL:
            public: str = PublicCause.DISK_FULL
        elif exited.cause in PublicCause.__members__:
            public = PublicCause[exited.cause]
        elif exited.exit_code > 128:  # ended by a signal
            public = "its worker was killed, for example for lack of memory"
        else:
            public = _REASONS_OF_EXITS.get(exited.reason, PublicCause.FAILED)
        message = exited.specifics or exited.message or f"exit code {exited.exit_code}"
        return cls(public, f"{message}; see {log}")

    def __str__(self) -> str:
        return f"{self.public.removesuffix('; see its own log')}: {self.detail}"


_REASONS_OF_EXITS: dict[str, str] = {
    ExitReason.INVALID: PublicCause.INVALID,
    ExitReason.NAME_IN_USE: "another process has its worker's slot",
    ExitReason.UNAUTHORIZED: "the coordinator does not accept its key",
    ExitReason.UNREACHABLE: "its worker cannot reach the coordinator",
}
