from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.serverapp import ServerApp


def mean_accuracy(results):
    return {
        "accuracy": sum(examples * metrics["accuracy"] for examples, metrics in results)
        / sum(examples for examples, _ in results)
    }


def server_fn(context):
    strategy = FedAvg(
        on_fit_config_fn=lambda server_round: {
            "lr": context.run_config["learning-rate"] / server_round
        },
        evaluate_metrics_aggregation_fn=mean_accuracy,
    )
    return ServerAppComponents(
        strategy=strategy, config=ServerConfig(num_rounds=context.run_config["num-server-rounds"])
    )


app = ServerApp(server_fn=server_fn)
