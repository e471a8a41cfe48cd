"""What the trainers of all frameworks share: the job's epochs, output folders and refusals."""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.text import count
from fedcore.integrations.scripts.script_side.loop import ROUNDING, Loop, current_job
from fedcore.integrations.scripts.script_side.schedules import with_schedules
from fedcore.metrics import ratio
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

EARLY_STOPPING = "one worker cannot end a job; remove it, and use spec.evaluation.patience"
RESUMING = (
    "a job keeps the state of its workers itself; remove it, and use spec.task.initialWeights to "
    "start from a model"
)
NO_LENGTH = "a job counts samples and epochs; use data with a length"
JOB_DECIDES_LENGTH = (
    "the job decides how long to train; remove it, and set spec.rounds and spec.workload.epochs"
)
REPLACES_GLOBAL_MODEL = "it would replace the global model with a local one; remove it"


def refuse(condition: object, option: str, advice: str) -> None:
    """Raise `TaskRefusedError` if ``condition`` is true."""
    if condition:
        raise TaskRefusedError(f"{option} cannot be used in a federated job: {advice}")


def refuse_stop(should_stop: object) -> None:
    """Raise `TaskRefusedError` if one of the script's callbacks has asked the trainer to stop."""
    refuse(should_stop, "a callback that stops training", EARLY_STOPPING)


def require(requirement: str, owner: Any, *attributes: str) -> None:
    """Raise `TaskRefusedError` if the installed version of a package lacks private attributes."""
    for name in attributes:
        if not hasattr(owner, name):
            raise TaskRefusedError(
                f"fedcore.federate needs {requirement}, and the installed version has no {name}; "
                "see docs/reference/scripts.md"
            )


def check_processes(trainer_processes: int, hint: str) -> None:
    """Raise `TaskRefusedError` unless the trainer uses exactly the processes of the worker.

    With more, it would start processes that cannot reach the job. With fewer, each process would
    train on all data by itself.
    """
    job = current_job()
    assert job is not None
    if trainer_processes != job.processes:
        raise TaskRefusedError(
            f"the trainer uses {count(trainer_processes, 'process', 'processes')}, but the worker "
            f"has started {job.processes}; set task.script.processes; {hint}"
        )


def job_epochs() -> float:
    """Return the job's rounds times its epochs per round."""
    job = current_job()
    if job is None or job.epochs is None:
        raise TaskSetupError(
            "fedcore.federate needs the length of the job, which the coordinator has not sent"
        )
    return job.epochs


def worker_folder(folder: str) -> str:
    """Return where this worker writes what the script directs to a folder."""
    job = current_job()
    assert job is not None
    if job.is_export:
        return folder
    # A baseline must not overwrite the job's files, and can write only to its sandbox.
    if job.writable:
        return job.writable[0] + "/output" + os.path.abspath(folder)  # noqa: PTH100 - as below
    if job.index == 0 and job.replicas == 1:
        return folder
    # Several workers may share a disk.
    return os.path.join(folder, f"worker-{job.index}")  # noqa: PTH118 - may be a URL


def weighted(value: Any, samples: int) -> Any:
    """Return a metric of one of several validation sets, to be pooled by that set's own size."""
    if isinstance(value, float) and math.isfinite(value):
        return ratio(value * samples, samples)
    return value


class Schedule(NamedTuple):
    """The length of a learning rate schedule."""

    option: str
    """The trainer's option that sets it."""
    epochs: float
    """Negative if it has no end."""


class Training(Loop):
    """The loop of a trainer, whose learning rate schedule must be as long as the job.

    Parameters
    ----------
    model : object
        Its weights are sent, and replaced by the global model.
    objects : sequence
        Objects with ``state_dict`` and ``load_state_dict``, and ``DataLoader`` objects. They become
        client state.
    schedule : Schedule or None
        None if any number of epochs will do.
    **options
        Those of `Loop`.

    Raises
    ------
    TaskSetupError
        The job has more epochs than the schedule.
    """

    def __init__(
        self, model: Any, objects: Sequence[Any], schedule: Schedule | None, **options: Any
    ) -> None:
        self._schedule = schedule
        self._check_schedule(job_epochs(), TaskRefusedError)
        length = None if schedule is None else schedule.epochs
        super().__init__(model, *with_schedules(objects, length), **options)

    def __iter__(self) -> Iterator[int]:
        for epoch in super().__iter__():
            # A job can be extended while it runs. A restart then gives the script the new length.
            self._check_schedule(self.trained + self.fraction, TaskSetupError)
            yield epoch

    def _check_schedule(self, epochs: float, error: type[TaskSetupError]) -> None:
        schedule = self._schedule
        if schedule is not None and 0 <= schedule.epochs < epochs - ROUNDING:
            raise error(
                f"the job has {count(epochs, 'epoch')}, but the learning rate schedule covers "
                f"only {schedule.epochs:g}; set {schedule.option} to "
                f"{math.ceil(epochs - ROUNDING)} and make the schedule as long, or reduce "
                "spec.rounds"
            )
