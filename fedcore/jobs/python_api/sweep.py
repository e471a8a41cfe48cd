"""``fedcore.sweep``. It calls the command, because a user's own process cannot be forked safely."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Literal

from fedcore.jobs.python_api.errors import RunError
from fedcore.jobs.sweep.settings import SETTINGS_FILE, format_axis
from fedcore.jobs.sweep.table import SweepTable
from fedcore.supervision.processes import COMMAND

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


def sweep(
    project: Path | str = ".",
    *,
    grid: Mapping[str, Iterable[object]] | None = None,
    settings: Mapping[str, Mapping[str, object]] | None = None,
    seeds: Iterable[int] = (),
    changes: Mapping[str, object] | None = None,
    simulate: bool = False,
    output: Path | str | None = None,
    on: Literal["local", "kubernetes"] = "local",
    parallel: int | None = None,
    namespace: str | None = None,
    context: str | None = None,
    upload_data: bool = False,
) -> SweepTable:
    """Run a job with several settings and seeds, as ``fedcore sweep`` does.

    See docs/guides/sweeps.md.

    Parameters
    ----------
    project : path or str
        A job file, or its folder.
    grid : mapping, optional
        Values by field, such as ``{"spec.workload.epochs": [1, 5]}``. All combinations are run.
    settings : mapping, optional
        Changes by name, such as ``{"FedAvg": {}, "FedProx": {"spec.workload.proximalMu": 0.01}}``.
        Without a grid, the default is the project's sweep.yaml.
    seeds : iterable of int, optional
        By default, only the job's seed.
    changes : mapping, optional
        Values of fields for all runs, such as ``{"spec.rounds": 5}``.
    simulate : bool, default False
        Whether to train the workers as simulated clients.
    output : path or str, optional
        Folder for the runs. Those in it that have ended are kept. Default: ``runs/sweep-<job>``.
    on : {"local", "kubernetes"}, default "local"
        Where the jobs run.
    parallel : int, optional
        Number of jobs at a time on a cluster; by default 4.
    namespace, context : str, optional
        The namespace and the kubeconfig context of a cluster. By default, the current ones.
    upload_data : bool, default False
        Whether a cluster may get files that look like data or trained models.

    Returns
    -------
    list of dict
        The rows of table.csv, shown as a table. Its attribute ``runs`` has those of runs.csv. A run
        that fails is counted in the column ``failed``, and raises nothing.

    Raises
    ------
    TypeError
        The grid has a string in place of a list.
    RunError
        A setting is invalid, or the cluster cannot be reached.
    """
    options = {
        "seeds": ",".join(map(str, seeds)),
        "output": output,
        "on": on,
        "parallel": parallel,
        "namespace": namespace,
        "context": context,
    }
    arguments = [f"--{name}={value}" for name, value in options.items() if value is not None]
    if simulate:
        arguments.append("--simulate")
    if upload_data:
        arguments.append("--upload-data")
    for path, values in (grid or {}).items():
        if isinstance(values, str):
            raise TypeError(f"the grid needs a list of values for {path}, not a string")
        arguments.append(f"--grid={format_axis(path, list(values))}")
    for path, value in (changes or {}).items():
        is_json = value is None or isinstance(value, (dict, list, tuple, bool))
        arguments.append(f"--set={path}={json.dumps(value) if is_json else value}")

    with TemporaryDirectory() as folder:
        if settings is not None:
            file = Path(folder, SETTINGS_FILE)
            file.write_text(json.dumps(settings, default=str, ensure_ascii=False), "utf-8")
            arguments.append(f"--settings={file}")
        return _call([str(project), *arguments], Path(folder, "runs.json"))


def _call(arguments: Sequence[str], result_file: Path) -> SweepTable:
    """Run the command, and pass its progress on to wherever this process prints."""
    command = [*COMMAND, "sweep", "--json", *arguments]
    said = ""
    with (
        result_file.open("w") as result,
        subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=result,
            stderr=subprocess.PIPE,
            text=True,
            env=os.environ | {"FEDCORE_LIFELINE_FD": "0"},  # it stops when its stdin is closed
            start_new_session=True,
        ) as process,
    ):
        assert process.stderr is not None
        try:
            for line in process.stderr:
                print(line, end="", file=sys.stderr, flush=True)
                said += line
        except KeyboardInterrupt:
            process.terminate()
            process.stderr.read()
            raise
    if not result_file.stat().st_size:
        raise RunError(said.strip())
    return SweepTable(json.loads(result_file.read_bytes()))
