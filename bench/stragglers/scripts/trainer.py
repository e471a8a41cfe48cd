"""A regression with the trainer of Hugging Face or Lightning, whose steps sleep."""

import sys
import time

import torch

import fedcore

framework = sys.argv[1]
step_seconds = float(sys.argv[2].split(",")[int(sys.argv[3])])
inputs = torch.randn(320, 3)
data = [{"inputs": row, "labels": row.sum(0, keepdim=True)} for row in inputs]
net = torch.nn.Linear(3, 1)


def compute_loss(inputs, labels):
    time.sleep(step_seconds)
    return (net(inputs) - labels).square().mean()


if framework == "transformers":
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net

        def forward(self, inputs, labels):
            return {"loss": compute_loss(inputs, labels)}

    arguments = TrainingArguments("output", save_strategy="no", disable_tqdm=True)
    fedcore.federate(Trainer(Model(), arguments, train_dataset=data)).train()
else:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch, _index):
            return compute_loss(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    trainer = lightning.Trainer(logger=False, enable_checkpointing=False, enable_progress_bar=False)
    fedcore.federate(trainer).fit(Module(), torch.utils.data.DataLoader(data, 8, shuffle=True))
