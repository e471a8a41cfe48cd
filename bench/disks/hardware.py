"""The disks, the memory and the links that a job of these benchmarks gets."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, NamedTuple

from bench.emulation.link_carrier import LinkShape
from bench.emulation.long_links import LINKS_NEED, LongLinks, long_links
from bench.emulation.slow_disk import DISKS_NEED, SlowDisk, slow_disk

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from bench.emulation.namespaces import Needs
    from bench.emulation.workload import Workload

# The sizes of the disks, in models. They are ample, because unused space costs nothing.
_COORDINATOR_MODELS = 13
_MODELS_PER_UPLOAD = 1.25  # with masks
_SITE_MODELS = 20


class Hardware(NamedTuple):
    disk_mb_per_s: float
    """0 sets no limit."""
    limit_mb: int
    """The coordinator's memory; 0 sets no limit."""
    mbit: float
    """Of each site's link; 0 for loopback."""
    rtt_ms: float

    @property
    def needs(self) -> list[Needs]:
        return [DISKS_NEED, LINKS_NEED] if self.mbit else [DISKS_NEED]

    def links(self, workload: Workload) -> AbstractContextManager[LongLinks | None]:
        if not self.mbit:
            return contextlib.nullcontext()
        shape = LinkShape(down_mbit=self.mbit, up_mbit=self.mbit, rtt_ms=self.rtt_ms)
        return long_links(workload.sites, shape)

    def coordinator_disk(self, workload: Workload) -> AbstractContextManager[SlowDisk]:
        models = _COORDINATOR_MODELS + _MODELS_PER_UPLOAD * workload.sites
        return slow_disk(models * workload.model_bytes, self.disk_mb_per_s)

    def site_disk(self, workload: Workload) -> AbstractContextManager[SlowDisk]:
        return slow_disk(_SITE_MODELS * workload.model_bytes, self.disk_mb_per_s)
