"""A job in which each client trains a small convolutional network on about 12 images.

It needs only numpy and PyTorch, so that the environments of other frameworks can import it.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn

if TYPE_CHECKING:
    from collections.abc import Iterable

IMAGES = 12
BATCH = 4
RATE = 0.05
WARM_UP = 3
"""Number of rounds before the measurement, in which PyTorch gets its memory."""


def network() -> nn.Module:
    """Return a network with 47,290 parameters for images of 28 x 28."""
    first = nn.Conv2d(1, 8, 3)
    second = nn.Conv2d(8, 16, 3)
    layers = [
        first,
        nn.ReLU(),
        nn.MaxPool2d(2),
        second,
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(400, 112),
        nn.ReLU(),
    ]
    return nn.Sequential(*layers, nn.Linear(112, 10))


def sgd(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=RATE)


@cache
def sizes(clients: int, alpha: float) -> list[int]:
    """Return each client's number of images: 12, or with ``alpha``, one plus a Dirichlet(alpha)
    share of all the others.
    """
    if not alpha:
        return [IMAGES] * clients
    random = np.random.default_rng(0)
    shares = random.dirichlet(np.full(clients, alpha))
    return [1 + int(count) for count in random.multinomial((IMAGES - 1) * clients, shares)]


def images(client: int, count: int = IMAGES) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the images of a client, and their labels."""
    random = np.random.default_rng(client)
    pixels = random.random((count, 1, 28, 28), np.float32)
    labels = random.integers(0, 10, count)
    return torch.from_numpy(pixels), torch.from_numpy(labels)


def train_epoch(model: nn.Module, inputs: torch.Tensor, labels: torch.Tensor) -> None:
    """Train in a plain loop.

    As in FedCore, a single image that is left over joins the batch before it.
    """
    optimizer = sgd(model.parameters())
    for batch in torch.randperm(len(labels)).tensor_split(
        list(range(BATCH, len(labels) - 1, BATCH))
    ):
        optimizer.zero_grad()
        loss: Any = nn.functional.cross_entropy(model(inputs[batch]), labels[batch])
        loss.backward()
        optimizer.step()
