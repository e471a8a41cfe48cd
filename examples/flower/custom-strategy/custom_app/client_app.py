from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from custom_app import task

app = ClientApp()


@app.train()
def train(message, context):
    (x, y), _ = task.load_data(context.node_config["partition-id"])
    progress = context.state.setdefault("progress", MetricRecord({"trainings": 0}))
    progress["trainings"] += 1
    model = task.train(
        message.content["arrays"].to_numpy_ndarrays(),
        x,
        y,
        message.content["config"]["lr"] / progress["trainings"],
    )
    metrics = MetricRecord({"train_loss": task.test(model, x, y)[0], "num-examples": len(y)})
    return Message(RecordDict({"arrays": ArrayRecord(model), "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    _, (x, y) = task.load_data(context.node_config["partition-id"])
    loss, accuracy = task.test(message.content["arrays"].to_numpy_ndarrays(), x, y)
    return Message(
        RecordDict(
            {"metrics": MetricRecord({"loss": loss, "accuracy": accuracy, "num-examples": len(y)})}
        ),
        reply_to=message,
    )
