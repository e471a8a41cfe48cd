"""What the trainers of all frameworks share: the job's epochs, output folders and refusals."""

from __future__ import annotations

import math
import os
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.text import count
from fedcore.integrations.scripts.script_side.link import current_job
from fedcore.integrations.scripts.script_side.loop import ROUNDING, Loop
from fedcore.integrations.scripts.script_side.schedules import with_schedules
from fedcore.metrics import ratio
from fedcore.protocol.messages import MAX_METRICS
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from fedcore.integrations.scripts.messages import ScriptJob, ScriptSnapshot, ScriptWork

EARLY_STOPPING = "one worker cannot end a job; remove it, and use spec.evaluation.patience"
RESUMING = (
    "a job keeps the state of its workers itself; remove it, and use spec.task.initialWeights to "
    "start from a model"
)
REPLACES_GLOBAL_MODEL = "it would replace the global model with a local one; remove it"


class Refusals:
    """Collects the options that cannot take effect in a job, to report all of them at once."""

    def __init__(self) -> None:
        self._problems: list[str] = []

    def add(self, condition: object, option: str, advice: str) -> None:
        """Note an option if ``condition`` is true."""
        if condition:
            self._problems.append(f"{option} cannot be used in a federated job: {advice}")

    def add_stream(self, is_stream: object) -> None:
        """Note data without a length, unless the job counts steps."""
        has_no_steps = trainer_job().steps is None
        self.add(is_stream and has_no_steps, "data without a length", "set spec.workload.steps")

    def check(self) -> None:
        """Raise `TaskRefusedError` if any option has been noted."""
        if self._problems:
            raise TaskRefusedError("; also, ".join(self._problems))


def refuse(condition: object, option: str, advice: str) -> None:
    """Raise `TaskRefusedError` if ``condition`` is true."""
    refusals = Refusals()
    refusals.add(condition, option, advice)
    refusals.check()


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


def trainer_job() -> ScriptJob:
    """Return the job, which has a length."""
    job = current_job()
    if job is None or job.length is None:
        raise TaskSetupError(
            "fedcore.federate needs the length of the job, which the coordinator has not sent"
        )
    return job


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


def metric_name(logged_name: str) -> str:
    """Return a metric's name in the job, such as ``rewards_mean`` for ``rewards/mean``."""
    return re.sub(r"\W+", "_", logged_name)


def limit_metrics(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return as many of a trainer's metrics as a report can have, starting with the losses."""
    names = sorted(metrics, key=lambda name: (name != "loss", not name.endswith("_loss")))
    return {name: metrics[name] for name in names[:MAX_METRICS]}


class Schedule(NamedTuple):
    """The length of a learning rate schedule."""

    option: str
    """The trainer's option that sets it."""
    length: float
    """Negative if it has no end."""
    unit: str
    """``epoch`` or ``step``."""


class Training(Loop):
    """The loop of a trainer, whose learning rate schedule must be as long as the job.

    The trainer calls `BatchLoop.note_step` after each step.

    Parameters
    ----------
    model : object
        Its weights are sent, and replaced by the global model.
    objects : sequence
        Objects with ``state_dict`` and ``load_state_dict``, and ``DataLoader`` objects. They become
        client state.
    schedules : iterable of Schedule
        Empty if the job may have any length.
    steps_per_epoch : int or None
        None for a stream.
    options : mapping
        The arguments of `fedcore.federate`. Those that are not None override the ``defaults``.
    **defaults
        Further arguments of `Loop`.

    Raises
    ------
    TaskSetupError
        The job is longer than a schedule.
    """

    def __init__(
        self,
        model: Any,
        objects: Sequence[Any],
        schedules: Iterable[Schedule],
        steps_per_epoch: int | None,
        options: Mapping[str, Any],
        **defaults: Any,
    ) -> None:
        self.job = trainer_job()
        self.steps_per_epoch = steps_per_epoch
        # A schedule without an end has a negative length.
        self._finite_schedules = [schedule for schedule in schedules if schedule.length >= 0]
        self._check_schedules(self.job.length or 0, error=TaskRefusedError)
        given_options = {name: value for name, value in options.items() if value is not None}
        loop_options = defaults | given_options
        # This number is only compared with that of a saved state, to notice a changed schedule.
        length = sum(schedule.length for schedule in self._finite_schedules)
        super().__init__(model, *with_schedules(objects, length), **loop_options)
        self.batches.each_batch_is_step = False  # the trainer calls `note_step` instead

    def count_samples(self) -> int | None:
        """Return None, because a trainer gives the number if its data has a length."""
        return None

    def begin_round(self, order: ScriptWork) -> None:
        """Prepare the training, if the schedule covers it."""
        # A job can be extended while it runs. A restart then gives the script the new length.
        round_length = order.epochs if order.steps is None else order.steps
        length_after_round = (self.position.rounds + 1) * round_length
        self._check_schedules(length_after_round, error=TaskSetupError)
        super().begin_round(order)

    def collect(self) -> ScriptSnapshot:
        """Hand over the round's result. The script has no say in what its trainer logs."""
        snapshot = super().collect()
        return replace(snapshot, metrics=limit_metrics(snapshot.metrics))

    def _check_schedules(self, job_length: float, error: type[TaskSetupError]) -> None:
        """Raise ``error`` if a schedule is shorter than ``job_length``, in the job's own unit."""
        job_unit = "epoch" if self.job.steps is None else "step"
        for schedule in self._finite_schedules:
            # Convert the job's length to the unit of the schedule.
            if schedule.unit == job_unit:
                needed = job_length
            elif self.steps_per_epoch is None:
                continue  # the epochs of a stream cannot be counted in advance
            elif schedule.unit == "step":
                needed = job_length * self.steps_per_epoch
            else:
                needed = job_length / self.steps_per_epoch
            if schedule.length < needed - ROUNDING:
                raise error(
                    f"the job has {count(needed, schedule.unit)}, but the learning rate schedule "
                    f"covers only {schedule.length:g}; set {schedule.option} to "
                    f"{math.ceil(needed - ROUNDING)} and make the schedule as long, or reduce "
                    "spec.rounds"
                )
