"""Parameters of the MNIST tasks, and each worker's partition of the data."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks.errors import InvalidParameterError, MnistFilesError
from fedcore.tasks.mnist.dataset import Digits, count_training_images, load_mnist
from fedcore.tasks.parameters import Parameters
from fedcore.tasks.partition import Partition, evaluation_share, parse_partition

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.tasks.context import Context


@dataclass(frozen=True, slots=True)
class MnistSettings:
    """The parameters of an MNIST task."""

    learning_rate: float
    batch_size: int
    momentum: float
    proximal_mu: float
    partition: Partition
    dataset: str
    images: str
    """As in the job; checked when the size of the dataset is known."""


def read_settings(
    context: Context, *, learning_rate: float, momentum: float, extra_names: Sequence[str] = ()
) -> MnistSettings:
    """Read the job's parameters, which `fedcore.tasks.mnist` lists.

    ``learning_rate`` and ``momentum`` are the task's defaults. ``extra_names`` are further
    parameters, which the task reads itself.

    Raises
    ------
    InvalidParameterError
        A parameter is unknown or out of bounds.
    """
    parameters = Parameters(context.parameters)
    settings = MnistSettings(
        learning_rate=parameters.number("learningRate", learning_rate, above=0),
        batch_size=parameters.integer("batchSize", 32, at_least=1),
        momentum=parameters.number("momentum", momentum, at_least=0, below=1),
        proximal_mu=context.terms.proximal_mu,
        partition=parse_partition(parameters.text("partition", "random")),
        dataset=parameters.choice("dataset", "shipped", ("shipped", "full")),
        images=parameters.text("images", ""),
    )
    for name in extra_names:
        parameters.text(name, "")  # makes the name known
    parameters.finish()
    return settings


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
    share = settings.partition.share(
        mnist.train.labels,
        samples=images,
        index=context.index,
        replicas=context.replicas,
        seed=context.seed,
    )
    validation = evaluation_share(len(mnist.test), index=context.index, replicas=context.replicas)
    return mnist.train.take(share), mnist.test.take(validation)


def check(context: Context, extra_names: Sequence[str] = ()) -> None:
    """Check the parameters and the folder of the full dataset without reading any image.

    It raises `InvalidParameterError` where `read_settings` or `load_shares` would.
    """
    # Any valid defaults will do, because the settings are not used for training.
    settings = read_settings(context, learning_rate=0.1, momentum=0.0, extra_names=extra_names)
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
    settings.partition.check(samples=images, replicas=replicas)
    return images


@contextmanager
def _as_parameter_error(dataset: str) -> Iterator[None]:
    try:
        yield
    except MnistFilesError as error:
        raise InvalidParameterError(
            "dataset", dataset, "shipped, or full with its files", str(error)
        ) from error
