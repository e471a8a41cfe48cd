"""A script that counts steps, with momentum, a schedule, dropout and random batches."""

import torch
from torch import nn

from tests.examples.recipes.torch_site import TorchSite

STEPS_PER_EPOCH = 100


class Site(TorchSite):
    def __init__(self, index, epochs, output):
        self.output = output
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Dropout(0.2), nn.Linear(4, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.002, momentum=0.9)
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(
            self.optimizer, epochs * STEPS_PER_EPOCH
        )
        torch.manual_seed(1 + index)
        self.samples = 8 + 4 * index
        self.data = torch.randn(self.samples, 3) + index

    def train_step(self, step):
        batch = self.data[torch.randint(self.samples, (4,))]
        # The loss depends on the step, so that a wrong counter changes the model.
        targets = batch.sum(dim=1, keepdim=True) + step / 1000
        self.optimizer.zero_grad()
        nn.functional.mse_loss(self.model(batch), targets).backward()
        self.optimizer.step()

    def train_by_hand(self, epoch):
        for step in range(epoch * STEPS_PER_EPOCH, (epoch + 1) * STEPS_PER_EPOCH):
            self.train_step(step)
            self.scheduler.step()
