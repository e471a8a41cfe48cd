"""Keeps a run in object storage (``spec.coordinator.checkpoint.url``).

Workers learn of a new global model, a masked sum or the end of the job only after it has been
committed to the bucket, together with all events and privacy charges so far. If a commit fails, the
coordinator exits without ending the job, as if it had crashed just before.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore.coordinator.storage.checkpoints import CheckpointStore
from fedcore.coordinator.storage.held_sums import HeldSums
from fedcore.coordinator.storage.run_storage import RunStorage
from fedcore.protocol.run_files import FAILURE_LOGS, MODEL, RESULTS, SUM, VERSIONS
from fedcore.runs.event_reader import count_continuations
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.errors import BucketError, BucketUnavailableError
from fedcore.runs.object_storage.manifest import STORED
from fedcore.runs.object_storage.working_copy import WorkingCopy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from fedcore.aggregation.tensors.model_file import CheckedLayout, Write
    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.coordinator.job_file import JobInput
    from fedcore.coordinator.storage.checkpoints import AmendState, StoredVersion, WriteBody
    from fedcore.runs.continuation import RunMismatchError

EVENTS_SECONDS = 30.0
"""Interval at which events are committed between checkpoints. These commits are also how an idle
coordinator learns that another one has taken over.
"""


class BucketStorage(RunStorage):
    """A run in a bucket, with the run directory as its working copy. Needs a running event loop."""

    def __init__(self, url: str, options: CoordinatorOptions, job_input: JobInput) -> None:
        """Prepare the working copy. Only a job with a supervisor has a ``job_input.uid``."""
        # The termination message tells the supervisor that the job has ended, so it is held back
        # until the results are in the bucket.
        self._held_termination_file = options.run_dir / ".termination.json"
        termination_file = None if options.termination_file is None else self._held_termination_file
        super().__init__(options.run_dir, termination_file)
        self._supervisor_file = options.termination_file
        self._input = job_input
        self._code = job_input.code if job_input.uid else None
        """The code that the prefix is reserved for. A local run may continue with any code."""
        self._attempt = (job_input.uid, options.attempt) if job_input.uid else None
        self._working_copy = WorkingCopy(Bucket(url, options.bucket_retry_seconds), options.run_dir)
        self._loop = asyncio.get_running_loop()
        self._error: BucketError | None = None
        self._failed = asyncio.Event()
        self._started = False
        """Whether this process has committed its start, and may so have changed the run."""
        self._ending: asyncio.Task[None] | None = None

    def open(self) -> None:
        """Take over the run, and restore the run directory."""
        self._held_termination_file.unlink(missing_ok=True)
        with self._commit_guard():
            self._working_copy.take_over(self._input.job, self._attempt, self._code)
        manifest = self._working_copy.manifest
        uid = self._input.uid
        # The UID identifies the supervisor's job. The same job keeps the stored count of requests
        # to continue the run, and a new job on an existing run adds one.
        if uid == manifest.uid:
            self.earlier_continuations = manifest.earlier_continuations
        elif uid and manifest.run_id:  # creating the job again is a request to continue its run
            self.earlier_continuations = count_continuations(self._run_dir) + 1
            # Its pods count their attempts from 1 again, and are not to blame for earlier failures.
            shutil.rmtree(self._run_dir / FAILURE_LOGS, ignore_errors=True)
        log_event(
            "bucket_opened",
            url=self._working_copy.bucket.url,
            epoch=manifest.epoch,
            restored=bool(manifest.run_id),
        )

    def describe(self, error: RunMismatchError) -> str:
        """Return the message with the bucket's URL."""
        return error.describe(self._working_copy.bucket.url, "prefix")

    def checkpoints(self, keep: int, *, with_sha256: bool = False) -> CheckpointStore:
        """Return a store that commits each global model."""
        folder = self._run_dir / VERSIONS
        return _CommittedCheckpoints(
            folder, keep, self._working_copy, self._commit_guard, with_sha256=with_sha256
        )

    def held_sums(self) -> HeldSums:
        """Return a store that commits each sum."""
        return _CommittedSums(self._run_dir / SUM, self._working_copy, self._commit_guard)

    def commit_start(self) -> None:
        """Commit the whole run directory."""
        self._commit_all()
        self._started = True

    async def commit_failure_logs(self) -> None:
        """Commit them. If the bucket is unavailable, the end of the run commits them."""
        await asyncio.to_thread(self._commit_events, FAILURE_LOGS)

    def commit_end(self) -> asyncio.Future[None]:
        """Commit the whole run directory, and then publish the results."""
        # A process that has not started the run only repeats an earlier end. If the results are
        # still unpublished, it has to publish the restored files, so none of them may be damaged.
        publishes_restored_run = not self._started and not self._working_copy.manifest.published
        if publishes_restored_run and self._working_copy.damaged:
            raise BucketError(
                f"{self._working_copy.damaged[0]} is missing or damaged, so the results cannot be "
                "written; restore it from a backup"
            )
        committed: asyncio.Future[None] = self._loop.create_future()

        async def end() -> None:
            try:
                # A process that only repeats an end that is already published skips the commit.
                if self._started or not self._working_copy.manifest.published:
                    await asyncio.to_thread(self._commit_all)
                committed.set_result(None)
                await asyncio.to_thread(self._publish)
            except BucketError:
                # `watch` reports the failure. If the commit has failed, `committed` never resolves,
                # so no worker learns of the end.
                pass

        self._ending = self._loop.create_task(end())
        return committed

    async def watch(self) -> None:
        """Commit the events from time to time, until a commit has failed."""
        while not self._failed.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._failed.wait(), EVENTS_SECONDS)
            if self._ending is None:
                await asyncio.to_thread(self._commit_events)

    async def wait_for_results(self) -> None:
        """Wait until the results are published."""
        if self._ending is not None:
            await asyncio.shield(self._ending)

    def interrupt(self) -> None:
        """Stop retrying."""
        self._working_copy.bucket.stop_retrying()

    def close(self) -> None:
        """Commit the last events of an interrupted run, and raise a failed commit's error."""
        if self._started and self._ending is None:
            self._commit_events()
        self._working_copy.close()
        if self._error is not None:
            raise self._error

    def _commit_all(self) -> None:
        with self._commit_guard():
            self._working_copy.commit(
                STORED,
                uid=self._input.uid,
                code=self._code,
                earlier_continuations=self.earlier_continuations,
            )

    def _commit_events(self, *entries: str) -> None:
        """Commit the logs, and these other entries of the run directory.

        Nothing depends on this commit, so an outage is only logged: it may be over before the next
        checkpoint.
        """
        with suppress(BucketError), self._commit_guard():
            try:
                self._working_copy.commit(entries)
            except (BucketUnavailableError, OSError) as error:
                log_event("events_not_committed", at="warning", error=str(error))

    def _publish(self) -> None:
        """Publish the results, and only then hand the termination message to the supervisor."""
        if not self._working_copy.manifest.published:
            with self._commit_guard():
                self._working_copy.publish()
        if self._supervisor_file is None:
            return
        try:
            message = json.loads(self._held_termination_file.read_bytes())
            message["artifact"] = f"{self._working_copy.bucket.url}/{MODEL}"
            self._supervisor_file.write_text(json.dumps(message), encoding="utf-8")
            self._held_termination_file.unlink()
        except (OSError, ValueError) as error:
            log_event("termination_message_failed", error=str(error))

    @contextmanager
    def _commit_guard(self) -> Iterator[None]:
        """Guard a commit: if it fails, wake `watch`, and refuse all later commits.

        This is safe to use from any thread.
        """
        if self._error is not None:
            raise self._error
        try:
            yield
        except BucketError as error:
            self._fail(error)
            raise
        except OSError as error:
            unavailable = BucketUnavailableError(
                f"{self._run_dir} cannot mirror {self._working_copy.bucket.url}: {error}"
            )
            self._fail(unavailable)
            raise unavailable from error

    def _fail(self, error: BucketError) -> None:
        self._error = error
        self._loop.call_soon_threadsafe(self._failed.set)


