"""Check that the installed Flower works as the adapter expects.

Run it with ``python -m fedcore.integrations.flower.self_test``.

A small app of each API runs with FedCore's mean and with Flower's own aggregation. Both must give
the known model and metrics.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from fedcore.integrations.flower import versions
from fedcore.integrations.flower.detection import PYPROJECT
from fedcore.integrations.flower.errors import FlowerAppError
from fedcore.integrations.flower.node import FlowerNode
from fedcore.integrations.flower.project import FlowerProject
from fedcore.integrations.flower.server_app import ServerRun
from fedcore.integrations.flower.strategy import AnyStrategy, StockFedAvg
from fedcore.strategy import run_in_process
from fedcore.tasks.context import Context

_NODES = 2
_ROUNDS = 2
_EXPECTED = {"model": [1.5], "mean": 2.25, "largest": 2.5}
"""Node i has 1 + 2i examples and adds i to the model, so each round adds 0.75. Its score is the
model plus i."""
_PROJECT = """
[tool.flwr.app.components]
serverapp = "fedcore.integrations.flower.self_test:{api}_server"
clientapp = "fedcore.integrations.flower.self_test:{api}_client"
"""


class _Client(NumPyClient):  # type: ignore[misc]  # Flower is not installed where types are checked
    def __init__(self, context: Any) -> None:
        self.index = context.node_config["partition-id"]

    def fit(self, parameters: Any, config: Any) -> Any:  # noqa: ARG002 - the signature of the method
        return [parameters[0] + self.index], 1 + 2 * self.index, {}

    def evaluate(self, parameters: Any, config: Any) -> Any:  # noqa: ARG002 - as above
        return 0.0, 1 + 2 * self.index, {"score": parameters[0].item() + self.index}


def _summarize(results: Any) -> dict[str, float]:
    examples = [count for count, _ in results]
    scores = [metrics["score"] for _, metrics in results]
    return {"mean": float(np.average(scores, weights=examples)), "largest": max(scores)}


def _answer(message: Any, context: Any) -> Any:
    client = _Client(context)
    arrays = message.content["arrays"].to_numpy_ndarrays()
    if message.metadata.message_type == "train":
        arrays, examples, metrics = client.fit(arrays, {})
    else:
        _, examples, metrics = client.evaluate(arrays, {})
    content = {
        "arrays": ArrayRecord(arrays),
        "metrics": MetricRecord(metrics | {"num-examples": examples}),
    }
    return Message(RecordDict(content), reply_to=message)


def _serve(grid: Any, _context: Any) -> None:
    def summarize(replies: Any, key: str) -> Any:
        results = [(reply["metrics"][key], reply["metrics"]) for reply in replies]
        return MetricRecord(_summarize(results))

    strategy = FedAvg(evaluate_metrics_aggr_fn=summarize)
    strategy.start(grid, ArrayRecord([np.zeros(1)]), num_rounds=_ROUNDS)


def _components(context: Any) -> Any:  # noqa: ARG001 - Flower checks the signature
    strategy = LegacyFedAvg(
        initial_parameters=ndarrays_to_parameters([np.zeros(1)]),
        evaluate_metrics_aggregation_fn=_summarize,
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=_ROUNDS))


message_client = ClientApp()
message_client.train()(_answer)
message_client.evaluate()(_answer)
message_server = ServerApp()
message_server.main()(_serve)

legacy_client = ClientApp(lambda context: _Client(context).to_client())
legacy_server = ServerApp(server_fn=_components)


def _check(project: FlowerProject, strategy: type[StockFedAvg | AnyStrategy]) -> None:
    """Run the test app with one of the adapters, and raise an error unless its result is right."""
    settings = ServerRun(project, {}, _NODES).begin()
    if not settings.is_stock:
        raise FlowerAppError(f"FedAvg was not recognized: {settings.each_reply_reason}")
    nodes = [
        FlowerNode(project.load("clientapp"), {}, Context(index, _NODES, seed=0))
        for index in range(_NODES)
    ]
    summary = settings.summarize(_NODES, needs_each_reply=strategy.needs_each_reply)
    run = run_in_process(strategy, nodes, parameters={"settings": summary})
    final_metrics = run.metrics[run.rounds]
    result = {
        "model": run.weights["0"].tolist(),
        "mean": final_metrics.get("mean"),
        "largest": final_metrics.get("largest"),
    }
    if result != _EXPECTED:
        raise FlowerAppError(
            f"{project.components['serverapp']} with {strategy.__name__} gives {result} instead of "
            f"{_EXPECTED}"
        )


def main() -> None:
    """Run the apps, and raise an error if one fails or has a wrong result."""
    versions.NEWEST = (sys.maxsize, 0)  # or the strategies would start this test again
    with tempfile.TemporaryDirectory(prefix="fedcore-flower-") as folder:
        sys.path.insert(0, folder)
        for api in ("message", "legacy"):
            Path(folder, PYPROJECT).write_text(_PROJECT.format(api=api), "utf-8")
            for strategy in (StockFedAvg, AnyStrategy):
                _check(FlowerProject.find(), strategy)


if __name__ == "__main__":
    main()
