"""`federate`: let the trainer of Hugging Face, Lightning or Keras take part in a job, by adding one
line to a script.

Read `training` first, which has what the frameworks share. Each of the other modules adapts one
framework.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from fedcore.integrations.scripts.loop import current_job
from fedcore.integrations.scripts.trainers.training import ONE_PROCESS, refuse

if TYPE_CHECKING:
    from fedcore.tasks.torch.sharing import Share

_T = TypeVar("_T")


def federate(trainer: _T, *, share: Share | None = None) -> _T:
    """Let the next ``train()`` or ``fit()`` of a trainer take part in the job that runs this
    script.

    Without a job, do nothing.

    The call then lasts for the whole job, whatever number of epochs the script asks for. Between
    rounds, the global model is loaded and evaluated on the trainer's validation data; at the end,
    the model holds the final global model. The optimizer, the schedule and the order of the data
    continue from round to round, and survive a restart. See docs/guides/scripts.md.

    Parameters
    ----------
    trainer : transformers.Trainer, lightning.Trainer or keras.Model
        The object whose ``train()`` or ``fit()`` the script calls next.
    share : "all", "trainable", patterns, or callable (name, tensor) -> bool, optional
        Which tensors of a PyTorch model are sent; see `fedcore.epochs`. Of a Keras model, all
        weights are sent.

    Returns
    -------
    trainer
        The same object.

    Raises
    ------
    TypeError
        ``trainer`` is none of these.
    TaskSetupError
        Raised by ``train()`` or ``fit()`` for an option that cannot take effect in a job, such as
        early stopping.
    """
    classes = {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(trainer).__mro__}
    known = {
        ("transformers", "Trainer"),
        ("lightning", "Trainer"),
        ("pytorch_lightning", "Trainer"),
        ("keras", "Model"),
    }
    package = next((package for package, _ in classes & known), None)
    if package is None:
        raise TypeError(
            "federate takes a transformers or Lightning Trainer, or a Keras model, not "
            f"{type(trainer).__name__}"
        )
    if (job := current_job()) is None:
        return trainer
    refuse(
        job.processes > 1 or getattr(trainer, "world_size", 1) > 1,
        "a trainer with several processes",
        ONE_PROCESS,
    )
    if package == "transformers":
        from fedcore.integrations.scripts.trainers import transformers

        transformers.federate(trainer, share)
    elif package == "keras":
        from fedcore.integrations.scripts.trainers import keras

        refuse(
            share not in (None, "all"), "share", "all weights of a Keras model are sent; remove it"
        )
        keras.federate(trainer)
    else:
        from fedcore.integrations.scripts.trainers import lightning

        lightning.federate(
            trainer, "lightning.pytorch" if package == "lightning" else package, share
        )
    return trainer
