"""A small convolutional network with BatchNorm, on scikit-learn's handwritten digits."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def create_model():
    return nn.Sequential(
        nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(288, 10)
    )


def load_data(partition, partitions):
    x, y = load_digits(return_X_y=True)
    x, y = (
        torch.tensor(x[partition::partitions] / 16).float().view(-1, 1, 8, 8),
        torch.tensor(y[partition::partitions]),
    )
    held_out = 80 + 20 * partition
    return TensorDataset(x[held_out:], y[held_out:]), TensorDataset(x[:held_out], y[:held_out])


def train(model, dataset, learning_rate, batch_size):
    optimizer, total = torch.optim.SGD(model.parameters(), lr=learning_rate), 0.0
    for x, y in DataLoader(dataset, batch_size, shuffle=True):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        total += loss.item() * len(y)
    return total / len(dataset)


@torch.no_grad()
def test(model, dataset):
    x, y = dataset.tensors
    return (model.eval()(x).argmax(1) == y).float().mean().item()
