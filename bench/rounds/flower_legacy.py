"""The job of `bench.harness.echo` with Flower's deprecated ``start_server`` and ``start_client``.

Its arguments are ``server ADDRESS WORKERS ROUNDS`` or ``client ADDRESS STEP``. The server reads
initial.npz, and writes final.npz and the time after each round.
"""

import sys
import time
from typing import Any

import numpy as np
from flwr.client import NumPyClient, start_client
from flwr.common import NDArrays, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerConfig, start_server
from flwr.server.strategy import FedAvg


class EchoClient(NumPyClient):  # type: ignore[misc]  # Flower is in another environment
    def __init__(self, step: float) -> None:
        self._step = step

    def fit(self, tensors: NDArrays, _config: object) -> tuple[NDArrays, int, dict[str, Any]]:
        for tensor in tensors:
            np.add(tensor, self._step, out=tensor)
        return tensors, 100, {}


def serve(address: str, workers: int, rounds: int) -> None:
    times = []

    class TimedFedAvg(FedAvg):  # type: ignore[misc]  # as above
        # Unlike an `evaluate_fn`, this does not make Flower decode the model in every round.
        def evaluate(self, server_round: int, parameters: object) -> None:
            times.append(time.monotonic())
            if server_round == rounds:
                np.savez("final.npz", *parameters_to_ndarrays(parameters))

    initial = ndarrays_to_parameters(list(np.load("initial.npz").values()))
    strategy = TimedFedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=workers,
        min_available_clients=workers,
        accept_failures=False,
        initial_parameters=initial,
    )
    start_server(server_address=address, config=ServerConfig(rounds), strategy=strategy)
    np.save("times.npy", times)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["server", address, workers, rounds]:
            serve(address, int(workers), int(rounds))
        case ["client", address, step]:
            start_client(server_address=address, client=EchoClient(float(step)).to_client())
