"""A LightningModule whose steps sleep. It prints a line for each step that it has taken."""

import sys
import time

import lightning  # type: ignore[import-not-found]
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedcore

table = torch.from_numpy(np.loadtxt(sys.argv[1], np.float32, delimiter=",", skiprows=1))
step_seconds = float(sys.argv[2])


class Classifier(lightning.LightningModule):  # type: ignore[misc]  # it is not installed for the type checker
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(1, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 1))

    def training_step(self, batch: list[torch.Tensor], _index: int) -> torch.Tensor:
        ages, is_ill = batch
        time.sleep(step_seconds)
        return nn.functional.binary_cross_entropy_with_logits(self.layers(ages / 100), is_ill)

    def on_train_batch_end(self, *_: object) -> None:
        print("took a step", flush=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters())


lightning.seed_everything(0)
loader = DataLoader(TensorDataset(table[:, :1], table[:, 1:]), batch_size=1, shuffle=True)
trainer = lightning.Trainer(max_epochs=1, enable_progress_bar=False)
fedcore.federate(trainer)
trainer.fit(Classifier(), loader)
