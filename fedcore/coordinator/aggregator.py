"""Adds up the updates of a round and writes the new global model.

The work is done in threads, so that the event loop stays free. Accepted updates wait in a queue.
Whenever there are a few, one thread adds them to the reducer of the round's `ReplyPlan`, in one
pass over the model. When the round is finished, the updates still queued are added in the same pass
that writes the new global model, or in the one that stores their sum if they are masked.

Nothing here holds a model: updates and global models are files, and sums are too if they are large.
"""

from __future__ import annotations

import asyncio
import os
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

from fedcore._util.files.array_store import ArrayStore
from fedcore._util.files.scratch import view_file
from fedcore._util.process.memory import keep_freed_memory
from fedcore.aggregation.clipping import clip_update
from fedcore.aggregation.codecs.quantization import StepRounder
from fedcore.aggregation.exact_mean import Workspace
from fedcore.aggregation.tensors.model_file import (
    CheckedLayout,
    StoredFile,
    UpdateFile,
)
from fedcore.aggregation.tensors.update import ModelBytes
from fedcore.coordinator.reply_plan import ReplyPlanner
from fedcore.coordinator.storage.checkpoints import wait_all

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping, Sequence
    from pathlib import Path

    from fedcore.aggregation.tensors.model_file import ReadAt, Write
    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.coordinator.reply_plan import ReplyPlan
    from fedcore.coordinator.schemes.scheme import Scheme
    from fedcore.coordinator.storage.checkpoints import CheckpointStore, StoredVersion
    from fedcore.coordinator.storage.spool import Upload
    from fedcore.privacy.secure_aggregation.secure_sum import SecureSum
    from fedcore.protocol.events import PrecisionLost


_MAX_LANES = 4
"""Maximum number of threads that aggregate in parallel. More gain nothing, because memory bandwidth
is the bottleneck."""
SUM_MEMORY_BYTES = 96 * 2**20
"""Memory for running sums. What exceeds it goes to a file beside the uploads."""
MAX_WAITING_UPDATES = 4
"""Updates wait until there are more, or the round closes. A pass over the model reads and writes
the sums, which costs as much as reading four updates."""
_WORTH_A_THREAD_BYTES = 2**20
"""Small updates wait until they reach this total size, because a thread handoff costs more."""


@dataclass(frozen=True, slots=True)
class CheckpointResult:
    """A checkpoint on disk, and how long writing it took."""

    stored: StoredVersion
    aggregation_s: float
    checkpoint_s: float
    fsync_s: float
    """The part of these times that was spent waiting for the disk."""
    precision_lost: PrecisionLost | None = None


@dataclass(frozen=True, slots=True)
class _AcceptedUpdate:
    """An accepted update: the upload that owns its storage, and the file that it has."""

    upload: Upload
    file: UpdateFile
    replies: Sequence[UpdateFile] = ()
    """Once it has been added: that file after clipping, or the replies that it bundles."""


