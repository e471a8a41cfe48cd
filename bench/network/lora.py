"""Measure the transferred bytes of a transformer with LoRA: ``python -m bench lora``.

Needs transformers and peft.

The model has the size of BERT-base, with random weights. The result is relative to the size of the
weights that are trained.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from bench.network.wire import measure_wire
from fedcore.tasks import TorchTask

if TYPE_CHECKING:
    from fedcore.tasks import Context

ENTRYPOINT = "bench.network.lora:task"


def model() -> torch.nn.Module:
    """Return the model, with adapters of rank 8 in the attention of each layer."""
    from peft import LoraConfig, TaskType, get_peft_model
    from transformers import BertConfig, BertForSequenceClassification

    adapted: torch.nn.Module = get_peft_model(
        BertForSequenceClassification(BertConfig()), LoraConfig(task_type=TaskType.SEQ_CLS, r=8)
    )
    return adapted


def task(context: Context) -> TorchTask:
    """Train on one batch of random texts."""
    random = torch.Generator().manual_seed(context.index)
    return TorchTask(
        module=model,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=1e-3),
        loss=None,
        share="trainable",
        train_data={
            "input_ids": torch.randint(1000, (8, 16), generator=random),
            "labels": torch.randint(2, (8,), generator=random),
        },
    )


def measure_lora(workers: int) -> dict[str, Any]:
    """Return what `measure_wire` finds for this task."""
    parameters = list(model().parameters())
    trained = sum(parameter.nbytes for parameter in parameters if parameter.requires_grad)
    found = measure_wire(workers, trained / 1e6, tls=False, entrypoint=ENTRYPOINT)
    return {
        **found,
        "model_mb": sum(parameter.nbytes for parameter in parameters) / 1e6,
    }
