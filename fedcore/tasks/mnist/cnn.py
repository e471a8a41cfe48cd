"""The MNIST task with PyTorch.

The network is that of PyTorch's MNIST example: two convolutions and two linear layers, with 21,840
parameters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.mnist.settings import MnistSettings, check, load_shares
from fedcore.tasks.parameters import parse_parameters
from fedcore.tasks.torch.private_task import PrivateTorchTask
from fedcore.tasks.torch.task import TorchTask

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.tasks.context import Context
    from fedcore.tasks.mnist.dataset import Digits


@checked_by(check)
def task(context: Context) -> TorchTask:
    """Create the PyTorch task for one worker. By default, learningRate is 0.05 and momentum 0.5.

    Parameters
    ----------
    context : Context
        The worker, and the parameters of the job, which `fedcore.tasks.mnist` lists.

    Returns
    -------
    TorchTask
        It trains a convolutional network; with differential privacy if the job has it.

    Raises
    ------
    InvalidParameterError
        A parameter is unknown or out of bounds, or the files of the full dataset are missing.
    """
    settings = parse_parameters(MnistSettings, context.parameters)
    train, validation = load_shares(context, settings)

    def optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=settings.learning_rate, momentum=settings.momentum)

    task_class = PrivateTorchTask if context.private else TorchTask
    return task_class(
        module=DigitsNet,
        optimizer=optimizer,
        loss=functional.cross_entropy,
        train_data=_tensors(train),
        eval_data=_tensors(validation),
        batch_size=settings.batch_size,
    )


class DigitsNet(nn.Module):
    """Maps uint8 images of shape (n, 28, 28) to float32 logits of shape (n, 10).

    The network normalizes its input.
    """

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(1, 10, kernel_size=5)
        self.conv2 = nn.Conv2d(10, 20, kernel_size=5)
        self.linear1 = nn.Linear(320, 50)
        self.linear2 = nn.Linear(50, 10)
        self.dropout = nn.Dropout(0.25)

    def forward(self, images: Tensor) -> Tensor:
        """Return float32 logits of shape (n, 10) for uint8 images of shape (n, 28, 28)."""
        # Mean and standard deviation of the training set's pixels.
        x = (images.float().unsqueeze(1) / 255 - 0.1307) / 0.3081
        x = functional.relu(functional.max_pool2d(self.conv1(x), 2))
        x = functional.relu(functional.max_pool2d(self.conv2(x), 2))
        x = functional.relu(self.linear1(x.flatten(1)))
        scores: Tensor = self.linear2(self.dropout(x))
        return scores


def _tensors(digits: Digits) -> tuple[Tensor, Tensor]:
    return torch.from_numpy(digits.images), torch.from_numpy(digits.labels).long()