class Aggregator:
    """Accumulates the updates of the open round, and turns them into the next global model.

    Parameters
    ----------
    scheme : Scheme
        That of the job. It provides the accumulator of each round.
    versions : CheckpointStore
        Where to write the global models.
    release : callable
        Called in the event loop's thread with each upload whose file is no longer needed.
    spool_folder : Path
        Where to keep the sums that do not fit in memory.
    """

    def __init__(
        self,
        scheme: Scheme,
        versions: CheckpointStore,
        release: Callable[[Upload], None],
        spool_folder: Path,
    ) -> None:
        """Create the aggregator's thread, and a pool of "lanes": threads that share a reduction."""
        self._scheme = scheme
        self._compresses_downloads = scheme.spec.compresses_downloads
        self._keeps_state = scheme.spec.aggregation.rule.keeps_state
        self._versions = versions
        self._release = release
        # Have the allocator reuse freed memory. A pass over the model takes many temporary arrays,
        # and is much slower on fresh pages.
        keep_freed_memory()

        self._thread = ThreadPoolExecutor(1, thread_name_prefix="aggregator")
        lanes = min(os.cpu_count() or 1, _MAX_LANES)
        self._lanes = ThreadPoolExecutor(lanes, thread_name_prefix="lane")
        self._spool_folder = spool_folder
        self._stores: weakref.WeakSet[ArrayStore] = weakref.WeakSet()
        workspace = Workspace(lanes, self._start_all, self._create_store)
        self._planner = ReplyPlanner(scheme, workspace)

        self._stored: StoredVersion | None = None
        """The global model from which the open round has started."""
        self._plan: ReplyPlan | None = None
        self._queue: list[_AcceptedUpdate] = []
        """Updates that have not been handed to the thread yet."""
        self._retained: list[_AcceptedUpdate] = []
        """Updates that have been added, and whose files are needed until the round is finished."""
        self._adding: asyncio.Task[None] | None = None
        """The latest task that drains the queue."""

    # -- the beginning of a round ------------------------------------------------------------------

    def begin(self, stored: StoredVersion) -> None:
        """Start the next round from this global model."""
        self._stored = stored
        self._plan = self._planner.plan(stored)

    @property
    def plan(self) -> ReplyPlan:
        """The plan of the open round. There is none before the first `begin`."""
        assert self._plan is not None
        return self._plan

    @property
    def layout(self) -> Layout:
        """The layout of the global model. There is none before the first `begin`."""
        assert self._stored is not None
        return self._stored.checked.layout

    @property
    def is_adding(self) -> bool:
        """Whether updates are being added, after which their uploads are released."""
        return self._adding is not None and not self._adding.done()

    async def adopt(
        self, source: Upload | None, state: Mapping[str, Any], sync: Callable[[], None]
    ) -> CheckpointResult:
        """Store an upload as the initial global model, and start the first round from it.

        ``source`` may be None only in a job with a strategy. See `finish` for the others.

        Raises
        ------
        OSError, InvalidResultError
            As for `finish`.
        """
        file = None
        if source is not None:
            file = StoredFile(source.checked, source.file.readinto_at)
        result = await self._store_in_thread(lambda: self._store_initial(file, state, sync))
        if source is not None:
            self._release(source)
        self.begin(result.stored)
        return result

    def _store_initial(
        self, file: StoredFile | None, state: Mapping[str, Any], sync: Callable[[], None]
    ) -> StoredVersion:
        assert file is not None
        return self._versions.adopt(file, file.checked.layout.file_bytes, state, [sync])

    async def _store_in_thread(self, store: Callable[[], StoredVersion]) -> CheckpointResult:
        """Run and time a function that writes a checkpoint without aggregating updates."""
        began = time.monotonic()
        disk_wait_before = self._versions.waited_s

        def store_and_time() -> CheckpointResult:
            stored = store()
            return CheckpointResult(
                stored,
                aggregation_s=0.0,
                checkpoint_s=time.monotonic() - began,
                fsync_s=self._versions.waited_s - disk_wait_before,
            )

        return await asyncio.get_running_loop().run_in_executor(self._thread, store_and_time)

    # -- adding updates ----------------------------------------------------------------------------

    def add(self, upload: Upload, worker: str, weight: int, index: int) -> None:
        """Queue an update to be clipped and added.

        If that fails, later updates are not added, and `finish` raises the error.
        """
        plan = self.plan
        read_at: ReadAt = upload.file.readinto_at
        memory = upload.file.memory
        if upload.is_compressed:
            read_at = plan.codec.reader(plan.base, read_at)
            memory = None  # the weights exist only while they are read
        file = plan.codec.stored_as(upload.checked, read_at, worker, weight, index, memory=memory)
        self._queue.append(_AcceptedUpdate(upload, file))
        if not self._is_worth_a_pass():
            return
        # Start a task to drain the queue, unless one is running, which will take this update too,
        # or one has failed, whose error `finish` has to raise.
        if self._adding is None or (self._adding.done() and self._adding.exception() is None):
            self._adding = asyncio.get_running_loop().create_task(self._drain_queue())

    def _is_worth_a_pass(self) -> bool:
        """Return whether the queued updates should be added now."""
        if len(self._queue) <= MAX_WAITING_UPDATES:
            return False
        # This assumes updates of equal size.
        queued_bytes = len(self._queue) * self._queue[0].upload.file.position
        return queued_bytes >= _WORTH_A_THREAD_BYTES

    def _take_queue(self) -> list[_AcceptedUpdate]:
        updates = self._queue
        self._queue = []
        return updates

    async def _drain_queue(self) -> None:
        while self._is_worth_a_pass():
            await self._add_queue()

    async def _add_queue(self) -> None:
        loop = asyncio.get_running_loop()
        added = await loop.run_in_executor(self._thread, self._add_batch, self._take_queue())
        if self.plan.keeps_replies:
            self._retained += added
        else:
            self._release_all(added)

    def _add_batch(self, batch: Sequence[_AcceptedUpdate]) -> list[_AcceptedUpdate]:
        prepared = [self._prepare(update) for update in batch]
        if self.plan.concatenates:
            return prepared
        try:
            self.plan.reducer.add(*_replies_of(prepared))
        except OSError:
            self._discard_sums()  # makes room for the last events and the summary
            raise
        return prepared

    def _prepare(self, update: _AcceptedUpdate) -> _AcceptedUpdate:
        if self.plan.has_bundles:
            from fedcore.simulation.reply_bundle import read_bundle

            return replace(update, replies=list(read_bundle(update.file, self.plan.base)))
        self._clip(update)
        return replace(update, replies=[update.file])

    def _clip(self, update: _AcceptedUpdate) -> None:
        """Clip an update in its file, because the coordinator cannot rely on the worker to."""
        clip_norm = self.plan.clip_norm
        if clip_norm is None:
            return
        assert self._stored is not None
        weights = ModelBytes(update.file.checked.layout, update.upload.file.map())
        base = ModelBytes(self._stored.checked.layout, view_file(self._stored.path))
        clip_update(weights, base, clip_norm)

    def _create_store(self) -> ArrayStore:
        store = ArrayStore(SUM_MEMORY_BYTES, self._spool_folder)
        self._stores.add(store)
        return store

    def _discard_sums(self) -> None:
        """Free the sums in this thread, since deleting a large file would block the event loop."""
        for store in self._stores:
            store.clear()

    def _release_all(self, updates: Sequence[_AcceptedUpdate]) -> None:
        for update in updates:
            self._release(update.upload)

    def forget(self) -> None:
        """Forget all updates of the open round."""
        restart = self._restart_round(self._adding, self._take_queue())
        self._adding = asyncio.get_running_loop().create_task(restart)

    async def _restart_round(
        self, adding: asyncio.Task[None] | None, forgotten: list[_AcceptedUpdate]
    ) -> None:
        if adding is not None:
            await adding
        self._release_all(forgotten + self._retained)
        self._retained.clear()
        assert self._stored is not None
        self.begin(self._stored)
        await self._drain_queue()  # updates may have arrived in the meantime

    # -- finishing a round -------------------------------------------------------------------------

    def finish(
        self,
        version: int,
        state: Mapping[str, Any],
        sync: Callable[[], None],
        masked: SecureSum | None = None,
    ) -> Coroutine[Any, Any, CheckpointResult]:
        """Write the new global model, then start the next round from it.

        Parameters
        ----------
        version : int
            Its number.
        state : mapping
            State of the job, stored with the version.
        sync : callable
            Syncs the event log. It is called before the checkpoint is committed.
        masked : SecureSum, optional
            What the members have sent to unmask the sum, if the updates are masked.

        Raises
        ------
        OSError
            The run directory cannot be written.
        InvalidResultError
            The aggregate cannot be stored.
        UnmaskingError
            The masks cannot be removed.
        """
        # This method is not async, so that the queue is taken at once, before `_drain_queue` can
        # empty it. These last updates are added in the same pass that writes the model.
        queued = self._take_queue()

        def write() -> CheckpointResult:
            last_files = _replies_of([self._prepare(update) for update in queued])
            try:
                return self._write_version(version, state, last_files, sync, masked)
            finally:
                self._discard_sums()

        async def write_and_begin_next() -> CheckpointResult:
            if self._adding is not None:
                await self._adding
            result = await asyncio.get_running_loop().run_in_executor(self._thread, write)
            self._release_all(self._retained + queued)
            self._retained.clear()
            self.begin(result.stored)  # the next round
            return result

        return write_and_begin_next()

    def _write_version(
        self,
        version: int,
        state: Mapping[str, Any],
        last_files: list[UpdateFile],
        sync: Callable[[], None],
        masked: SecureSum | None,
    ) -> CheckpointResult:
        """Write the checkpoint. A masked sum is unmasked and checked on the way."""
        if masked is not None:
            self._scheme.open_sum(masked)

        began = time.monotonic()
        disk_wait_before = self._versions.waited_s
        stored, aggregated_at = self._reduce_and_commit(version, state, last_files, sync)
        return CheckpointResult(
            stored,
            aggregation_s=aggregated_at - began,
            checkpoint_s=time.monotonic() - aggregated_at,
            fsync_s=self._versions.waited_s - disk_wait_before,
            precision_lost=self._scheme.find_lost_precision(version),
        )

    def _with_lost_precision(self, version: int, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a checkpoint's state with any loss of precision, once the reducer has finished."""
        event = self._scheme.find_lost_precision(version)
        if event is None:
            return state
        # Store it with the events that close the round, so that it is logged even after a crash.
        stored_event = [event.event, event.fields()]
        return {**state, "closed": [stored_event, *state["closed"]]}

    def _retained_files(self) -> list[UpdateFile]:
        return _replies_of(self._retained)

    def _reduce_and_commit(
        self,
        version: int,
        state: Mapping[str, Any],
        last_files: list[UpdateFile],
        sync: Callable[[], None],
    ) -> tuple[StoredVersion, float]:
        """Add the last updates, and write the reducer's result straight into the checkpoint.

        Return the checkpoint, and the monotonic time at which aggregation ended.
        """
        plan = self.plan
        aggregated_at = 0.0

        # `commit` calls this with functions that write to the model's file and the optimizer's.
        def write_body(write: Write, write_state: Write) -> CheckedLayout:
            nonlocal aggregated_at
            state_writer = write_state if self._keeps_state else None
            write_model = partial(plan.reducer.finish, write_state=state_writer, last=last_files)
            if not self._compresses_downloads:
                checked = write_model(write)
            else:
                # Workers download deltas, so the model is rounded to what such a delta can carry.
                checked = self._write_rounded(version, plan.base.layout, write_model, write)
            aggregated_at = time.monotonic()
            return checked

        amend_state = partial(self._with_lost_precision, version)
        stored = self._versions.commit(version, write_body, state, [sync], amend_state)
        return stored, aggregated_at

    def _write_rounded(
        self,
        version: int,
        layout: Layout,
        write_model: Callable[[Write], CheckedLayout],
        write: Write,
    ) -> CheckedLayout:
        """Quantize the model that ``write_model`` produces, and store its delta for downloads."""
        with self._versions.step_path(version).open("wb") as step_file:

            def write_step(part: memoryview) -> None:
                step_file.write(part)

            rounder = StepRounder(self.plan.base, layout, write, write_step)
            write_model(rounder.write)
        return rounder.finish()

    # -- storing an open round's sum ---------------------------------------------------------------

    def hold(self, state: Mapping[str, Any], sync: Callable[[], None]) -> Coroutine[Any, Any, None]:
        """Store the masked sum of all updates so far, with the engine's state.

        ``sync`` syncs the event log.

        Raises
        ------
        OSError
            The run directory cannot be written.
        """
        # As in `finish`, the queue is taken at once. It is added in the pass that stores the sum.
        queued = self._take_queue()

        def write() -> None:
            last_files = _replies_of([self._prepare(update) for update in queued])
            try:
                # A restart with a stored sum does not log the opening of its round again.
                sync()
                self._scheme.hold_sum(last_files, state)
            finally:
                self._discard_sums()

        async def write_and_release() -> None:
            try:
                if self._adding is not None:
                    await self._adding
                await asyncio.get_running_loop().run_in_executor(self._thread, write)
            finally:
                # If the disk is full, their files make room for the last events and the summary.
                self._release_all(queued)

        return write_and_release()

    # -- threads -----------------------------------------------------------------------------------

    def shut(self) -> None:
        """Wait for the checkpoint that is being written, and stop the threads."""
        self._thread.shutdown(wait=True)
        self._lanes.shutdown(wait=True)

    def _start_all(self, calls: Sequence[Callable[[], None]]) -> Callable[[], None]:
        """Start the calls in parallel, and return a function that waits for them."""
        if len(calls) == 1:
            return calls[0]  # run it in the caller's thread, which is faster than a handoff
        return partial(wait_all, [self._lanes.submit(call) for call in calls])


def _replies_of(updates: Sequence[_AcceptedUpdate]) -> list[UpdateFile]:
    return list(chain.from_iterable(update.replies for update in updates))
