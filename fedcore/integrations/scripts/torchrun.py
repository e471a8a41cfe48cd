"""Decide how many processes a script gets, how they are started, and which GPUs they see.

Only the processes that the worker starts are connected to the job. A loop in any other process,
such as a child of ``torch.multiprocessing.spawn``, is refused.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.tasks.errors import InvalidParameterError, TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from fedcore.integrations.scripts.messages import ScriptJob

_MAX_PROCESSES = 64
_MARKER_VARIABLE = "FEDCORE_SCRIPT_MARKER"
"""Is inherited by all descendants of a script. It names the file that one of them creates when its
loop is refused."""
_UNREACHABLE = (
    "the training loop runs in a child process of the script, which cannot reach the job; "
    "instead of mp.spawn, set task.script.processes. If a DataLoader has started that process, "
    'put the script\'s code under `if __name__ == "__main__":`'
)


def requested_processes(parameters: Mapping[str, str]) -> int | None:
    """Return the number of processes that torchrun is to start, or None to run without it."""
    text = os.environ.get("FEDCORE_SCRIPT_PROCESSES") or parameters.get("processes")
    if text is None:
        return None
    if not text.isdecimal() or not 1 <= int(text) <= _MAX_PROCESSES:
        raise InvalidParameterError(
            "processes", text, f"1 to {_MAX_PROCESSES}, also in FEDCORE_SCRIPT_PROCESSES"
        )
    return int(text)


def launcher_arguments(job: ScriptJob) -> list[str]:
    """Return the arguments of ``python`` that precede those of the script's process."""
    if not job.uses_torchrun:
        return []
    return ["-m", "torch.distributed.run", "--standalone", f"--nproc_per_node={job.processes}"]


def launcher_variables(job: ScriptJob) -> dict[str, str]:
    """Return the environment variables that assign GPUs and mark the script's descendants."""
    marker = Path(job.files) / "unreachable"
    marker.unlink(missing_ok=True)  # from an earlier start
    variables = {_MARKER_VARIABLE: str(marker)}
    # At a site or in a pod, all GPUs are this worker's.
    if "FEDCORE_LOCAL_WORKER" in os.environ and (gpus := _visible_gpus()):
        variables["CUDA_VISIBLE_DEVICES"] = ",".join(_share_of_gpus(gpus, job))
    return variables


def _visible_gpus() -> list[str]:
    """Return the names that CUDA has for this process's GPUs, without initializing it."""
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    if listed is not None:
        return listed.replace(",", " ").split()
    # CUDA counts from 0, whatever numbers the device files have.
    return [str(number) for number, _ in enumerate(Path("/dev").glob("nvidia[0-9]*"))]


def _share_of_gpus(gpus: list[str], job: ScriptJob) -> list[str]:
    """Return a worker's GPUs. If there are too few, they are assigned round-robin."""
    # Trainers use every GPU that they see, so under torchrun there must be one for each process.
    count = job.processes if job.uses_torchrun else max(len(gpus) // job.replicas, 1)
    first = job.index * count
    # CUDA accepts no list that has a device twice.
    return [gpus[(first + offset) % len(gpus)] for offset in range(min(count, len(gpus)))]


def refuse_in_child() -> None:
    """Raise `TaskRefusedError` if this process, which has no job, descends from a job's script."""
    if marker := os.environ.get(_MARKER_VARIABLE):
        Path(marker).touch()
        raise TaskRefusedError(_UNREACHABLE)


@contextmanager
def reporting_refused_children() -> Iterator[None]:
    """Raise the error of `refuse_in_child` in the script's own process too, however that ends.

    The worker would otherwise learn only that a child has failed, or that there was no loop.
    """
    try:
        yield
    finally:
        marker = os.environ.get(_MARKER_VARIABLE)
        if marker and Path(marker).exists():
            raise TaskRefusedError(_UNREACHABLE)
