"""The job of `bench.harness.echo` as a Flower app, for the deployment runtime.

The server reads initial.npz, and writes final.npz and the time after each round.
"""

import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp


def train(message: Message, context: Context) -> Message:
    tensors = message.content["arrays"].to_numpy_ndarrays()
    for tensor in tensors:
        np.add(tensor, context.node_config["step"], out=tensor)
    reply = {"arrays": ArrayRecord(tensors), "metrics": MetricRecord({"num-examples": 100})}
    return Message(RecordDict(reply), reply_to=message)


def serve(grid: Grid, context: Context) -> None:
    from flwr.serverapp.strategy import FedAvg  # at the top, each client process would import it

    folder = Path(context.run_config["folder"])
    workers = context.run_config["workers"]
    initial = ArrayRecord(list(np.load(folder / "initial.npz").values()))
    times: list[float] = []
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=workers, min_available_nodes=workers)
    result = strategy.start(
        grid,
        initial,
        num_rounds=context.run_config["rounds"],
        evaluate_fn=lambda *_: times.append(time.monotonic()),
    )
    np.savez(folder / "final.npz", *result.arrays.to_numpy_ndarrays())
    np.save(folder / "times.npy", times)


client = ClientApp()
client.train()(train)
server = ServerApp()
server.main()(serve)
