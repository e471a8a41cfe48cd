"""Compare what a job will need with the coordinator's disk and memory, before anybody trains."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import psutil

from fedcore._util.files import disk_space
from fedcore.aggregation.codecs.quantization import packed_size
from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.coordinator.aggregator import MAX_WAITING_UPDATES, SUM_MEMORY_BYTES
from fedcore.coordinator.reply_plan import UNCOMPRESSED, ReplyFormat
from fedcore.coordinator.server.limits import Limits
from fedcore.coordinator.storage.spool import MEMORY_BYTES
from fedcore.protocol.messages import MAX_MODEL_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.coordinator.schemes.scheme import Scheme
    from fedcore.spec import Spec

DISK_REMEDY = (
    "free some space, enlarge the volume (on a cluster, expand its claim), or lower "
    "spec.coordinator.checkpoint.keep"
)
EPHEMERAL_STORAGE_REMEDY = (
    "raise ephemeral-storage in the resources of spec.coordinator.template, or lower "
    "spec.coordinator.checkpoint.keep"
)
MEMORY_REMEDY = (
    "raise the limit in spec.coordinator.template, or start a new job with "
    "spec.aggregation.serverOptimizer instead"
)
_MODELS_FOR_STRATEGY = 2
"""The coordinator holds at least the aggregate for a strategy, and its answer."""
_MEMORY_LIMIT_FILES = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
"""Where a container finds its own limit, with version 2 and 1 of control groups."""


class NoRoomError(OSError):
    """The run directory would fill up during the job."""


class Room(NamedTuple):
    """The free space of a run directory, and how to get more."""

    free_bytes: int
    remedy: str = DISK_REMEDY

    @classmethod
    def of(cls, run_dir: Path) -> Room:
        """Measure the free space of a run directory."""
        is_in_pod = disk_space.is_ephemeral_storage(run_dir)
        remedy = EPHEMERAL_STORAGE_REMEDY if is_in_pod else DISK_REMEDY
        return cls(disk_space.free_bytes(run_dir), remedy)

    def __str__(self) -> str:
        return f"only {_size(self.free_bytes)} are free; {self.remedy}"


class DiskNeeds(NamedTuple):
    """The bytes that the run directory of a job takes at its peak, apart from its logs."""

    checkpoints: int
    uploads: int
    sums: int


def check_room(scheme: Scheme, layout: Layout, room: Room) -> None:
    """Raise an error unless the coordinator can run a job whose model has this layout.

    Raises
    ------
    NoRoomError
        It needs more disk space than is free.
    InvalidResultError
        It has a strategy, and needs more memory than there is.
    """
    model = f"a model of {_size(layout.file_bytes)}"
    needs = estimate_disk(scheme, layout)
    if sum(needs) > room.free_bytes:
        parts = [f"{_size(size)} for {use}" for use, size in needs._asdict().items() if size]
        raise NoRoomError(
            f"{model} needs {_size(sum(needs))} of disk space at the coordinator "
            f"({', '.join(parts)}), but {room}"
        )

    if scheme.spec.strategy is None:
        return
    needed_memory = _MODELS_FOR_STRATEGY * layout.file_bytes
    if needed_memory > memory_limit():
        raise InvalidResultError(
            f"with a strategy, {model} needs over {_size(needed_memory)} of memory at the "
            f"coordinator, which has {_size(memory_limit())}; {MEMORY_REMEDY}"
        )


def initial_formats(spec: Spec, room: Room) -> Mapping[str, ReplyFormat]:
    """Return the formats of the initial weights, which arrive before any round has a plan.

    They may not be so large that the disk would lack room for them and for the checkpoints.
    """
    copies = _count_checkpoints(spec) + 1
    max_bytes = min(room.free_bytes // copies, MAX_MODEL_BYTES)
    limit_text = (
        f"the coordinator needs disk space for at least {copies} copies of the model, but {room}"
    )
    own_limit = spec.workers.max_initial_bytes
    if own_limit is not None and own_limit <= max_bytes:
        max_bytes = own_limit
        limit_text = (
            f"the job allows {own_limit}; if the model is meant to be this large, raise "
            "spec.workers.maxInitialBytes"
        )
    return {UNCOMPRESSED: ReplyFormat(None, max_bytes, limit_text)}


def estimate_disk(scheme: Scheme, layout: Layout) -> DiskNeeds:
    """Return the disk space for a job whose model has this layout.

    A strategy's state and requests are unknown, and so is the size of a simulation's partial sums.
    Both count as in a plain job.
    """
    spec = scheme.spec
    workers = spec.workers.trainers

    # 1. Checkpoints. The first has neither an optimizer's state nor a delta for downloads.
    extras = spec.aggregation.rule.state_bytes(layout)
    if spec.compresses_downloads:
        extras += packed_size(layout)
    versions = _count_checkpoints(spec)
    checkpoint_bytes = versions * layout.file_bytes + min(versions, spec.rounds) * extras

    # 2. Uploads: those that are being added, and those that arrive meanwhile. Compression does
    #    not count, because any worker may send plain weights instead.
    upload_bytes = scheme.upload_bytes(layout)
    uploads = workers  # an algorithm that needs each update keeps them all
    if not spec.aggregation.rule.needs_each_update:
        uploads = min(workers, MAX_WAITING_UPDATES + 1 + Limits().upload_slots)
    uploads_in_memory = MEMORY_BYTES // max(upload_bytes, 1)
    uploads_on_disk = max(uploads - uploads_in_memory, 0)

    # 3. The sums of a round: those that do not fit in memory, and those that are stored anyway.
    #    A few updates can all wait until the round closes, and are then added in one pass.
    has_one_pass = workers <= MAX_WAITING_UPDATES and spec.simulation is None
    sums = scheme.sum_sizes(layout, has_one_pass=has_one_pass)
    sum_bytes = max(sums.running - SUM_MEMORY_BYTES, 0) + sums.stored

    return DiskNeeds(checkpoint_bytes, uploads_on_disk * upload_bytes, sum_bytes)


def _count_checkpoints(spec: Spec) -> int:
    """Return how many checkpoints exist at once."""
    # Beside those that are kept, there is the one that is being written, and the best one.
    versions = spec.coordinator.checkpoint.keep + 2
    return min(versions, spec.rounds + 1)


def memory_limit() -> int:
    """Return the bytes of memory of this machine, or of this container if it has less."""
    limits = [psutil.virtual_memory().total]
    for name in _MEMORY_LIMIT_FILES:
        with suppress(OSError, ValueError):  # without a limit, the file has "max"
            limits.append(int(Path(name).read_text("ascii")))
    return min(limits)


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 1e9:.1f} GB" if size_bytes >= 1e9 else f"{size_bytes / 1e6:.1f} MB"
