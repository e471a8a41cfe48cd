"""Record what a run depends on besides its job, so that runs of different code are not averaged."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import hash_file
from fedcore.tasks.code_digest import hash_code

if TYPE_CHECKING:
    from fedcore.spec import FederatedJob


def read_inputs(job: FederatedJob, job_dir: Path) -> dict[str, str]:
    """Return checksums of the code and the initial weights, and the data directory, by name.

    Other installed libraries and the contents of data files are not covered.

    Raises
    ------
    OSError, ValueError
        A file cannot be read.
    """
    task = job.spec.task
    inputs = hash_code(task.worker_entrypoint, job_dir)
    if job.spec.strategy is not None:
        inputs |= hash_code(job.spec.strategy.entrypoint, job_dir)
    if task.initial_weights:
        inputs["the initial weights"] = hash_file(Path(task.initial_weights))
    if data := os.environ.get("FEDCORE_DATA"):
        inputs["FEDCORE_DATA"] = str(Path(data).resolve())
    return inputs
