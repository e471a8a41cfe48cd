"""Run `bench.simulation.small_clients` in pfl-research 0.6, alone or under ``torchrun``.

Its arguments are ``CLIENTS PER_ROUND ROUNDS``, and it prints the seconds for a round after the
warm-up. Nothing is evaluated in the measured rounds.
"""

from __future__ import annotations

import os
import sys
import time
from functools import lru_cache
from importlib import import_module
from typing import Any

import torch
from torch import nn

from bench.simulation.small_clients import BATCH, RATE, WARM_UP, images, network

# pfl is in another environment, where mypy cannot see it.
simulate = import_module("pfl.aggregate.simulate")
weighting = import_module("pfl.aggregate.weighting")
fedavg = import_module("pfl.algorithm.federated_averaging")
algorithm = import_module("pfl.algorithm.base")
callback = import_module("pfl.callback.base")
data = import_module("pfl.data.federated_dataset")
dataset = import_module("pfl.data.dataset")
hyperparam = import_module("pfl.hyperparam.base")
metrics = import_module("pfl.metrics")
models = import_module("pfl.model.pytorch")


class _Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = network()

    def loss(self, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(self.layers(inputs), labels.long())

    @torch.no_grad()
    def metrics(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, Any]:
        return {
            "loss": metrics.Weighted(self.loss(inputs, labels).item() * len(labels), len(labels))
        }


def round_seconds(clients: int, per_round: int, rounds: int) -> float:
    ended: list[float] = []

    class Clock(callback.TrainingProcessCallback):  # type: ignore[name-defined, misc]  # imported above
        def after_central_iteration(self, *_given: Any, **_named: Any) -> tuple[bool, Any]:
            ended.append(time.monotonic())
            return False, metrics.Metrics()

    torch.manual_seed(0)
    module = _Classifier()
    sampler = import_module("pfl.data.sampling").get_user_sampler("random", list(range(clients)))
    users = data.FederatedDataset(
        lru_cache(1000)(lambda client: dataset.Dataset(images(int(client)), user_id=str(client))),
        sampler,
    )
    total = WARM_UP + rounds
    fedavg.FederatedAveraging().run(
        algorithm_params=algorithm.NNAlgorithmParams(
            central_num_iterations=total,
            evaluation_frequency=total + 1,
            train_cohort_size=per_round,
            val_cohort_size=0,
        ),
        backend=simulate.SimulatedBackend(
            training_data=users, val_data=None, postprocessors=[weighting.WeightByDatapoints()]
        ),
        model=models.PyTorchModel(
            module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0)
        ),
        model_train_params=hyperparam.NNTrainHyperParams(
            local_num_epochs=1, local_learning_rate=RATE, local_batch_size=BATCH
        ),
        model_eval_params=hyperparam.NNEvalHyperParams(local_batch_size=None),
        callbacks=[Clock()],
        send_metrics_to_platform=False,
    )
    return (ended[-1] - ended[WARM_UP - 1]) / rounds


if __name__ == "__main__":
    seconds = round_seconds(*map(int, sys.argv[1:]))
    if os.environ.get("RANK", "0") == "0":
        print(f"round_s={seconds}")
