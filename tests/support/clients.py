"""Drive a client, or a process of simulated clients, without a coordinator."""

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Activity
from fedcore.client.options import WorkerOptions
from fedcore.protocol.messages import Order, Welcome


def welcome(**changes):
    return Welcome(
        **{
            "session": "",
            "run_id": "run",
            "index": 0,
            "heartbeat_seconds": 5,
            "replicas": 40,
            "seed": 0,
            "parameters": {},
        }
        | changes
    )


def options(folder, **changes):
    return WorkerOptions(
        coordinator="http://localhost", entrypoint="a:b", state_dir=folder, **changes
    )


def train(client, weights, number=1, **order):
    return client.train(
        Order(kind="train", round=number, **order),
        WeightsFile.encode(weights),
        Activity(number),
    )
