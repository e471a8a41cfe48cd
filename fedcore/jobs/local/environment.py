"""The environment variables and the data of workers outside of Kubernetes."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.process.launcher import Launcher, limit_threads

if TYPE_CHECKING:
    from fedcore.spec import Spec

DATA_VARIABLE = "FEDCORE_DATA"
_REFERENCE = re.compile(r"\$\$|\$\(([^)]*)\)")


def worker_variables(spec: Spec) -> dict[str, str]:
    """Return the variables that ``workers.env`` adds to the environment of this process."""
    variables: dict[str, str] = {}
    for entry in spec.workers.env or ():
        if entry.value_from is None:
            variables[entry.name] = _expand(entry.value or "", variables)
        elif entry.name in os.environ:
            variables[entry.name] = os.environ[entry.name]
    # The job's path is often that of a cluster, so --data takes precedence.
    if os.environ.get(DATA_VARIABLE):
        variables.pop(DATA_VARIABLE, None)
    # The other libraries follow this setting, as they do in a pod.
    if "OMP_NUM_THREADS" in variables:
        limit_threads(variables)
    return variables


def _expand(value: str, earlier: dict[str, str]) -> str:
    """Replace ``$(NAME)`` and ``$$`` as Kubernetes does. An unknown name stays as it is."""

    def replace(match: re.Match[str]) -> str:
        if match[0] == "$$":
            return "$"
        return earlier.get(match[1], match[0])

    return _REFERENCE.sub(replace, value)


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
