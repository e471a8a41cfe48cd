"""Aggregates the updates of a round and writes the new version, in threads, so that the event loop stays free.

Accepted updates are added while others still arrive: one thread takes all that wait, in order. When the round closes, the updates that
wait are added in the same pass that writes the new version.
"""

from __future__ import annotations

import asyncio
import os
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from fedcore.aggregation import ALGORITHMS, BaseVersion, Checked, MemoryBudget, PartialSum, StoredFile, UpdateFile, Workspace
from fedcore.aggregation.differences import Comparison, compare_updates
from fedcore.aggregation.fixed_point import count_bytes
from fedcore.aggregation.model_file import has_dtype, write_widened
from fedcore.coordinator.storage.checkpoints import wait_all
from fedcore.file_fingerprint import hash_file
from fedcore.secure_aggregation.opening import open_masks

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence
    from pathlib import Path

    from fedcore.aggregation import RoundAggregation
    from fedcore.aggregation.model_file import Write
    from fedcore.aggregation.update_validator import ReadAt
    from fedcore.coordinator.storage.checkpoints import CheckpointStore, StoredVersion
    from fedcore.coordinator.storage.held_sums import HeldSums
    from fedcore.coordinator.storage.spool import Upload
    from fedcore.engine.masked_sum import MaskedSum
    from fedcore.spec import Aggregation as AggregationSpec
    from fedcore.wire.protocol import Grid


_MAX_LANES = 4
"""Threads that compute at the same time. More gain nothing, because memory is the bottleneck."""


@dataclass(frozen=True, slots=True)
class WrittenVersion:
    """A version that is on disk, and how long that took."""

    stored: StoredVersion
    aggregation_s: float
    checkpoint_s: float
    fsync_s: float
    """Part of the above that was spent waiting for the disk."""
    sha256: str = ""
    """Of the file, if updates are masked."""
    compared: Sequence[Comparison] = ()
    """Its updates, with ``aggregation.compareUpdates``."""


