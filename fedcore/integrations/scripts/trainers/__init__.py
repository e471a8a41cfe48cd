"""`federate`: let the trainer of Hugging Face, Lightning or Keras take part in a job.

Read `training` first, which has what the frameworks share. Each of the other modules adapts one
framework.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from fedcore.integrations.scripts.script_side.link import current_job
from fedcore.integrations.scripts.trainers.training import refuse

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.tasks.torch.sharing import Share

_T = TypeVar("_T")
_TRAINER_CLASSES = {
    "transformers": "Trainer",
    "lightning.pytorch": "Trainer",
    "pytorch_lightning": "Trainer",
    "keras": "Model",
}


def federate(
    trainer: _T,
    *,
    samples: int | None = None,
    evaluate: Callable[..., Any] | None = None,
    share: Share | None = None,
    agree: object = None,
) -> _T:
    """Let a trainer's next ``train()`` or ``fit()`` take part in the job that runs this script.

    Without a job, do nothing.

    The call then lasts for the whole job, whatever epochs or steps the script asks for. Between
    rounds, the global model is loaded and evaluated on the trainer's validation data; at the end,
    the model holds the final global model. The optimizer, the schedule and the order of the data
    continue from round to round, and survive a restart. The trainers of Hugging Face and Lightning
    can use several processes (``task.script.processes``). See docs/guides/scripts.md.

    Parameters
    ----------
    trainer : transformers.Trainer, lightning.Trainer or keras.Model
        The object whose ``train()`` or ``fit()`` the script calls next.
    samples : int, optional
        This worker's weight in the mean, such as its number of tokens. By default, the length of
        its training data, or for a stream, the rows of a round.
    evaluate : callable () or (model) -> dict, optional
        Evaluates the global model in place of the trainer's validation, as in `fedcore.epochs`. It
        returns the number of validation samples as ``"samples"``, and the metrics, which may be
        statistics of `fedcore.metrics`. Its argument is the model that the trainer trains. It may
        call ``predict`` of a Keras model or of Hugging Face's trainer, but not run Lightning's.
    share : "all", "trainable", patterns, or callable (name, tensor) -> bool, optional
        Which tensors of a PyTorch model are sent; see `fedcore.epochs`. Of a Keras model, all
        weights are sent.
    agree : JSON-like value, or mapping of names to such values, optional
        What must be equal at all sites, such as a vocabulary; see `fedcore.epochs`.

    Returns
    -------
    trainer
        The same object.

    Raises
    ------
    TypeError
        ``trainer`` is none of these, or ``evaluate`` is not callable.
    TaskSetupError
        Raised here, or by ``train()`` or ``fit()``, for an option that cannot take effect in a job,
        such as early stopping.
    """
    package = _find_package(trainer)
    if evaluate is not None and not callable(evaluate):
        raise TypeError(f"evaluate must be a function, not {type(evaluate).__name__}")
    job = current_job()
    if job is None:
        return trainer
    options = {"samples": samples, "evaluate": evaluate, "share": share, "agree": agree}
    # Each module imports its framework.
    if package == "transformers":
        from fedcore.integrations.scripts.trainers import transformers

        transformers.federate(trainer, options)
    elif package == "keras":
        from fedcore.integrations.scripts.trainers import keras

        refuse(job.processes > 1, "Keras with several processes", "remove task.script.processes")
        keras.federate(trainer, options)
    else:
        from fedcore.integrations.scripts.trainers import lightning

        lightning.federate(trainer, package, options)
    return trainer


def _find_package(trainer: object) -> str:
    """Return the package of the framework that a trainer belongs to, without importing any."""
    for base in type(trainer).__mro__:
        for package, class_name in _TRAINER_CLASSES.items():
            if base.__name__ == class_name and base.__module__.startswith(f"{package}."):
                return package
    raise TypeError(
        "federate takes a transformers or Lightning Trainer, or a Keras model, not "
        f"{type(trainer).__name__}"
    )
