"""The jobs that run over emulated links and disks. Their code is in the folder ``project``."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from bench.harness.job import echo_job
from bench.memory.large_model import KINDS

PROJECT = Path(__file__).with_name("project")
"""Its files import nothing of `bench`, so that they run with any checkout."""
WARM_UP_ROUNDS = 1


class Workload(NamedTuple):
    """A job whose rounds wait for all sites."""

    kind: str
    sites: int
    mb: float
    train_s: float
    rounds: int
    """The number of those that are measured."""

    @property
    def model_bytes(self) -> float:
        return self.mb * 1e6

    @property
    def last_round(self) -> int:
        """The last one that is measured."""
        return WARM_UP_ROUNDS + self.rounds

    @property
    def measured_rounds(self) -> range:
        return range(WARM_UP_ROUNDS + 1, self.last_round + 1)

    def spec(self) -> dict[str, Any]:
        """Return the spec of a job whose workers add noise and sleep."""
        # A job's last round also writes the result. So there is one more, which is not waited for.
        spec = echo_job(self.sites, self.mb, self.last_round + 1, "sleeping_task:SleepingTask")
        spec["task"]["parameters"]["seconds"] = str(self.train_s)
        return spec | KINDS[self.kind]
