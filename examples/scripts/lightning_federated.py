"""Train a LightningModule to tell whether a point is above a curve."""

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedcore


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(2, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 2)
        )

    def training_step(self, batch, _index):
        x, y = batch
        return nn.functional.cross_entropy(self.layers(x), y)

    def validation_step(self, batch, _index):
        x, y = batch
        self.log("val_loss", nn.functional.cross_entropy(self.layers(x), y))

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        schedule = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, 0.05, total_steps=self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


lightning.seed_everything(0)
x = torch.rand(250, 2) * 2 - 1
y = (x[:, 1] > 2 * x[:, 0].square() - 0.5).long()
train = DataLoader(TensorDataset(x[:200], y[:200]), batch_size=20, shuffle=True)
validation = DataLoader(TensorDataset(x[200:], y[200:]), batch_size=20)
model = Classifier()
trainer = lightning.Trainer(max_epochs=4)
fedcore.federate(trainer)
trainer.fit(model, train, validation)
print(f"final loss: {trainer.validate(model, validation)[0]['val_loss']:.8f}")
