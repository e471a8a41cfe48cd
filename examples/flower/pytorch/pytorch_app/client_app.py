import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from pytorch_app import task

app = ClientApp()


def prepare(message, context):
    model = task.create_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return model, *task.load_data(
        context.node_config["partition-id"], context.node_config["num-partitions"]
    )


@app.train()
def train(message, context):
    model, dataset, _ = prepare(message, context)
    config = message.content["config"]
    torch.manual_seed(1000 * config["server-round"] + context.node_config["partition-id"])
    loss = task.train(model, dataset, config["lr"], context.run_config["batch-size"])
    metrics = MetricRecord({"train_loss": loss, "num-examples": len(dataset)})
    return Message(
        RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}),
        reply_to=message,
    )


@app.evaluate()
def evaluate(message, context):
    model, _, dataset = prepare(message, context)
    metrics = MetricRecord({"accuracy": task.test(model, dataset), "num-examples": len(dataset)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
