"""Hold up a job in one way at a time, and ask ``fedcore why``: ``python -m bench bottlenecks``.

Each job is the script of `bench.disks.timeline` at two sites, with everything else fast.
"""

from __future__ import annotations

import contextlib
import subprocess
from typing import TYPE_CHECKING, Any, NamedTuple

from bench.disks.hardware import Hardware
from bench.disks.timeline import ScriptTimes, script_job
from bench.emulation.comparison import time_limit
from bench.emulation.job import start_job
from bench.emulation.long_links import LINKS_NEED
from bench.emulation.namespaces import enter_namespaces
from bench.emulation.slow_disk import DISKS_NEED
from bench.emulation.workload import Workload
from bench.harness.figures import tell
from bench.harness.job import FEDCORE
from fedcore.protocol.events import RoundClosed
from fedcore.protocol.idle_time import IdleCause

if TYPE_CHECKING:
    from pathlib import Path

_SITES = 2
_MEGABYTES = 20
_TRAIN_SECONDS = 15
_RARE_CHECKPOINTS_SECONDS = 3600


class _Bottleneck(NamedTuple):
    """What slows down a job. 0 sets no limit."""

    mbit: float = 0
    evaluate_s: float = 0
    coordinator_mb_per_s: float = 0
    site_mb_per_s: float = 0


BOTTLENECKS = {
    IdleCause.LINK: _Bottleneck(mbit=12),
    IdleCause.EVALUATION: _Bottleneck(evaluate_s=25),
    IdleCause.COORDINATOR_DISK: _Bottleneck(coordinator_mb_per_s=0.8),
    IdleCause.WORKER_DISK: _Bottleneck(site_mb_per_s=2),
}


def measure_bottlenecks(kind: str, timeout_seconds: int) -> dict[str, Any]:
    """Return what ``why`` says of each job. Exit if it names a wrong cause."""
    enter_namespaces(DISKS_NEED, LINKS_NEED)
    workload = Workload(kind=kind, sites=_SITES, mb=_MEGABYTES, train_s=_TRAIN_SECONDS, rounds=1)
    if kind == "masked":
        workload = workload._replace(sites=_SITES + 1)  # the fewest that masks allow
    found = {}
    for cause, bottleneck in BOTTLENECKS.items():
        with time_limit(timeout_seconds):
            closed, text = _run(workload, bottleneck)
        tell(f"{cause}: {text}")
        if closed.idle is None or closed.idle.cause is not cause:
            raise SystemExit(
                f"the job was held up by {cause}, but the coordinator found {closed.idle}"
            )
        found[cause.value] = closed.idle.model_dump(mode="json") | {"why": text}
    return found


def _run(workload: Workload, bottleneck: _Bottleneck) -> tuple[RoundClosed, str]:
    """Return the end of a job's last measured round, and what ``why`` says then."""
    script = ScriptTimes(bottleneck.evaluate_s, _RARE_CHECKPOINTS_SECONDS)
    coordinator = Hardware(bottleneck.coordinator_mb_per_s, 0, bottleneck.mbit, rtt_ms=20)
    sites = coordinator._replace(disk_mb_per_s=bottleneck.site_mb_per_s)
    with contextlib.ExitStack() as stack:
        disks = [stack.enter_context(sites.site_disk(workload)) for _ in range(workload.sites)]
        job = stack.enter_context(
            start_job(
                script_job(workload, script),
                links=stack.enter_context(coordinator.links(workload)),
                coordinator_volume=stack.enter_context(coordinator.coordinator_disk(workload)).path,
                site_volumes=[disk.path for disk in disks],
            )
        )
        job.wait_for_commit(workload.last_round)
        *_, closed = job.coordinator.events_of(RoundClosed)
        return closed, _ask_why(job.coordinator.run_dir)


def _ask_why(run_dir: Path) -> str:
    done = subprocess.run([*FEDCORE, "why", run_dir], capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"fedcore why has failed: {done.stderr}")
    return " ".join(done.stdout.split())
