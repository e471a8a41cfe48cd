"""Turn a project and a join string into the options of a worker's process."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.data_path import data_of_worker
from fedcore._util.files.sync import write_atomically
from fedcore._util.text import count
from fedcore.engine.membership import silence_seconds
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.code_identity import identify_code
from fedcore.jobs.local.data_use import names_data_variable
from fedcore.jobs.local.environment import DATA_VARIABLE, data_directory, worker_variables
from fedcore.jobs.local.job_files import find_job_file, read_project
from fedcore.spec.loading import InvalidJobError, check_draft

if TYPE_CHECKING:
    from fedcore.jobs.machines.join import Join

JOIN_VARIABLE = "FEDCORE_JOIN"
_SPARE_SECONDS = 10
"""How much longer a worker waits for its place than its predecessor may be silent."""


class WorkerStart(NamedTuple):
    """How to start the process."""

    arguments: list[str]
    """The words after ``fedcore``. They contain no secret."""
    environment: dict[str, str]
    state_dir: Path


def prepare_worker(
    project: Path, join: Join, state_dir: Path | None, *, needs_data: bool = True
) -> WorkerStart:
    """Check a project and its data, store the worker's token, and return how to start the worker.

    Raises
    ------
    JobError
        The job is invalid, its data is missing, or the state directory cannot be written.
    """
    file = find_job_file(project)
    try:
        job = check_draft(read_project(file))
    except InvalidJobError as error:
        message = f"{count(len(error.problems), 'problem')} in {file}; nothing was started"
        raise JobError(message, problems=error.problems) from None
    job_dir = file.resolve().parent
    spec = job.spec
    data = data_of_worker(data_directory(spec), join.index)
    if data is not None and not data.exists():
        raise JobError(f"{data} does not exist; name this worker's data with --data")
    # Such a script may fall back on sample data, as the templates do, and the job would succeed.
    if data is None and needs_data and spec.task.script and names_data_variable(job_dir):
        raise JobError(
            f"the script reads {DATA_VARIABLE}, but this worker has no data; pass --data PATH, or "
            "--no-data to train on what the script uses without"
        )

    state_dir = (state_dir or _default_state_dir(job.metadata.name, join)).absolute()
    options = {
        "coordinator": f"https://{join.address}",
        "fingerprint": join.fingerprint,
        "token-file": _store_token(state_dir, join),
        "index": join.index,
        "entrypoint": spec.task.worker_entrypoint,
        "job-dir": job_dir,
        "code": identify_code(spec, job_dir) or "",
        "state-dir": state_dir,
        "place-seconds": silence_seconds(spec.workers.replicas) + _SPARE_SECONDS,
        "job": job.metadata.name,
    }
    environment = os.environ | worker_variables(spec)
    environment.pop(JOIN_VARIABLE, None)  # the task, and whatever it logs, must not get it
    if data is not None:
        environment[DATA_VARIABLE] = str(data.absolute())
    arguments = ["worker", *(f"--{name}={value}" for name, value in options.items())]
    return WorkerStart(arguments, environment, state_dir)


def _default_state_dir(job_name: str, join: Join) -> Path:
    """Return a folder for this run alone, which depends on no working directory."""
    base = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state")
    # Each run has a certificate of its own.
    return base / "fedcore" / f"{job_name}-{join.fingerprint[:8]}"


def _store_token(state_dir: Path, join: Join) -> Path:
    file = state_dir / f".worker-{join.index}.token"
    try:
        state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(file, join.token, mode=0o600)
    except OSError as error:
        raise JobError(
            f"cannot keep the worker's state in {state_dir}: {error.strerror}; choose another "
            "folder with --state-dir"
        ) from None
    return file
