"""The task of ``python -m bench heart``: logistic regression on one hospital's patients, with one
output for each of five folds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from torch.nn import functional

from bench.evaluation.heart import FOLDS, read_hospitals
from fedcore.tasks import TorchTask

if TYPE_CHECKING:
    from fedcore.tasks import Context


def task(context: Context) -> TorchTask:
    """Create the task of one hospital."""
    assert context.data_dir is not None
    features, folds, outcomes = read_hospitals(context.data_dir, context.seed)[context.index]
    data = features.astype(np.float32), folds, outcomes.astype(np.float32)
    return TorchTask(
        module=lambda: torch.nn.Linear(features.shape[1], FOLDS),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.25),
        schedule=lambda rounds: 1 / (1 + rounds / 5),
        loss=functional.binary_cross_entropy_with_logits,
        forward=_out_of_fold,
        train_data=data,
        eval_data=data,
        batch_size=16,
        metrics=["roc_auc"],
    )


def _out_of_fold(
    module: torch.nn.Module, batch: list[torch.Tensor]
) -> tuple[torch.Tensor, torch.Tensor]:
    """Train each output on the other folds, and evaluate it on its own."""
    features, folds, outcomes = batch
    logits = module(features)
    own = functional.one_hot(folds, FOLDS).bool()
    used = ~own if module.training else own
    return logits[used], outcomes[:, None].expand_as(logits)[used]
