"""Trainers under torchrun, on gloo and without a GPU, against the same training by hand.

Site 0 has two processes and site 1 has one. The scripts are processes, and the clock is virtual.
"""

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedcore.integrations.scripts.worker_side.task import ScriptTask
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]

ROUNDS = 2
EPOCHS = 2
BATCH = 4
SHARED = """
import torch
from torch import nn
from torch.nn.functional import cross_entropy

def load(site, ignores_tokens):
    generator = torch.Generator().manual_seed(site)
    # Two processes cannot divide the 7 validation rows evenly.
    training, validation = [(12, 7), (8, 4)][site]
    inputs = torch.randn(training + validation, 5, 3, generator=generator) + site
    labels = torch.randint(4, (training + validation, 5), generator=generator)
    if ignores_tokens:
        labels[::3, 2:] = -100
    rows = [{"inputs": x, "labels": y} for x, y in zip(inputs, labels)]
    return rows[:training], rows[training:]

def create_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 6), nn.Tanh(), nn.Linear(6, 4))

def create_optimizer(net):
    return torch.optim.SGD(net.parameters(), 0.2, momentum=0.9)

def token_loss(net, inputs, labels, reduction="mean"):
    return cross_entropy(net(inputs).transpose(1, 2), labels, reduction=reduction)
"""
START = """
import os, fedcore

site = int(os.environ["FEDCORE_WORKER_INDEX"])
processes = int(os.environ["WORLD_SIZE"])
assert processes == 2 - site
"""
SCRIPTS = {
    "transformers": """
from transformers import Trainer, TrainingArguments

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = create_net()

    def forward(self, inputs, labels, **kwargs):
        loss = token_loss(self.net, inputs, labels, "sum") / kwargs["num_items_in_batch"]
        return {"loss": loss, "logits": self.net(inputs)}

arguments = TrainingArguments(
    "output",
    use_cpu=True,
    per_device_train_batch_size=4 // processes,
    per_device_eval_batch_size=2,
    train_sampling_strategy="sequential",
    lr_scheduler_type="constant",
    max_grad_norm=0,
)
training, validation = load(site, ignores_tokens=True)
model = Model()
trainer = Trainer(
    model,
    arguments,
    train_dataset=training,
    eval_dataset=validation,
    optimizers=(create_optimizer(model), None),
    compute_metrics=lambda result: {"rows": len(result.predictions)},
)
fedcore.federate(trainer).train()
""",
    "lightning": """
import lightning
from torch.utils.data import DataLoader

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = create_net()

    def training_step(self, batch, _index):
        return token_loss(self.net, **batch)

    def validation_step(self, batch, _index):
        self.log("val_loss", token_loss(self.net, **batch), on_step=True)
        self.log("val_rows", float(len(batch["labels"])), reduce_fx="sum")

    def configure_optimizers(self):
        return create_optimizer(self)

training, validation = load(site, ignores_tokens=False)
trainer = lightning.Trainer(
    accelerator="cpu", devices=processes, max_epochs=4, min_epochs=1, default_root_dir="output"
)
fedcore.federate(trainer)
trainer.fit(Model(), DataLoader(training, 4 // processes), DataLoader(validation, 2))
""",
}


def train_by_hand(name):
    """Return the weights and the validation loss after FedAvg with one process for each site."""
    import torch
    from torch.utils.data import DistributedSampler, default_collate

    shared = {}
    exec(SHARED, shared)
    token_loss = shared["token_loss"]
    data = [shared["load"](site, ignores_tokens=name == "transformers") for site in range(2)]
    nets = [shared["create_net"]() for _ in data]
    optimizers = [shared["create_optimizer"](net) for net in nets]

    for epoch in range(ROUNDS * EPOCHS):
        for site, (rows, _) in enumerate(data):
            # Lightning shuffles whenever it divides the data among processes.
            is_shuffled = name == "lightning" and site == 0
            sampler = DistributedSampler(rows, num_replicas=1, rank=0, shuffle=is_shuffled)
            sampler.set_epoch(epoch)
            for batch in torch.utils.data.DataLoader(rows, BATCH, sampler=sampler):
                optimizers[site].zero_grad()
                token_loss(nets[site], **batch).backward()
                optimizers[site].step()
        if (epoch + 1) % EPOCHS == 0:
            first, second = (net.state_dict() for net in nets)
            mean = {key: (12 * first[key] + 8 * second[key]) / 20 for key in first}
            for net in nets:
                net.load_state_dict(mean)

    validation = default_collate(data[0][1] + data[1][1])
    weights = {f"net.{key}": tensor.numpy() for key, tensor in mean.items()}
    return weights, token_loss(nets[0], **validation).item()


def last_checkpoint(name, folder):
    if name == "transformers":
        return load_file(max(folder.glob("checkpoint-*/model.safetensors")))
    import torch

    [file] = folder.rglob("*.ckpt")
    return {key: tensor.numpy() for key, tensor in torch.load(file)["state_dict"].items()}


@pytest.mark.parametrize("name", SCRIPTS)
def test_sites_with_two_processes_and_with_one_equal_training_by_hand(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "train.py").write_text(SHARED + START + SCRIPTS[name])
    start = ScriptTask.__init__

    def start_with_override(task, folder, path, context):
        # The workers share this process, and with it the environment.
        monkeypatch.setenv("FEDCORE_SCRIPT_PROCESSES", "1" if context.index == 1 else "")
        start(task, folder, path, context)

    monkeypatch.setattr(ScriptTask, "__init__", start_with_override)
    spec = {
        "rounds": ROUNDS,
        "workers.replicas": 2,
        "quorum.percent": 100,
        "workload.epochs": EPOCHS,
        "workload.policy": "fixed",
        "task.script.path": "train.py",
        "task.script.processes": 2,
    }
    record = run_job(Scenario(0, spec, Faults()), tmp_path)
    assert record.summary["phase"] == "Succeeded", record.summary["message"]

    weights, loss = train_by_hand(name)
    assert record.model.keys() == weights.keys()
    difference = max(np.abs(record.model[key] - weights[key]).max() for key in weights)
    print(f"{name}: the weights differ by at most {difference:.1e}")
    assert difference < 1e-5

    # Each validation row counts once: the sites have seen 7 and 4, and are weighted by as many.
    metrics = record.summary["metrics"]
    assert metrics["rows"] == pytest.approx((7 * 7 + 4 * 4) / 11)
    assert metrics["loss"] == pytest.approx(loss, abs=1e-5)

    for site in range(2):
        saved = last_checkpoint(name, tmp_path / f"output/worker-{site}")
        np.testing.assert_equal(saved, dict(record.model))