class Aggregator:
    """Adds updates to the open round, and closes it into a version.

    Parameters
    ----------
    spec : Aggregation
        The algorithm and its parameters.
    versions : CheckpointStore
        Where to write versions.
    release : callable
        Called in the event loop's thread with each upload whose file is not needed any more.
    grid : Grid, optional
        The grid of the updates, if the job declares one.
    held : HeldSums, optional
        Where to keep masked sums, if updates are masked.
    simulated : bool
        Whether uploads are sums of the updates of simulated clients, which the workers have checked.
    """

    def __init__(
        self,
        spec: AggregationSpec,
        versions: CheckpointStore,
        release: Callable[[Upload], None],
        grid: Grid | None = None,
        held: HeldSums | None = None,
        *,
        simulated: bool = False,
    ) -> None:
        self._simulated = simulated
        self._algorithm = ALGORITHMS[spec.algorithm]
        self._parameters = spec.parameters
        self._compares = spec.compare_updates
        self._versions = versions
        self._release = release
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="aggregator")
        lanes = min(os.cpu_count() or 1, _MAX_LANES)
        self._lanes = ThreadPoolExecutor(lanes, thread_name_prefix="lane")
        self._workspace = Workspace(lanes, self._start_all, grid)
        self._held = held
        self._stored: StoredVersion | None = None
        self._waiting: list[tuple[Upload, UpdateFile]] = []
        self._kept: list[tuple[Upload, UpdateFile]] = []
        self._merging: asyncio.Task[None] | None = None
        self._aggregation: RoundAggregation | None = None
        self._budget: MemoryBudget | None = None
        self.base: BaseVersion | None = None

    def begin(self, stored: StoredVersion) -> None:
        """Start the next round from this version."""
        self._stored = stored
        self.base = BaseVersion(stored.checked, _open(stored.path))
        unlimited = self._simulated or self._algorithm.keeps_updates or self._workspace.grid is not None
        self._budget = None if unlimited else MemoryBudget(stored.checked, like_base=self._algorithm.builds_on_base)
        state = None if stored.optimizer is None else StoredFile(stored.optimizer, _open(stored.optimizer_path))
        self._aggregation = self._algorithm.begin(self.base, self._parameters, state, self._workspace)

    def refusal(self, upload: Upload) -> str | None:
        """Return why there is no memory for the sums with this update, or None."""
        return None if self._budget is None else self._budget.refusal(upload.checked)

    def size_limit(self) -> tuple[int, str]:
        """Return the greatest length of an update in the open round, and what sets it; see `Algorithm.size_limit`."""
        assert self.base is not None
        if (grid := self._workspace.grid) is not None:
            return count_bytes(self.base.layout, grid.width), "the job's grid"
        return self._algorithm.size_limit(self.base.layout, self._parameters)

    def merge(self, upload: Upload, worker: str, samples: int, index: int) -> None:
        """Add an update; return at once. If one cannot be added, no later one is, and `close` raises the error."""
        kind = PartialSum if self._simulated else UpdateFile
        update = kind(upload.checked, upload.file.readinto_at, worker, samples, index, memory=upload.file.memory)
        self._waiting.append((upload, update))
        if self._budget is not None:
            self._budget.add(upload.checked)
        if self._merging is None or (self._merging.done() and self._merging.exception() is None):
            self._merging = asyncio.get_running_loop().create_task(self._merge_waiting())

    def forget(self) -> None:
        """Forget all updates of the open round."""
        forgotten, self._waiting = self._waiting, []
        self._merging = asyncio.get_running_loop().create_task(self._begin_again(self._merging, [upload for upload, _ in forgotten]))

    async def _begin_again(self, merging: asyncio.Task[None] | None, forgotten: Sequence[Upload]) -> None:
        if merging is not None:
            await merging
        for upload in forgotten:
            self._release(upload)
        assert self._stored is not None
        self.begin(self._stored)
        await self._merge_waiting()

    async def hold(self, state: Mapping[str, Any]) -> None:
        """Store the sum of all updates so far, with the engine's state.

        Raises
        ------
        OSError
            The run directory cannot be written.
        """
        assert self._held is not None
        assert self._workspace.words is not None
        if self._merging is not None:
            await self._merging
        await asyncio.get_running_loop().run_in_executor(self._thread, self._held.write, self._workspace.words, state)

    def resume_sum(self, samples: int) -> None:
        """Go on with a stored sum, whose updates have so many samples together."""
        assert self._held is not None
        assert self._aggregation is not None
        assert self.base is not None
        self._aggregation.add(UpdateFile(Checked(self.base.layout, ()), _open(self._held.words), "the sum", samples, 0))

    async def _merge_waiting(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waiting:
            batch, self._waiting = self._waiting, []
            assert self._aggregation is not None
            await loop.run_in_executor(self._thread, self._aggregation.add, *(update for _, update in batch))
            for upload, update in batch:
                if self._algorithm.keeps_updates or self._compares:
                    self._kept.append((upload, update))
                else:
                    self._release(upload)

    def close(
        self, version: int, state: Mapping[str, Any], sync: Callable[[], None], masked: MaskedSum | None = None
    ) -> Awaitable[WrittenVersion]:
        """Write the new version, then start the next round from it.

        Parameters
        ----------
        version : int
            Its number.
        state : mapping
            State of the job, stored with the version.
        sync : callable
            Syncs the event log; it is called before the version counts.
        masked : MaskedSum, optional
            What the members have sent to open the sum, if the updates are masked.

        Raises
        ------
        OSError
            The run directory cannot be written.
        InvalidResultError
            What the updates give together cannot be stored.
        CannotOpenError
            The masks cannot be removed.
        """
        last, self._waiting = self._waiting, []  # now, and not when the coroutine starts: `_merge_waiting` would take them first
        return self._close(last, version, state, sync, masked)

    async def _close(
        self,
        last: Sequence[tuple[Upload, UpdateFile]],
        version: int,
        state: Mapping[str, Any],
        sync: Callable[[], None],
        masked: MaskedSum | None,
    ) -> WrittenVersion:
        if self._merging is not None:
            await self._merging
        updates = [update for _, update in last]
        written = await asyncio.get_running_loop().run_in_executor(self._thread, self._write, version, state, updates, sync, masked)
        for upload, _ in (*self._kept, *last):
            self._release(upload)
        self._kept.clear()
        self.begin(written.stored)
        return written

    async def adopt(self, source: Upload, state: Mapping[str, Any]) -> WrittenVersion:
        """Store an upload as version 0.

        Raises
        ------
        OSError, InvalidResultError
            As for `close`.
        """
        began, waited = time.monotonic(), self._versions.waited_s
        stored, sha256 = await asyncio.get_running_loop().run_in_executor(self._thread, self._adopt, source, state)
        self._release(source)
        self.begin(stored)
        return WrittenVersion(stored, 0.0, time.monotonic() - began, self._versions.waited_s - waited, sha256)

    def _adopt(self, source: Upload, state: Mapping[str, Any]) -> tuple[StoredVersion, str]:
        file, widened = StoredFile(source.checked, source.file.readinto_at), self._algorithm.widened
        if has_dtype(file.checked.layout, widened):
            stored = self._versions.create(0, lambda write, _write_state: write_widened(file, widened, write), state)
        else:
            stored = self._versions.adopt(file, source.size_bytes, state)
        return stored, self._hash(stored.path)

    def _hash(self, path: Path) -> str:
        """Return the SHA-256 that members of a masked round compare: the checksum that is a version's id can be forged."""
        return "" if self._held is None else hash_file(path)

    def shut(self) -> None:
        """Wait for the version that is being written, and end the threads."""
        self._thread.shutdown(wait=True)
        self._lanes.shutdown(wait=True)

    def _start_all(self, calls: Sequence[Callable[[], None]]) -> Callable[[], None]:
        if len(calls) == 1:
            return calls[0]  # the caller runs it when it waits; a thread would take longer
        return partial(wait_all, [self._lanes.submit(call) for call in calls])

    def _write(
        self, version: int, state: Mapping[str, Any], last: Sequence[UpdateFile], sync: Callable[[], None], masked: MaskedSum | None
    ) -> WrittenVersion:
        assert self._aggregation is not None
        if masked is not None:
            assert self._workspace.words is not None
            open_masks(masked.cohort, masked.counted, masked.shares).apply(self._workspace.words)
        aggregation = self._aggregation
        waited = self._versions.waited_s
        began = summed = time.monotonic()
        assert self.base is not None
        compared = compare_updates(self.base, [*(update for _, update in self._kept), *last]) if self._compares else []

        def write_body(write: Write, write_state: Write) -> Checked:
            nonlocal summed
            checked = aggregation.finish(write, write_state if self._algorithm.keeps_state else None, last=last)
            summed = time.monotonic()
            return checked

        stored = self._versions.create(version, write_body, state, [sync])
        seconds = summed - began, time.monotonic() - summed, self._versions.waited_s - waited
        return WrittenVersion(stored, *seconds, self._hash(stored.path), compared)


def _open(path: Path) -> ReadAt:
    """Return a function that reads this file. It closes the file when nothing refers to it: a late upload may still need its base."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def read_at(offset: int, buffer: memoryview) -> int:
        return os.preadv(descriptor, [buffer], offset)

    weakref.finalize(read_at, os.close, descriptor)
    return read_at
