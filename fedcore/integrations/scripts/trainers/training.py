"""What the trainers of all frameworks share: the epochs of a job, the length of a schedule, and the
wording of refusals.
"""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count
from fedcore.integrations.scripts.loop import ROUNDING, Loop, current_job
from fedcore.integrations.scripts.schedules import with_schedules
from fedcore.metrics import ratio
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from fedcore.tasks import Evaluated
    from fedcore.tasks.torch.sharing import Share

EARLY_STOPPING = "one worker cannot end a job; remove it, and use spec.evaluation.patience"
RESUMING = (
    "a job keeps the state of its workers itself; remove it, and use spec.task.initialWeights to "
    "start from a model"
)
NO_LENGTH = "a job counts samples and epochs; use data with a length"
ONE_PROCESS = (
    "fedcore.federate supports one process for each worker; use one device, or a loop over "
    "fedcore.epochs"
)


def refuse(condition: object, option: str, advice: str) -> None:
    """Raise `TaskRefusedError` if ``condition`` is true."""
    if condition:
        raise TaskRefusedError(f"{option} cannot be used in a federated job: {advice}")


def require(package: str, owner: Any, *attributes: str) -> None:
    """Raise `TaskSetupError` if the installed version of a package lacks attributes that are not
    public.
    """
    if missing := [name for name in attributes if not hasattr(owner, name)]:
        raise TaskSetupError(
            f"fedcore.federate does not support this version of {package}, which has no "
            f"{missing[0]}; see docs/reference/scripts.md"
        )


def job_epochs() -> float:
    """Return the job's rounds times its maximum number of epochs per round."""
    job = current_job()
    if job is None or job.epochs is None:
        raise TaskSetupError(
            "fedcore.federate needs the length of the job, which the coordinator has not sent"
        )
    return job.epochs


def own_folder(folder: str) -> str:
    """Return a subfolder for this worker if the job has several, which may share a disk.

    A baseline gets a folder of its own.
    """
    job = current_job()
    if job is not None and job.writable:
        return job.writable[0] + "/output" + os.path.abspath(folder)  # noqa: PTH100 - as below
    return (
        folder
        if job is None or (job.index, job.replicas) == (0, 1)
        else os.path.join(folder, f"worker-{job.index}")  # noqa: PTH118 - may be a URL
    )


def weighted(metrics: Mapping[str, Any], samples: int) -> dict[str, Any]:
    """Return the metrics of one of several validation sets, so that they are pooled by that set's
    own number of samples.
    """
    return {
        name: ratio(value * samples, samples)
        if isinstance(value, float) and math.isfinite(value)
        else value
        for name, value in metrics.items()
    }


class Training(Loop):
    """The loop of a trainer, whose learning rate schedule must be as long as the job.

    Parameters
    ----------
    model : object
        Its weights are sent, and replaced by the global model.
    kept : sequence
        Objects with ``state_dict`` and ``load_state_dict``, and ``DataLoader`` objects. They become
        client state.
    samples : int
        Number of training samples.
    schedule : (str, float) or None
        The option that gives the length of the learning rate schedule, and that length in epochs.
        None: any number of epochs will do.
    evaluate : callable () -> Evaluated, or None
    share : Share or None
        Which tensors of a PyTorch model are sent.
    whole_epochs : bool
        Whether the trainer cannot train a fraction of an epoch.

    Raises
    ------
    TaskSetupError
        The job has more epochs than the schedule.
    """

    def __init__(
        self,
        model: Any,
        kept: Sequence[Any],
        *,
        samples: int,
        schedule: tuple[str, float] | None,
        evaluate: Callable[[], Evaluated] | None,
        share: Share | None = None,
        whole_epochs: bool = True,
    ) -> None:
        self._schedule = schedule
        self._check_schedule(job_epochs(), TaskRefusedError)
        kept = with_schedules(kept, None if schedule is None else schedule[1])
        super().__init__(
            model, *kept, samples=samples, evaluate=evaluate, share=share, whole_epochs=whole_epochs
        )

    def __iter__(self) -> Iterator[int]:
        for epoch in super().__iter__():
            # A job can be extended while it runs. A restart then gives the script the new length.
            self._check_schedule(self.trained + self.fraction, TaskSetupError)
            yield epoch

    def _check_schedule(self, epochs: float, error: type[TaskSetupError]) -> None:
        if self._schedule is not None and 0 <= self._schedule[1] < epochs - ROUNDING:
            option, length = self._schedule
            raise error(
                f"the job has {count(epochs, 'epoch')}, but the learning rate schedule covers "
                f"only {length:g}; set {option} to {math.ceil(epochs - ROUNDING)} and make the "
                "schedule as long, or reduce spec.rounds"
            )
