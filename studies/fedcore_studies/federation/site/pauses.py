"""Why a site cannot take part in a job that it has approved, and how much of that the organizer is
told.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.sync import NO_SPACE
from fedcore.client.exit_status import EXIT_DISK_FULL, ExitReason, PublicCause
from fedcore.supervision.restart_backoff import RestartPolicy

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore.supervision.supervisor import Exited

_RETRIES = RestartPolicy(max_restarts=sys.maxsize, backoff_seconds=1, max_backoff_seconds=60)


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


class StorageFaults:
    """The work that the site's own storage has made fail, by name, and when to try it again.

    ``clock`` returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.reasons: dict[str, PauseReason] = {}
        self._clock = clock
        self._failures: Counter[str] = Counter()
        self._retry_at: dict[str, float] = {}

    def add(self, name: str, reason: PauseReason) -> None:
        """Note a failure. Each further one in a row doubles the wait, up to a minute."""
        self.reasons[name] = reason
        self._failures[name] += 1
        self._retry_at[name] = self._clock() + _RETRIES.backoff(self._failures[name])

    def clear(self, name: str) -> None:
        """Note a success."""
        self.reasons.pop(name, None)
        self._failures.pop(name, None)
        self._retry_at.pop(name, None)

    def keep_only(self, names: Collection[str]) -> None:
        """Forget the failures of all other work, which is no longer wanted."""
        for name in self.reasons.keys() - names:
            self.clear(name)

    def is_due(self, name: str) -> bool:
        """Return whether the work may be tried now."""
        return name not in self._retry_at or self._clock() >= self._retry_at[name]


def find_storage_error(errors: Collection[BaseException], folder: Path) -> OSError | None:
    """Return the error in a chain that comes from the site's own storage in ``folder``, if any."""
    for error in errors:
        # Libraries raise OSError without a number for a malformed table.
        if not isinstance(error, OSError) or error.errno is None:
            continue
        # An error without a name is from a file that was already open, so the disk is to blame.
        if error.filename is None or Path(str(error.filename)).is_relative_to(folder):
            return error
    return None


_REASONS_OF_EXITS: dict[str, str] = {
    ExitReason.INVALID: PublicCause.INVALID,
    ExitReason.NAME_IN_USE: "another process has its worker's slot",
    ExitReason.UNAUTHORIZED: "the coordinator does not accept its key",
    ExitReason.UNREACHABLE: "its worker cannot reach the coordinator",
}
