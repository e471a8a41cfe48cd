"""Train with Lightning, and leave the saving to its checkpoints."""

import sys

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

import fedcore


class Autoencoder(lightning.LightningModule):
    def __init__(self, width):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(2, width), nn.BatchNorm1d(width), nn.Linear(width, 2))

    def training_step(self, batch, _index):
        return (self.layers(batch) - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.05)


def build():
    return Autoencoder(width=8)


def load(folder):
    return Autoencoder.load_from_checkpoint(folder / "last.ckpt")


def outputs(model):
    return model.layers(torch.eye(2))


if __name__ == "__main__":
    checkpoint = ModelCheckpoint(sys.argv[2], save_last=True)
    trainer = fedcore.federate(lightning.Trainer(max_epochs=2, callbacks=checkpoint))
    trainer.fit(build(), DataLoader(torch.randn(16, 2) + int(sys.argv[1]), 8))
