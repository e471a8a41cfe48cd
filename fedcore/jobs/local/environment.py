"""The environment variables and the data of workers outside of Kubernetes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.process.launcher import Launcher, limit_threads
from fedcore.jobs.errors import JobError

if TYPE_CHECKING:
    from fedcore.spec import Spec

DATA_VARIABLE = "FEDCORE_DATA"


def worker_variables(spec: Spec) -> dict[str, str]:
    """Return the variables that ``workers.env`` adds to the environment of this process."""
    try:
        variables = spec.workers.expand_env(os.environ)
    except ValueError as error:  # only with the values from the shell
        raise JobError(f"spec.workers.env: {error}") from None
    # The job's path is often that of a cluster, so --data takes precedence.
    if os.environ.get(DATA_VARIABLE):
        variables.pop(DATA_VARIABLE, None)
    # The other libraries follow this setting, as they do in a pod.
    if "OMP_NUM_THREADS" in variables:
        limit_threads(variables)
    return variables


def choose_launcher(spec: Spec, launcher: Launcher | None) -> Launcher | None:
    """Return the launcher for the processes that run a job's task.

    Libraries read their variables when they are imported, which a fork server has already done.
    """
    variables = worker_variables(spec)
    return Launcher(variables=variables) if variables else launcher


def data_directory(spec: Spec | None = None) -> Path | None:
    """Return the path of the data, from ``--data`` or ``FEDCORE_DATA``, or else from the job.

    It may contain ``{index}``.
    """
    folder = os.environ.get(DATA_VARIABLE)
    if not folder and spec is not None:
        folder = worker_variables(spec).get(DATA_VARIABLE)
    return Path(folder) if folder else None
