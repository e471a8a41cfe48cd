"""All that FedCore knows about Slurm. With another launcher, these functions have no effect.

An allocation is known by its job name, which ``srun`` takes from the environment. So the launcher
may be a script that calls ``srun``.
"""

from __future__ import annotations

import math
import os
import re
import shutil
import subprocess
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

_COMMAND_SECONDS = 15.0
_GPU_DEVICE = re.compile(r"nvidia(\d+)")
_OWN_VARIABLES = ("SLURM", "SRUN_", "PMI_", "PMIX_")
_TIME_LEFT = re.compile(r"(?:(\d+)-)?(?:(\d+):)?(\d+):(\d+)")
_REMEDIES = {
    "invalid partition": "choose a partition that sinfo lists",
    "invalid account": "choose an account that `sacctmgr show associations` lists for this user",
    "invalid qos": "choose a QOS that `sacctmgr show associations` lists for this user",
    "time limit is invalid": "set --time to at most the partition's limit, which sinfo shows",
    "node configuration is not available": "ask for no more than one node of the partition has",
    "invalid generic resource": "ask for GPUs as `sinfo -o %G` names them",
    "execve()": "install Python and FedCore in a folder that the nodes have at the same path",
    "unable to contact slurm": "ask whether Slurm is down; the site tries again by itself",
}


class QueueEntry(NamedTuple):
    """What Slurm says about an allocation."""

    reason: str = ""
    """Why it has not started, such as ``Priority``."""
    seconds_left: float = math.inf


# -- beside the worker -----------------------------------------------------------------------------


def request_variables(name: str) -> dict[str, str]:
    """Return the variables that make ``srun`` start a single process under this job name."""
    return {"SLURM_JOB_NAME": name, "SLURM_NTASKS": "1"}


def look_up(name: str) -> QueueEntry:
    """Return an allocation's entry in the queue, or a blank one."""
    output = _run("squeue", "--noheader", "--format=%L %r", *_select(name)) or ""
    time_left, _, reason = output.strip().partition("\n")[0].partition(" ")
    if reason == "None":  # the scheduler has not looked at it yet
        reason = "Pending"
    clock = _TIME_LEFT.fullmatch(time_left)
    if clock is None:  # such as UNLIMITED
        return QueueEntry(reason)
    days, hours, minutes, seconds = (int(part or 0) for part in clock.groups())
    return QueueEntry(reason, ((days * 24 + hours) * 60 + minutes) * 60 + seconds)


def cancel(name: str) -> bool:
    """Cancel an allocation, queued or running, if there is one. Return False if Slurm is silent."""
    return _run("scancel", *_select(name)) is not None


def find_remedy(output: str) -> str:
    """Return what to do about the output of an ``srun`` that has failed, or an empty string."""
    matches = (remedy for text, remedy in _REMEDIES.items() if text in output.lower())
    return next(matches, "")


def _select(name: str) -> list[str]:
    return [f"--name={name}", f"--user={os.getuid()}"]


def _run(program: str, *arguments: str) -> str | None:
    """Return a program's output; None if it has failed, and empty if it is not installed."""
    if shutil.which(program) is None:
        return ""
    # A user's defaults, such as SCANCEL_PARTITION, would select other jobs.
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SQUEUE_", "SCANCEL_"))
    }
    try:
        return subprocess.run(
            [program, *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_COMMAND_SECONDS,
            check=True,
        ).stdout
    except (OSError, subprocess.SubprocessError):
        return None


# -- on the node -----------------------------------------------------------------------------------


def find_fault(name: str, environment: Mapping[str, str]) -> str:
    """Return what is wrong with the options of the allocation that this process is in, if any."""
    if "SLURM_STEP_ID" not in environment:
        return ""
    if environment.get("SLURM_JOB_NAME") != name:
        return "the site finds its allocations by their names; remove --job-name from the launcher"
    if environment.get("SLURM_STEP_NUM_TASKS", "1") != "1":
        return "the launcher has to start one task on one node; remove --ntasks and --nodes"
    return ""


def select_devices(devices: Sequence[Path], environment: Mapping[str, str]) -> list[Path]:
    """Return the policy's devices without the GPUs of other allocations, or of larger nodes."""
    if "SLURM_STEP_ID" not in environment:
        return list(devices)
    allocated = environment.get("SLURM_STEP_GPUS", "").split(",")
    selected = []
    for device in devices:
        gpu = _GPU_DEVICE.fullmatch(device.name)
        if gpu is None or gpu[1] in allocated:
            selected.append(device)
    return selected


def child_variables(environment: Mapping[str, str], *, is_confined: bool) -> dict[str, str]:
    """Return the environment for a job's code.

    Lightning, Accelerate and MPI would take Slurm's variables for the layout of their processes.
    """
    variables = {
        name: value for name, value in environment.items() if not name.startswith(_OWN_VARIABLES)
    }
    # CUDA numbers the GPUs that it can open, and a sandbox has only the allocated ones.
    if is_confined and "SLURM_STEP_GPUS" in environment:
        gpus = len(environment["SLURM_STEP_GPUS"].split(","))
        variables["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, range(gpus)))
    return variables
