"""A `TorchTask` whose model, batches and options are drawn from the job's seed."""

import random
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import default_collate

from fedcore import metrics
from fedcore.tasks import TorchTask


@dataclass(frozen=True, slots=True)
class DataclassBatch:
    inputs: Tensor
    labels: Tensor


class TupleBatch(NamedTuple):
    inputs: Tensor
    labels: Tensor


class PlainBatch:
    def __init__(self, inputs, labels):
        self.inputs = inputs
        self.labels = labels


BATCH_TYPES = [DataclassBatch, TupleBatch, PlainBatch, SimpleNamespace]


def batches_of(batch_type):
    """Return the options of a task whose batches have this type."""

    def collate(samples):
        inputs, labels = default_collate(samples)
        return batch_type(inputs=inputs, labels=labels)

    def forward(module, batch):
        return module(batch.inputs), batch.labels

    return {"collate_fn": collate, "forward": forward}


def records(count, seed=0):
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return inputs + seed, inputs[:, :3].argmax(1)


def accuracy_by_numpy(output, target):
    return {"accuracy": (output.numpy().argmax(1) == target.numpy()).mean()}


def hits_by_numpy(output, target):
    return metrics.ratio((output.numpy().argmax(1) == target.numpy()).sum(), len(target))


def task(context):
    choose = random.Random(context.seed).choice
    normalization = choose([nn.Identity, nn.BatchNorm1d, nn.LayerNorm])
    trains_first_layer = choose([True, True, False])
    dropout = float(context.parameters.get("dropout", 0.3))
    device = context.parameters.get("device")

    def module():
        first = nn.Linear(4, 6, bias=False).requires_grad_(trains_first_layer)
        return nn.Sequential(
            first, normalization(6), nn.Tanh(), nn.Dropout(dropout), nn.Linear(6, 3)
        )

    class_weights = torch.tensor([1.0, 2.0, 3.0])
    own_weights = class_weights.to(device or context.device)
    losses = [
        nn.CrossEntropyLoss(class_weights),
        partial(functional.cross_entropy, weight=class_weights),
        lambda output, target: functional.cross_entropy(output, target, own_weights),
    ]
    optimizers = [partial(torch.optim.SGD, lr=0.1, momentum=0.9), torch.optim.AdamW]
    return TorchTask(
        module=module,
        optimizer=choose(optimizers),
        loss=choose(losses),
        train_data=records(8 + 4 * context.index, context.index),
        eval_data=records(30, context.index),
        batch_size=4,
        eval_batch_size=16,
        share=choose(["all", "trainable", "4.*"]),
        schedule=choose([None, lambda rounds: 0.9**rounds]),
        keep_optimizer_state=choose([False, True]),
        clip_norm=choose([None, 0.5]),
        metrics=choose([None, ["f1"], accuracy_by_numpy, {"hits": hits_by_numpy}]),
        device=device,
        **choose([{}, *map(batches_of, BATCH_TYPES)]),
    )
