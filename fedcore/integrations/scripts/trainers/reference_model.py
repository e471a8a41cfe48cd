"""Refuse a trainer whose reference model is not the model that the job starts from.

TRL's DPO, KTO and GRPO compare the model with what it was when the trainer was created. If the job
starts from other weights, they optimize another objective without an error.
"""

from __future__ import annotations

from typing import Any

import torch

from fedcore.integrations.scripts.checks.erasure import sample_values
from fedcore.tasks.errors import TaskRefusedError

_NEUTRAL_PARTS = {"lora_B", "lora_embedding_A", "ia3_l"}
"""The tensors whose initial values keep a new adapter from having an effect. The others are random,
and may differ between sites."""


class ReferenceCheck:
    """Create it before the first global model is loaded."""

    def __init__(self, trainer: Any) -> None:
        self._parameters = _deciding_parameters(trainer) if _uses_own_start(trainer) else []
        self._own_values = sample_values(self._parameters)

    def check_initial_model(self) -> None:
        """Raise `TaskRefusedError` if the job's first model differs from the script's."""
        if not torch.equal(sample_values(self._parameters), self._own_values):
            raise TaskRefusedError(
                "the trainer's reference model is the model that the script has loaded, but the "
                "job starts from other weights; load those in the script, from the folder that "
                "fedcore export writes, and remove spec.task.initialWeights"
            )


def _uses_own_start(trainer: Any) -> bool:
    """Return whether a trainer has a reference, and it is the model as the script has loaded it."""
    if not hasattr(trainer, "ref_model"):
        return False
    # `beta` is the weight of the distance from the reference in the loss.
    ignores_reference = hasattr(trainer, "beta") and not trainer.beta
    if ignores_reference:
        return False
    # Without a copy, it uses the model without its adapters, or has computed its outputs already.
    if trainer.ref_model is None:
        return True
    # A reference that differs from the model is the script's own choice.
    reference = dict(trainer.ref_model.named_parameters())
    pairs = [(reference.get(name), own) for name, own in trainer.model.named_parameters()]
    return all(
        copy is not None and torch.equal(sample_values([copy]), sample_values([own.to(copy.dtype)]))
        for copy, own in pairs
    )


def _deciding_parameters(trainer: Any) -> list[torch.Tensor]:
    """Return the trained parameters that all sites have to start with."""
    model = trainer.model
    trained = {name: tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    if not hasattr(model, "peft_config"):
        return list(trained.values())
    return [tensor for name, tensor in trained.items() if _NEUTRAL_PARTS & set(name.split("."))]
