"""`fedcore.batches`: the batch loop of a training script, in which a round can end."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar

from fedcore.integrations.scripts.script_side.link import current_job
from fedcore.integrations.scripts.script_side.loop import current_loop
from fedcore.integrations.scripts.script_side.passes import TrainingData
from fedcore.integrations.scripts.script_side.stages import LoopStage

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from fedcore.integrations.scripts.script_side.loop import Loop

_Batch = TypeVar("_Batch")


def batches(loader: Iterable[_Batch]) -> ScriptBatches[_Batch]:
    """Iterate over the batches of an epoch, so that a round can end within that epoch.

    If the script runs alone, this yields exactly what ``loader`` does.

    In a job with ``workload.steps``, the model is exchanged between two batches, and the data goes
    on where it was, also after a restart. With the policy ``balanced``, a slow worker's epoch ends
    early. Either happens only after a whole step of the first optimizer that was passed to
    `epochs`. Without a PyTorch optimizer, each batch is a step. See docs/guides/scripts.md.

    Parameters
    ----------
    loader : iterable
        The training data, such as a ``DataLoader``. Iterate over it once in each epoch of `epochs`,
        or after the first `sync`.

    Returns
    -------
    iterable
        It has the length of ``loader``. Its method ``enumerate(start=0)`` yields each batch with
        its index in the epoch.

    Raises
    ------
    TaskSetupError
        In a job: the script iterates twice in an epoch, or breaks out before the job's last step.

    Examples
    --------
    >>> import fedcore
    >>> import numpy as np
    >>> model = {"w": np.zeros(1)}
    >>> for epoch in fedcore.epochs(1, model, samples=3):
    ...     for index, target in fedcore.batches([1.0, 1.0, 1.0]).enumerate():
    ...         model["w"] += 0.5 * (target - model["w"])
    >>> index, model
    (2, {'w': array([0.875])})
    """
    return ScriptBatches(loader)


class ScriptBatches(Generic[_Batch]):
    """The result of `batches`."""

    def __init__(self, loader: Iterable[_Batch]) -> None:
        self._loader = loader

    def __len__(self) -> int:
        return len(self._loader)  # type: ignore[arg-type]  # a stream raises TypeError, as it should

    def __iter__(self) -> Iterator[_Batch]:
        loop = _training_loop()
        if loop is None:
            return iter(self._loader)
        return loop.batches.iterate(TrainingData(self._loader))

    def enumerate(self, start: int = 0) -> Iterator[tuple[int, Any]]:
        """Yield each batch with its index in the epoch, counted from ``start``."""
        loop = _training_loop()
        batches_done = 0 if loop is None else loop.position.batch
        return enumerate(self, start + batches_done)


def _training_loop() -> Loop | None:
    """Return the job's loop, unless the script is outside of it, or is only evaluating."""
    loop = None if current_job() is None else current_loop()
    if loop is None or loop.stage in {LoopStage.WAITING, LoopStage.LEFT}:
        return None
    return loop
