"""With ``workload.proximalMu``, the trainers of Lightning and Hugging Face equal a plain loop."""

import pytest

from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.tasks import Context, Work, WorkTerms

pytestmark = pytest.mark.examples

# Each has one weight, whose gradient is 1, and takes four steps of two batches in an epoch.
LIGHTNING = """
import fedcore, lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch):
        return self.w.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

trainer = lightning.Trainer(
    max_epochs=2, accumulate_grad_batches=2, logger=False, enable_checkpointing=False
)
fedcore.federate(trainer).fit(Model(), torch.utils.data.DataLoader(range(8)))
"""
TRANSFORMERS = """
import fedcore, torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return {"loss": self.w.sum()}

arguments = TrainingArguments(
    "out", num_train_epochs=2, per_device_train_batch_size=1, gradient_accumulation_steps=2,
    optim="sgd", learning_rate=0.1, lr_scheduler_type="constant", max_grad_norm=0,
    save_strategy="no",
)
fedcore.federate(Trainer(Model(), arguments, train_dataset=[{"x": 0}] * 8)).train()
"""


@pytest.mark.parametrize("script", [LIGHTNING, TRANSFORMERS], ids=["lightning", "transformers"])
def test_the_term_is_added_once_in_each_step(tmp_path, script):
    change = 0
    for _ in range(4):
        change -= 0.1 * (1 + 3 * change)
    (tmp_path / "train.py").write_text(script)
    task = load_script("train.py", tmp_path)(
        Context(0, 1, 0, terms=WorkTerms(planned_epochs=2, proximal_mu=3))
    )
    zero = task.initial_weights(0)["w"]
    for number in (1, 2):
        trained = task.train({"w": zero + number}, Work(1, 0, number))
        assert trained.weights["w"].item() == pytest.approx(number + change)
