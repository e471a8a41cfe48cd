"""Parameters of the MNIST tasks, and each worker's partition of the data."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal

import numpy as np
from pydantic import Field, PositiveFloat, PositiveInt

from fedcore.tasks.errors import InvalidParameterError, MnistFilesError
from fedcore.tasks.mnist.dataset import Digits, count_training_images, load_mnist
from fedcore.tasks.parameters import parse_parameters
from fedcore.tasks.partition import evaluation_share, parse_partition

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.tasks.context import Context

Momentum = Annotated[float, Field(ge=0, lt=1)]


@dataclass(frozen=True)
class MnistSettings:
    """The parameters of an MNIST task, which `fedcore.tasks.mnist` describes.

    The defaults are those of the convolutional network.
    """

    learning_rate: PositiveFloat = 0.05
    batch_size: PositiveInt = 32
    momentum: Momentum = 0.5
    partition: str = "random"
    dataset: Literal["shipped", "full"] = "shipped"
    images: str = ""
    """It is checked when the size of the dataset is known."""


def load_shares(context: Context, settings: MnistSettings) -> tuple[Digits, Digits]:
    """Return one worker's training and test images.

    A worker that only evaluates gets the whole test set.

    Raises
    ------
    InvalidParameterError
        There are fewer images than ``images`` asks for, or the files of the full dataset are
        missing.
    MnistDownloadError
        The full dataset could not be downloaded.
    """
    with _as_parameter_error(settings.dataset):
        mnist = load_mnist(settings.dataset, context.data_dir)
    if context.evaluate_only:
        return mnist.train.take(np.zeros(0, np.int64)), mnist.test
    images = _count_images(settings, context.replicas, len(mnist.train))
    share = parse_partition(settings.partition).share(
        mnist.train.labels,
        samples=images,
        index=context.index,
        replicas=context.replicas,
        seed=context.seed,
    )
    validation = evaluation_share(len(mnist.test), index=context.index, replicas=context.replicas)
    return mnist.train.take(share), mnist.test.take(validation)


def check(context: Context) -> None:
    """Check the parameters and the folder of the full dataset without reading any image.

    It raises `InvalidParameterError` where `parse_parameters` or `load_shares` would.
    """
    settings = parse_parameters(MnistSettings, context.parameters)
    with _as_parameter_error(settings.dataset):
        total = count_training_images(settings.dataset, context.data_dir)
    _count_images(settings, context.replicas, total)


def _count_images(settings: MnistSettings, replicas: int, total: int) -> int:
    """Return how many of the ``total`` training images the job uses."""
    text = settings.images or str(total)
    if not (text.isdecimal() and replicas <= int(text) <= total):
        allowed = f"a whole number from {replicas} (one for each worker) to {total}"
        raise InvalidParameterError("images", settings.images, allowed)
    images = int(text)
    parse_partition(settings.partition).check(samples=images, replicas=replicas)
    return images


@contextmanager
def _as_parameter_error(dataset: str) -> Iterator[None]:
    try:
        yield
    except MnistFilesError as error:
        raise InvalidParameterError(
            "dataset", dataset, "shipped, or full with its files", str(error)
        ) from error
