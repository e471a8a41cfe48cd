"""Aggregates the updates of a round and writes the new global model, in threads, so that the event
loop stays free.

Accepted updates are added to the running aggregate while others are still arriving: one thread
drains the queue in order. When the round closes, the updates still queued are added in the same
pass that writes the new global model.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore.aggregation.clipping import clip_update
from fedcore.aggregation.codecs.codec import PLAIN
from fedcore.aggregation.codecs.partial_sums import PartialSumCodec
from fedcore.aggregation.codecs.quantization import StepRounder
from fedcore.aggregation.codecs.registry import make_codec
from fedcore.aggregation.exact_mean import Workspace
from fedcore.aggregation.memory_budget import MemoryBudget
from fedcore.aggregation.similarity import Comparison, compare_updates
from fedcore.aggregation.tensors.model_file import (
    BaseVersion,
    CheckedLayout,
    StoredFile,
    UpdateFile,
    memory_reader,
)
from fedcore.aggregation.tensors.request import REQUEST, RequestFile
from fedcore.aggregation.tensors.update import ModelBytes
from fedcore.aggregation.tensors.validation import assume_zeros, check_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.coordinator.storage.checkpoints import wait_all
from fedcore.privacy.secure_aggregation.encoding import SecureCodec
from fedcore.privacy.secure_aggregation.mean import MaskedMean
from fedcore.protocol.events import PrecisionLost

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence
    from pathlib import Path

    from fedcore.aggregation.codecs.codec import Codec
    from fedcore.aggregation.exact_mean import Mean
    from fedcore.aggregation.interface import RoundAggregation
    from fedcore.aggregation.tensors.model_file import ReadAt, Write
    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.coordinator.storage.checkpoints import CheckpointStore, StoredVersion
    from fedcore.coordinator.storage.held_sums import HeldSums
    from fedcore.coordinator.storage.spool import Upload
    from fedcore.privacy.secure_aggregation.secure_sum import SecureSum
    from fedcore.spec import Spec


_MAX_LANES = 4
"""Maximum number of threads that aggregate in parallel. More gain nothing, because memory bandwidth
is the bottleneck."""
_LISTED_TENSORS = 20
_MAX_CONCAT_BYTES = 256 * 2**20
"""Maximum size of a reply that is concatenated, which its request does not limit."""
_WORTH_A_THREAD_BYTES = 2**20
"""Updates are batched until they reach this total size or the round closes, because a thread
handoff costs more than a small update."""


@dataclass(frozen=True, slots=True)
class WrittenVersion:
    """A checkpoint on disk, and how long writing it took."""

    stored: StoredVersion
    aggregation_s: float
    checkpoint_s: float
    fsync_s: float
    """The part of these times that was spent waiting for the disk."""
    sha256: str = ""
    """SHA-256 of the model file. It is computed only with secure aggregation."""
    compared: Sequence[Comparison] = ()
    """How the round's updates compare with each other. Empty without
    ``aggregation.compareUpdates``."""
    precision_lost: PrecisionLost | None = None


@dataclass(frozen=True, slots=True)
class _Accepted:
    """An accepted update."""

    upload: Upload
    file: UpdateFile


class Aggregator:
    """Accumulates the updates of the open round, and turns them into the next global model.

    Parameters
    ----------
    spec : Spec
        The job.
    versions : CheckpointStore
        Where to write the global models.
    release : callable
        Called in the event loop's thread with each upload whose file is no longer needed.
    held : HeldSums, optional
        Where to keep the masked sum, in a job with secure aggregation.
    begin_mean : callable, optional
        Creates the accumulator of a round in place of the exact mean, see `Workspace`. Its memory
        must not depend on the updates.
    """

    def __init__(
        self,
        spec: Spec,
        versions: CheckpointStore,
        release: Callable[[Upload], None],
        held: HeldSums | None = None,
        begin_mean: Callable[..., Mean] | None = None,
    ) -> None:
        self._codec = _codec_of_job(spec)
        self._encoding, self._groups = spec.encoding, spec.groups
        self._seed = spec.seed
        self._download = spec.download_compression
        self._algorithm = spec.aggregation.rule
        self._takes_requests = spec.strategy is not None
        self._keeps_updates = False
        self._parameters = spec.aggregation.parameters
        self._clip_norm = spec.aggregation.clip_norm
        self._compares = spec.aggregation.compare_updates
        self._versions = versions
        self._release = release
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="aggregator")
        lanes = min(os.cpu_count() or 1, _MAX_LANES)
        self._lanes = ThreadPoolExecutor(lanes, thread_name_prefix="lane")
        self._workspace = Workspace(
            lanes, self._start_all, begin_mean if spec.encoding is None else self._begin_masked
        )
        self._masked: MaskedMean | None = None
        self._has_own_mean = begin_mean is not None
        self._held = held
        self._stored: StoredVersion | None = None
        self._waiting: list[_Accepted] = []
        self._kept: list[_Accepted] = []
        self._merging: asyncio.Task[None] | None = None
        self._aggregation: RoundAggregation | None = None
        self._budget: MemoryBudget | None = None
        self.base: BaseVersion | None = None
        self.any_length = False
        """Whether the open round concatenates its replies. They may then differ in length, and are
        kept instead of added."""

    def begin(self, stored: StoredVersion) -> None:
        """Start the next round from this global model."""
        self._stored = stored
        request = _read_request(stored) if self._takes_requests else None
        self.base = (
            BaseVersion(stored.checked, _open(stored.path))
            if request is None
            else _blank_reply(request)
        )
        self.any_length = self.base.layout.any_length
        self._keeps_updates = self._algorithm.keeps_updates or (
            request is not None and not request.call.is_additive
        )
        unlimited = (
            self._has_own_mean
            or self._codec.additive
            or self._algorithm.keeps_updates
            or self.any_length
        )
        self._budget = None if unlimited else MemoryBudget(self.base.checked)
        state = (
            None
            if stored.optimizer is None
            else StoredFile(stored.optimizer, _open(stored.optimizer_path))
        )
        self._aggregation = self._algorithm.begin(
            self.base,
            self._parameters,
            state,
            self._workspace,
            f"{self._seed}:{stored.version + 1}",
        )

    def _begin_masked(self, base: BaseVersion, workspace: Workspace) -> MaskedMean:
        assert self._encoding is not None
        assert self._stored is not None
        self._masked = MaskedMean(
            base, self._encoding, self._groups(self._stored.version + 1), workspace
        )
        return self._masked

    def refusal(self, upload: Upload) -> str | None:
        """Return a reason to reject this update if adding it would exceed the memory budget of the
        exact sums, else None.
        """
        return None if self._budget is None else self._budget.refusal(upload.checked)

    def codec_of(self, compression: str) -> Codec | None:
        """Return the codec of an upload with this compression header, or None if the job does not
        allow it.
        """
        # A worker that does not implement the job's compression sends plain weights.
        if not compression:
            return self._codec if self._codec.additive else PLAIN
        return self._codec if compression == self._codec.name and self._codec.compresses else None

    def size_limit(self, codec: Codec) -> tuple[int, str]:
        """Return the maximum size in bytes of an upload in the open round, and the source of that
        limit for error messages.
        """
        assert self.base is not None
        if codec is not PLAIN:
            return codec.size(self.base.layout), "the job's encoding"
        if self.any_length:
            return _MAX_CONCAT_BYTES, "the reduction concat"
        return self.base.layout.file_bytes, "the global model"

    def merge(self, upload: Upload, worker: str, samples: int, index: int) -> None:
        """Queue an update to be clipped and added.

        If that fails, later updates are not added, and `close` raises the error.
        """
        file = self._codec.stored_as(
            upload.checked,
            upload.file.readinto_at,
            worker,
            samples,
            index,
            memory=upload.file.memory,
        )
        self._waiting.append(_Accepted(upload, file))
        if self._budget is not None:
            self._budget.add(upload.checked)
        small = upload.size_bytes * len(self._waiting) < _WORTH_A_THREAD_BYTES
        if small and not self._codec.additive:
            return
        if self._merging is None or (self._merging.done() and self._merging.exception() is None):
            self._merging = asyncio.get_running_loop().create_task(self._merge_waiting())

    def forget(self) -> None:
        """Forget all updates of the open round."""
        forgotten, self._waiting = self._waiting, []
        self._merging = asyncio.get_running_loop().create_task(
            self._begin_again(self._merging, [one.upload for one in forgotten])
        )

    async def _begin_again(
        self, merging: asyncio.Task[None] | None, forgotten: Sequence[Upload]
    ) -> None:
        if merging is not None:
            await merging
        for upload in (*forgotten, *(one.upload for one in self._kept)):
            self._release(upload)
        self._kept.clear()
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
        if self._merging is not None:
            await self._merging
        assert self._masked is not None
        await asyncio.get_running_loop().run_in_executor(
            self._thread, self._held.write, self._masked.dump(), state
        )

    def resume_sum(self, updates: Sequence[tuple[int, str, int]]) -> None:
        """Continue with a stored sum, given the index, the name and the samples of each worker in
        it.
        """
        assert self._held is not None
        assert self._masked is not None
        self._masked.load(_open(self._held.words), updates)

    async def _merge_waiting(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waiting:
            batch, self._waiting = self._waiting, []
            added = await loop.run_in_executor(self._thread, self._add, batch)
            for accepted in added:
                if self._keeps_updates or (self._compares and self._masked is None):
                    self._kept.append(accepted)
                else:
                    self._release(accepted.upload)

    def _add(self, batch: Sequence[_Accepted]) -> list[_Accepted]:
        assert self._aggregation is not None
        added = [replace(accepted, file=self._clip(accepted)) for accepted in batch]
        if not self.any_length:
            self._aggregation.add(*(accepted.file for accepted in added))
        return added

    def _clip(self, accepted: _Accepted) -> UpdateFile:
        """Clip an update in its file if it is still above the limit, since the coordinator cannot
        rely on the worker.
        """
        file = accepted.file
        # A masked update or a sum of updates cannot be clipped.
        if self._clip_norm is None or self._codec.additive:
            return file
        assert self._stored is not None
        body = accepted.upload.file.map()
        norm = clip_update(
            ModelBytes(file.checked.layout, body), _map(self._stored), self._clip_norm
        )
        if norm <= self._clip_norm:
            return file
        # Exact sums need the exponents of the new values.
        checked = check_file(file.readinto_at, body.nbytes, any_values=True)
        assert isinstance(checked, CheckedLayout)
        return replace(file, checked=checked)

    def close(
        self,
        version: int,
        state: Mapping[str, Any],
        sync: Callable[[], None],
        masked: SecureSum | None = None,
    ) -> Awaitable[WrittenVersion]:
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
        # Take the queue before the coroutine starts, or `_merge_waiting` would drain it first.
        last, self._waiting = self._waiting, []
        return self._close(last, version, state, sync, masked)

    async def _close(
        self,
        last: Sequence[_Accepted],
        version: int,
        state: Mapping[str, Any],
        sync: Callable[[], None],
        masked: SecureSum | None,
    ) -> WrittenVersion:
        if self._merging is not None:
            await self._merging

        def write() -> WrittenVersion:
            return self._write(version, state, [self._clip(one) for one in last], sync, masked)

        written = await asyncio.get_running_loop().run_in_executor(self._thread, write)
        for accepted in (*self._kept, *last):
            self._release(accepted.upload)
        self._kept.clear()
        self.begin(written.stored)
        return written

    async def adopt(self, source: Upload | None, state: Mapping[str, Any]) -> WrittenVersion:
        """Store an upload as the initial global model.

        ``source`` may be None only in a job with a strategy.

        Raises
        ------
        OSError, InvalidResultError
            As for `close`.
        """
        began, waited = time.monotonic(), self._versions.waited_s
        stored, sha256 = await asyncio.get_running_loop().run_in_executor(
            self._thread, self._adopt, source, state
        )
        if source is not None:
            self._release(source)
        self.begin(stored)
        return WrittenVersion(
            stored, 0.0, time.monotonic() - began, self._versions.waited_s - waited, sha256
        )

    def _adopt(self, source: Upload | None, state: Mapping[str, Any]) -> tuple[StoredVersion, str]:
        stored = self._store_initial(
            None if source is None else StoredFile(source.checked, source.file.readinto_at), state
        )
        return stored, self._hash(stored.path)

    def _store_initial(self, file: StoredFile | None, state: Mapping[str, Any]) -> StoredVersion:
        assert file is not None
        return self._versions.adopt(file, file.checked.layout.file_bytes, state)

    def _hash(self, path: Path) -> str:
        """Return the SHA-256 that workers compare in secure aggregation.

        The fast checksum that identifies a model could be forged.
        """
        return "" if self._held is None else hash_file(path)

    def shut(self) -> None:
        """Wait for the checkpoint that is being written, and stop the threads."""
        self._thread.shutdown(wait=True)
        self._lanes.shutdown(wait=True)

    def _start_all(self, calls: Sequence[Callable[[], None]]) -> Callable[[], None]:
        if len(calls) == 1:
            return calls[0]  # run it in the caller's thread, which is faster than a handoff
        return partial(wait_all, [self._lanes.submit(call) for call in calls])

    def _write_rounded(
        self, version: int, layout: Layout, finish: Callable[[Write], CheckedLayout], write: Write
    ) -> CheckedLayout:
        """Quantize the new global model that ``finish`` writes with this layout, and store its
        delta.
        """
        assert self.base is not None
        assert self._download is not None
        with self._versions.step_path(version).open("wb") as step:
            rounder = StepRounder(
                self.base, layout, self._download, write, lambda part: step.writelines([part])
            )
            finish(rounder.write)
        return rounder.finish()

    def _unmask(self, version: int, masked: SecureSum) -> PrecisionLost | None:
        assert self._masked is not None
        for part in masked.parts:
            self._masked.unmask(
                part.group.number, masked.recover_masks(part), masked.exponents(part)
            )
        return (
            PrecisionLost(round=version, tensors=sorted(self._masked.imprecise)[:_LISTED_TENSORS])
            if self._masked.imprecise
            else None
        )

    def _compare(self, updates: list[UpdateFile]) -> list[Comparison]:
        assert self.base is not None
        return (
            compare_updates(self.base, updates) if self._masked is None else self._masked.compare()
        )

    def _write(
        self,
        version: int,
        state: Mapping[str, Any],
        last: Sequence[UpdateFile],
        sync: Callable[[], None],
        masked: SecureSum | None,
    ) -> WrittenVersion:
        lost = None if masked is None else self._unmask(version, masked)
        # Store the event with the checkpoint, so that it is logged even after a crash.
        if lost is not None:
            state = {**state, "closed": [[lost.event, lost.fields()], *state["closed"]]}
        began, waited = time.monotonic(), self._versions.waited_s
        compared = (
            self._compare([*(one.file for one in self._kept), *last]) if self._compares else []
        )
        stored, summed = self._store(version, state, last, sync)
        seconds = summed - began, time.monotonic() - summed, self._versions.waited_s - waited
        return WrittenVersion(stored, *seconds, self._hash(stored.path), compared, lost)

    def _store(
        self,
        version: int,
        state: Mapping[str, Any],
        last: Sequence[UpdateFile],
        sync: Callable[[], None],
    ) -> tuple[StoredVersion, float]:
        """Add the last updates and write the checkpoint.

        Return the checkpoint, and the monotonic time at which aggregation ended.
        """
        aggregation, base, summed = self._aggregation, self.base, 0.0
        assert aggregation is not None
        assert base is not None

        def write_body(write: Write, write_state: Write) -> CheckedLayout:
            nonlocal summed
            finish = partial(
                aggregation.finish,
                write_state=write_state if self._algorithm.keeps_state else None,
                last=last,
            )
            checked = (
                finish(write)
                if self._download is None
                else self._write_rounded(version, base.layout, finish, write)
            )
            summed = time.monotonic()
            return checked

        return self._versions.create(version, write_body, state, [sync]), summed


def _read_request(stored: StoredVersion) -> RequestFile | None:
    return (
        RequestFile.read(WeightsFile(bytearray(stored.path.read_bytes())))
        if REQUEST in stored.checked.layout.indices
        else None
    )


def _blank_reply(request: RequestFile) -> BaseVersion:
    body = request.blank_reply().body
    has_values = "mean" in request.call.reductions
    checked = (
        check_file(memory_reader(body), body.nbytes, any_values=True)
        if has_values
        else assume_zeros(request.reply_layout)
    )
    assert isinstance(checked, CheckedLayout)
    layout = replace(checked.layout, any_length=request.reply_layout.any_length)
    return BaseVersion(replace(checked, layout=layout), memory_reader(body), memory=body)


def _codec_of_job(spec: Spec) -> Codec:
    if spec.encoding is not None:
        return SecureCodec(spec.encoding)
    return make_codec(spec.compression) if spec.simulation is None else PartialSumCodec()


def _map(stored: StoredVersion) -> ModelBytes:
    with stored.path.open("rb") as file:
        return ModelBytes(
            stored.checked.layout, memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        )


def _open(path: Path) -> ReadAt:
    """Return a function that reads this file.

    The file stays open until the function is garbage collected, because an upload that outlasts its
    round still reads this global model.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def read_at(offset: int, buffer: memoryview) -> int:
        return os.preadv(descriptor, [buffer], offset)

    weakref.finalize(read_at, os.close, descriptor)
    return read_at
