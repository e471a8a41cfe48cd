"""Measure a round whose coordinator has a slow disk and little memory: ``python -m bench disk``.

The *gap* lasts from the last upload until the new model is committed. All sites wait for that long,
however fast their links are. Bytes are given in models, and are those of the device: what the page
cache serves does not count.
"""

from __future__ import annotations

from statistics import mean
from typing import TYPE_CHECKING, Any, NamedTuple

from bench.emulation.job import start_job
from bench.emulation.namespaces import enter_namespaces
from bench.emulation.workload import WARM_UP_ROUNDS
from bench.harness.memory_limit import limiting_memory
from fedcore.protocol.events import CheckpointWritten, UpdateReceived

if TYPE_CHECKING:
    from bench.disks.hardware import Hardware
    from bench.emulation.comparison import Comparison, Figures
    from bench.emulation.slow_disk import SlowDisk
    from bench.emulation.workload import Workload


class _DiskTraffic(NamedTuple):
    """The bytes that have passed a device so far."""

    read: int
    written: int

    @classmethod
    def of(cls, disk: SlowDisk) -> _DiskTraffic:
        return cls(disk.meter.read_bytes, disk.meter.written_bytes)

    @property
    def total(self) -> int:
        return self.read + self.written


def measure_coordinator_disk(
    workload: Workload, hardware: Hardware, comparison: Comparison
) -> dict[str, Any]:
    """Return the time, the disk's traffic and the space of a round, and the models' checksums."""
    enter_namespaces(*hardware.needs)
    checksums: set[str] = set()

    def run() -> Figures:
        figures, checksum = _run(workload, hardware)
        checksums.add(checksum)
        return figures

    figures = comparison.measure(run, compared=["round_s", "gap_s", "peak_rss_mb"])
    models = {"checksums": sorted(checksums), "same_bytes": len(checksums) == 1}
    return workload._asdict() | hardware._asdict() | figures | models


def _run(workload: Workload, hardware: Hardware) -> tuple[Figures, str]:
    """Return the figures of one job, and the checksum of its last measured model."""
    at_last_upload: dict[int, _DiskTraffic] = {}
    at_commit: dict[int, _DiskTraffic] = {}
    peak_bytes = 0
    with (
        hardware.coordinator_disk(workload) as disk,
        hardware.links(workload) as links,
        limiting_memory(hardware.limit_mb) as launcher,
        start_job(
            workload.spec(),
            links=links,
            coordinator_volume=disk.path,
            coordinator_launcher=launcher,
        ) as job,
    ):
        for event in job.follow(workload.last_round):
            peak_bytes = max(peak_bytes, disk.used_bytes())
            if isinstance(event, UpdateReceived):
                at_last_upload[event.round] = _DiskTraffic.of(disk)
            if isinstance(event, CheckpointWritten):
                at_commit[event.version] = _DiskTraffic.of(disk)

    rounds = workload.measured_rounds
    gap_seconds = [job.committed_at(number) - job.last_uploaded_at(number) for number in rounds]
    gap_bytes = [at_commit[number].total - at_last_upload[number].total for number in rounds]
    before = at_commit[WARM_UP_ROUNDS]
    after = at_commit[workload.last_round]
    figures = {
        "round_s": job.round_seconds(rounds),
        "gap_s": mean(gap_seconds),
        "read_models": (after.read - before.read) / len(rounds) / workload.model_bytes,
        "written_models": (after.written - before.written) / len(rounds) / workload.model_bytes,
        "gap_models": mean(gap_bytes) / workload.model_bytes,
        "peak_space_models": peak_bytes / workload.model_bytes,
        "peak_rss_mb": job.coordinator.peak_rss_mb,
    }
    return figures, job.commit(workload.last_round).base
