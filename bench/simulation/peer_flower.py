"""Run `bench.simulation.small_clients` in Flower 1.42's simulation.

Its arguments are ``CLIENTS PER_ROUND ROUNDS``, and it prints the seconds for a round. Each core
trains one client at a time, nothing is evaluated, and a small first round starts Ray's actors.
"""

from __future__ import annotations

import os
import sys
import time
from importlib import import_module
from typing import Any

import torch

from bench.simulation.small_clients import images, network, train_epoch


def _train(message: Any, context: Any) -> Any:
    app = import_module("flwr.app")
    torch.set_num_threads(1)
    model = network()
    (inputs, labels) = images(int(context.node_config["partition-id"]))
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    train_epoch(model, inputs, labels)
    reply = {
        "arrays": app.ArrayRecord(model.state_dict()),
        "metrics": app.MetricRecord({"num-examples": len(labels)}),
    }
    return app.Message(app.RecordDict(reply), reply_to=message)


def round_seconds(clients: int, per_round: int, rounds: int) -> float:
    os.environ |= {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0"}
    client = import_module("flwr.clientapp").ClientApp()
    server = import_module("flwr.serverapp").ServerApp()
    client.train()(_train)
    seconds: list[float] = []

    def count_replies(replies: list[Any], _weight: str) -> Any:
        return import_module("flwr.app").MetricRecord({"replies": len(replies)})

    def serve(grid: Any, _context: Any) -> None:
        arrays = import_module("flwr.app").ArrayRecord(network().state_dict())
        for sampled, count in (
            (min(4 * len(os.sched_getaffinity(0)), clients), 1),
            (per_round, rounds),
        ):
            strategy = import_module("flwr.serverapp.strategy").FedAvg(
                fraction_train=1 / clients,
                min_train_nodes=sampled,
                fraction_evaluate=0.0,
                min_available_nodes=clients,
                train_metrics_aggr_fn=count_replies,
            )
            began = time.monotonic()
            result = strategy.start(grid, arrays, num_rounds=count)
            replies = [metrics["replies"] for metrics in result.train_metrics_clientapp.values()]
            if replies == [sampled] * count:
                seconds.append((time.monotonic() - began) / count)

    server.main()(serve)
    backend = {
        "client_resources": {"num_cpus": 1, "num_gpus": 0},
        "init_args": {"include_dashboard": False},
    }
    import_module("flwr.simulation").run_simulation(server, client, clients, backend_config=backend)
    if len(seconds) < 2:
        sys.exit("some of Flower's clients have failed")
    return seconds[-1]


if __name__ == "__main__":
    print(f"round_s={round_seconds(*map(int, sys.argv[1:]))}")
