import warnings

from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from sklearn.exceptions import ConvergenceWarning

from sklearn_app.task import create_model, load_data

app = ClientApp()


@app.train()
def train(message, context):
    (x, y), _ = load_data(
        context.node_config["partition-id"], context.node_config["num-partitions"]
    )
    model = create_model(
        message.content["arrays"].to_numpy_ndarrays(), context.run_config["max-iter"]
    )
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        model.fit(x, y)
    content = RecordDict(
        {
            "arrays": ArrayRecord([model.coef_, model.intercept_]),
            "metrics": MetricRecord({"num-examples": len(y)}),
        }
    )
    return Message(content, reply_to=message)


@app.evaluate()
def evaluate(message, context):
    _, (x, y) = load_data(
        context.node_config["partition-id"], context.node_config["num-partitions"]
    )
    accuracy = create_model(message.content["arrays"].to_numpy_ndarrays()).score(x, y)
    return Message(
        RecordDict({"metrics": MetricRecord({"accuracy": accuracy, "num-examples": len(y)})}),
        reply_to=message,
    )
