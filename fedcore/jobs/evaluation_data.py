"""Keep ``fedcore evaluate --data`` from presenting a result that is about other data.

Code from a notebook often has the path of its data built in. It would evaluate its usual
validation rows again, and their score would be shown as that of a test set.
"""

from __future__ import annotations

import math
import os
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fedcore.jobs.errors import JobError
from fedcore.jobs.local.data_use import may_learn_path
from fedcore.jobs.local.environment import DATA_VARIABLE
from fedcore.protocol.events import SiteEvaluated, UpdateReceived, VersionEvaluated
from fedcore.protocol.run_files import EVENTS
from fedcore.reporting.write_report import read_summary
from fedcore.runs.event_reader import read_events
from fedcore.spec.loading import check_draft, read_job

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.jobs.evaluation_project import EvaluationProject
    from fedcore.jobs.interface import Messenger

_RELATIVE_TOLERANCE = 1e-6
"""Two evaluations of the same rows may add their batches in another order."""


def provide_data(
    data: Path, project: EvaluationProject, overrides: Sequence[tuple[str, str]]
) -> dict[str, str]:
    """Return the environment variables that give an evaluation its data.

    Raises
    ------
    JobError
        There is no data, or the job's script cannot learn its path.
    """
    if _is_empty(data):
        raise JobError(f"--data: {data} is empty; name the file or folder with the data")
    variables = {DATA_VARIABLE: str(data.absolute())}
    task = check_draft(read_job(project.file, overrides)).spec.task
    # A built-in analysis always reads the path.
    if task.analysis is not None:
        return variables

    # 1. The code may learn the path in a way that no worker can observe.
    if may_learn_path(task, data, project.code):
        return variables

    # 2. Otherwise, a task has to ask its context, and a script needs the placeholder.
    if task.script is None:
        return variables | {"FEDCORE_MUST_READ_DATA": "1"}
    raise JobError(
        f"{task.script.path} would not evaluate {data}, because none of its arguments is that "
        "path; let it take the path as an argument, and pass that with "
        "--set 'spec.task.script.args=[\"{data}\"]'"
    )


def _is_empty(data: Path) -> bool:
    """Return whether a file has no content, or a folder has only folders and hidden files."""
    if not data.is_dir():
        return data.stat().st_size == 0
    for folder, subfolders, names in os.walk(data):
        has_file = any(not name.startswith(".") for name in names)
        # The walk does not follow links, which could form a cycle.
        has_link = any(Path(folder, name).is_symlink() for name in subfolders)
        if has_file or has_link:
            return False
    return True


class _Result(NamedTuple):
    """The metrics of a model on the data of ``owner``."""

    owner: str
    samples: int | None
    metrics: Mapping[str, float]

    def equals(self, other: _Result) -> bool:
        """Return whether both have the same samples, and agree in all metrics that they share."""
        shared = self.metrics.keys() & other.metrics.keys()
        if self.samples != other.samples or not shared:
            return False
        return all(
            math.isclose(self.metrics[name], other.metrics[name], rel_tol=_RELATIVE_TOLERANCE)
            for name in shared
        )


def warn_of_known_result(
    trained_run: Path, run_dir: Path, *, messenger: Messenger, best: bool
) -> None:
    """Warn if the evaluation in ``run_dir`` repeats a result of the run that trained the model."""
    evaluations = list(read_events(run_dir / EVENTS, SiteEvaluated))
    if not evaluations:
        return
    result = _Result("", evaluations[-1].samples, evaluations[-1].metrics)
    summary = read_summary(trained_run)
    version = summary.best.round if best and summary.best else summary.rounds_completed
    known = next(filter(result.equals, _list_results(trained_run, version)), None)
    remedy = "check that your code reads the path that --data names"
    if known is not None:
        messenger.say(
            f"warning: the samples and metrics equal those of {known.owner} in the training run, "
            f"so this is probably not a test on new data; {remedy}"
        )
        return

    # Secure aggregation hides each worker's metrics, but not the number of its samples.
    for update in read_events(trained_run / EVENTS, UpdateReceived):
        if update.eval_samples == result.samples and not update.metrics:
            messenger.say(
                f"warning: the evaluation had as many samples as {update.worker} in the training "
                f"run, so this may not be a test on new data; {remedy}"
            )
            return


def _list_results(run_dir: Path, version: int) -> Iterator[_Result]:
    """Yield what a run has recorded about one of its models."""
    for event in read_events(run_dir / EVENTS, SiteEvaluated, UpdateReceived, VersionEvaluated):
        match event:
            case SiteEvaluated(model="federated", site=str(site)) if event.version == version:
                yield _Result(site, event.samples, event.metrics)
            # Each worker evaluates the model from which it trains.
            case UpdateReceived() if event.base_version == version:
                yield _Result(event.worker, event.eval_samples, event.metrics)
            case VersionEvaluated() if event.version == version:
                yield _Result("the validation data", event.samples, event.metrics)
