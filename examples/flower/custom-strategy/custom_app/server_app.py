import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from custom_app import task

app = ServerApp()


class MedianWithMomentum(FedAvg):
    def __init__(self, momentum) -> None:
        super().__init__()
        self.momentum, self.model, self.velocity = momentum, [], [0.0, 0.0]

    def configure_train(self, server_round, arrays, config, grid):
        self.model = arrays.to_numpy_ndarrays()
        config["lr"] *= 0.9
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        models = [reply.content["arrays"].to_numpy_ndarrays() for reply in replies]
        steps = [
            np.median(arrays, axis=0) - old
            for old, *arrays in zip(self.model, *models, strict=True)
        ]
        self.velocity = [
            self.momentum * velocity + step
            for velocity, step in zip(self.velocity, steps, strict=True)
        ]
        return ArrayRecord(
            [old + velocity for old, velocity in zip(self.model, self.velocity, strict=True)]
        ), None


def evaluate_centrally(server_round, arrays):
    loss, accuracy = task.test(arrays.to_numpy_ndarrays(), *task.load_data(999)[0])
    return MetricRecord({"loss": loss, "accuracy": accuracy})


@app.main()
def main(grid, context):
    config = context.run_config
    result = MedianWithMomentum(config["momentum"]).start(
        grid=grid,
        initial_arrays=ArrayRecord(task.initial_model()),
        num_rounds=config["num-server-rounds"],
        train_config=ConfigRecord({"lr": config["learning-rate"]}),
        evaluate_fn=evaluate_centrally,
    )
    np.savez("final_model.npz", *result.arrays.to_numpy_ndarrays())
