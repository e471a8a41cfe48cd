"""Opacus with one full batch and tiny noise, since neither batches nor noise can be seeded."""

import torch
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from tests.examples.recipes.torch_site import TorchSite

NOISE_MULTIPLIER = 1e-4
RATE = 0.5
FEWEST_SAMPLES = 8


class Site(TorchSite):
    def __init__(self, index, epochs, output):
        self.output = output
        # Allow six standard deviations of noise in each step. The clipping norm is 1.
        self.tolerance = epochs * 6 * RATE * NOISE_MULTIPLIER / FEWEST_SAMPLES
        self.noise_multiplier = NOISE_MULTIPLIER
        self.privacy_engine = PrivacyEngine(accountant="rdp")
        torch.manual_seed(0)
        self.model = nn.Linear(3, 2)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=RATE)
        self.loss_function = nn.CrossEntropyLoss()

        torch.manual_seed(1 + index)
        self.samples = FEWEST_SAMPLES + 4 * index
        inputs = 2 * torch.randn(self.samples, 3)
        self.data = TensorDataset(inputs, (inputs[:, index] > 0).long())
        self.loader = DataLoader(self.data, batch_size=self.samples)

    def train_by_hand(self, _epoch):
        """Take one step with the mean of the clipped gradients, without Opacus."""
        parameters = list(self.model.parameters())
        total = 0
        for inputs, target in self.data:
            loss = self.loss_function(self.model(inputs), target)
            gradient = nn.utils.parameters_to_vector(torch.autograd.grad(loss, parameters))
            total += gradient / gradient.norm().clamp(min=1)
        weights = nn.utils.parameters_to_vector(parameters).detach()
        nn.utils.vector_to_parameters(weights - RATE * total / self.samples, parameters)
