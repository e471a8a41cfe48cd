"""Where a coordinator keeps its run.

By default that is the run directory alone; see `fedcore.coordinator.storage.bucket_storage`.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from fedcore.coordinator.storage.checkpoints import CheckpointStore
from fedcore.coordinator.storage.held_sums import HeldSums
from fedcore.protocol.run_files import SUM, VERSIONS

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.runs.continuation import RunMismatchError


class RunStorage:
    """A run that is durable as soon as its directory is synced. Subclasses also keep it elsewhere.

    Attributes
    ----------
    termination_file : Path or None
        Where to write the termination message of a run that has ended.
    earlier_continuations : int
        How many times earlier supervisors continued the run. The current supervisor's count is
        added to this.
    """

    def __init__(self, run_dir: Path, termination_file: Path | None) -> None:
        self._run_dir = run_dir
        self.termination_file = termination_file
        self.earlier_continuations = 0

    def open(self) -> None:
        """Bring the run directory up to date, before anything reads it."""

    def describe(self, error: RunMismatchError) -> str:
        """Return an error's message, with the location under which the user knows the run."""
        return str(error)

    def checkpoints(self, keep: int, *, with_sha256: bool = False) -> CheckpointStore:
        """Return the store for global models, of which the last ``keep`` are kept."""
        return CheckpointStore(self._run_dir / VERSIONS, keep, with_sha256=with_sha256)

    def held_sums(self) -> HeldSums:
        """Return the store for masked sums."""
        return HeldSums(self._run_dir / SUM)

    def commit_start(self) -> None:
        """Make the changes from startup durable, before any worker is served."""

    async def commit_failure_logs(self) -> None:
        """Make the logs of failed workers durable, if that is possible at the moment."""

    def commit_end(self) -> asyncio.Future[None] | None:
        """Start making the end of the run durable.

        Return a future that resolves once the end is durable. If the commit fails, it stays pending
        and `watch` returns. Return None if there is nothing to wait for.
        """
        return None

    async def watch(self) -> None:
        """Run in the background, and return only if the run can no longer be stored."""
        await asyncio.Event().wait()

    async def wait_for_results(self) -> None:
        """Wait until the results and the termination message of an ended run are stored."""

    def interrupt(self) -> None:
        """Stop waiting for a store that does not answer, because the process is about to exit."""

    def close(self) -> None:
        """Store the last events.

        Call this after the last write to the run directory. If `watch` has returned, raise the
        cause.
        """