class _CommittedCheckpoints(CheckpointStore):
    def __init__(
        self,
        folder: Path,
        keep: int,
        copy: WorkingCopy,
        commit_guard: Callable[[], AbstractContextManager[None]],
        *,
        with_sha256: bool,
    ) -> None:
        super().__init__(folder, keep, with_sha256=with_sha256)
        self._working_copy = copy
        self._commit_guard = commit_guard

    def commit(
        self,
        version: int,
        write_body: WriteBody,
        state: Mapping[str, Any],
        sync_also: Sequence[Callable[[], None]] = (),
        amend_state: AmendState = dict,
    ) -> StoredVersion:
        """Write a version, upload its weights meanwhile, and commit it."""
        upload = self._working_copy.begin_upload()

        def write_and_upload(write: Write, write_state: Write) -> CheckedLayout:
            def write_both(piece: memoryview) -> None:
                write(piece)
                with self._commit_guard():
                    upload.write(piece)

            return write_body(write_both, write_state)

        stored = super().commit(version, write_and_upload, state, sync_also, amend_state)
        with self._commit_guard():
            self._working_copy.commit(
                entries=(VERSIONS, RESULTS), uploads={f"{VERSIONS}/{stored.path.name}": upload}
            )
        return stored


class _CommittedSums(HeldSums):
    def __init__(
        self,
        folder: Path,
        copy: WorkingCopy,
        commit_guard: Callable[[], AbstractContextManager[None]],
    ) -> None:
        super().__init__(folder)
        self._working_copy = copy
        self._commit_guard = commit_guard

    def write(self, pieces: Iterable[memoryview], state: Mapping[str, Any]) -> None:
        """Replace the stored sum, and commit it."""
        super().write(pieces, state)
        with self._commit_guard():
            self._working_copy.commit((SUM,))
