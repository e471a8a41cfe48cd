"""What the trainers of all frameworks share: the steps of each epoch, the length of a schedule, and the wording of refusals."""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.loop import Loop, current_job
from fedcore.integrations.scripts.pace import ROUNDING, EpochCounter
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from fedcore.tasks import Evaluated
    from fedcore.tasks.torch.sharing import Share

EARLY_STOPPING = "one worker cannot end a job; remove it, and use spec.evaluation.patience"
RESUMING = "a job keeps the state of its workers itself; remove it, and use spec.task.initialWeights to start from a model"
NO_LENGTH = "a job counts samples and epochs; use data with a length"
ONE_PROCESS = "fedcore.federate supports one process for each worker; use one device, or a loop over fedcore.epochs"


def refuse(condition: object, option: str, advice: str) -> None:
    """Raise `TaskSetupError` if ``condition`` is true."""
    if condition:
        raise TaskSetupError(f"{option} cannot be used in a federated job: {advice}")


def require(package: str, owner: Any, *attributes: str) -> None:
    """Raise `TaskSetupError` if the installed version of a package lacks attributes that are not public."""
    if missing := [name for name in attributes if not hasattr(owner, name)]:
        raise TaskSetupError(f"fedcore.federate does not support this version of {package}, which has no {missing[0]}; see docs/scripts.md")


def job_epochs() -> float:
    """Return the job's rounds times its maximum number of epochs per round."""
    job = current_job()
    if job is None or job.epochs is None:
        raise TaskSetupError("fedcore.federate needs the length of the job, which a relay does not pass on to its devices")
    return job.epochs


def own_folder(folder: str) -> str:
    """Return a subfolder for this worker if the job has several, which may share a disk."""
    job = current_job()
    return folder if job is None or (job.index, job.replicas) == (0, 1) else os.path.join(folder, f"worker-{job.index}")  # noqa: PTH118 - may be a URL


class Training:
    """The epochs of a job, counted in steps of the optimizer. Iterating yields the number of each epoch, partial ones included.

    Parameters
    ----------
    model : object
        Its weights are sent, and replaced by the global model.
    kept : sequence
        Objects with ``state_dict`` and ``load_state_dict``, which become client state.
    samples : int
        Number of training samples.
    steps_per_epoch : int
        Number of steps in a whole epoch.
    schedule : (str, float) or None
        The option that gives the length of the learning rate schedule, and that length in epochs. None: any number of epochs will do.
    evaluate : callable () -> Evaluated, or None
    loaders : sequence of DataLoader
        Their generators become client state.
    share : Share or None
        Which tensors of a PyTorch model are sent.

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
        steps_per_epoch: int,
        schedule: tuple[str, float] | None,
        evaluate: Callable[[], Evaluated] | None,
        loaders: Sequence[Any] = (),
        share: Share | None = None,
    ) -> None:
        self._steps_per_epoch, self._schedule = steps_per_epoch, schedule
        self._done = EpochCounter()
        self.steps = 0
        """Number of steps in the current epoch."""
        self._check_schedule(job_epochs())
        self._loop = Loop(model, *kept, *loaders, self._done, samples=samples, evaluate=evaluate, share=share)

    def __iter__(self) -> Iterator[int]:
        for epoch in self._loop:
            self._check_schedule(self._done.epochs + self._loop.fraction)  # a job can be extended while it runs
            self.steps = self._done.steps_for(self._loop.fraction, self._steps_per_epoch)
            yield epoch

    @property
    def partial(self) -> bool:
        """Whether the current epoch ends before the data does."""
        return self.steps < self._steps_per_epoch

    @property
    def whole_epochs(self) -> int:
        """The number of whole epochs that the earlier ones add up to."""
        return self._done.whole_epochs

    @property
    def completes_epoch(self) -> bool:
        """Whether the current epoch increases `whole_epochs`."""
        return self._done.completes_epoch(self._loop.fraction)

    def report(self, done: float) -> bool:
        """Report the fraction of the current epoch that is done, and return whether the result is still wanted."""
        return bool(self._loop.report(done))

    def end_epoch(self, loss: float | None) -> None:
        """Count the current epoch, and report its mean training loss."""
        self._done.add(self._loop.fraction, self.steps)
        self._loop.log(loss=loss)

    def _check_schedule(self, epochs: float) -> None:
        if self._schedule is not None and 0 <= self._schedule[1] < epochs - ROUNDING:
            option, length = self._schedule
            raise TaskSetupError(
                f"the job has {epochs:g} epochs, but the learning rate schedule is made for {length:g}; "
                f"set {option} to {math.ceil(epochs - ROUNDING)} and make the schedule as long, or reduce spec.rounds"
            )
