"""The small simulation of the sweep. ``python task.py RATE SEED`` runs it in Flower."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn

CLIENTS = 8
ROUNDS = 5
BATCH_SIZE = 16


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 3))


def records(index: int) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(192, 20, generator=torch.Generator().manual_seed(index))
    return inputs, inputs[:, :3].argmax(dim=1)


def task(context: Any) -> Any:
    from fedcore.tasks import TorchTask  # Flower's Python may lack it

    rate = float(context.parameters["rate"])
    return TorchTask(
        module=network,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=rate),
        loss=nn.CrossEntropyLoss(),
        train_data=records(context.index),
        batch_size=BATCH_SIZE,
    )


def run_in_flower(rate: float, seed: int) -> None:
    app = import_module("flwr.app")

    def train(message: Any, context: Any) -> Any:
        model = network()
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        inputs, labels = records(int(context.node_config["partition-id"]))
        optimizer = torch.optim.SGD(model.parameters(), lr=rate)
        for batch in torch.randperm(len(labels)).chunk(len(labels) // BATCH_SIZE):
            optimizer.zero_grad()
            nn.CrossEntropyLoss()(model(inputs[batch]), labels[batch]).backward()
            optimizer.step()
        metrics = app.MetricRecord({"num-examples": len(labels), "trained": 1})
        reply = {"arrays": app.ArrayRecord(model.state_dict()), "metrics": metrics}
        return app.Message(app.RecordDict(reply), reply_to=message)

    def serve(grid: Any, _context: Any) -> None:
        torch.manual_seed(seed)
        fedavg = import_module("flwr.serverapp.strategy").FedAvg
        strategy = fedavg(fraction_evaluate=0.0, min_train_nodes=CLIENTS)
        result = strategy.start(grid, app.ArrayRecord(network().state_dict()), num_rounds=ROUNDS)
        if len(result.train_metrics_clientapp) != ROUNDS:
            raise RuntimeError("Flower's clients have failed")

    client = import_module("flwr.clientapp").ClientApp()
    client.train()(train)
    server = import_module("flwr.serverapp").ServerApp()
    server.main()(serve)
    backend = {"client_resources": {"num_cpus": 1}, "init_args": {"include_dashboard": False}}
    import_module("flwr.simulation").run_simulation(server, client, CLIENTS, backend_config=backend)


if __name__ == "__main__":
    run_in_flower(float(sys.argv[1]), int(sys.argv[2]))
