"""The numpy MNIST task, slowed down so that a person can watch the job."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.mnist.mlp import LEARNING_RATE, MOMENTUM, DigitsPerceptron
from fedcore.tasks.mnist.settings import check, load_shares, read_settings
from fedcore.tasks.parameters import Parameters

if TYPE_CHECKING:
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Trained, Weights, Work

_PACE = "epochSeconds"


def _read_epoch_seconds(context: Context) -> float:
    """Return this worker's entry of ``epochSeconds``, after checking all entries."""
    entries = context.parameters.get(_PACE, "1").split(",")
    paces = [Parameters({_PACE: entry.strip()}).number(_PACE, 1, at_least=0) for entry in entries]
    return paces[context.index % len(paces)]


def _check(context: Context) -> None:
    _read_epoch_seconds(context)
    check(context, extra_names=[_PACE])


@checked_by(_check)
def paced_task(context: Context) -> PacedPerceptron:
    """Create a `numpy_task` that pauses after each batch, to imitate machines of given speeds.

    Parameters
    ----------
    context : Context
        The worker, and the parameters of the job. ``epochSeconds`` lists how long an epoch takes at
        each worker, such as ``8, 8, 24``; the list repeats for further workers. By default it is 1.

    Returns
    -------
    Task
        It computes the same as `numpy_task`.

    Raises
    ------
    InvalidParameterError
        A parameter is unknown or out of bounds, or the files of the full dataset are missing.
    """
    return PacedPerceptron(context, _read_epoch_seconds(context))


class PacedPerceptron(DigitsPerceptron):
    """A perceptron whose epochs take at least ``epoch_seconds``."""

    def __init__(self, context: Context, epoch_seconds: float) -> None:
        settings = read_settings(
            context, learning_rate=LEARNING_RATE, momentum=MOMENTUM, extra_names=[_PACE]
        )
        train, validation = load_shares(context, settings)
        super().__init__(settings, train, validation, private=context.private)
        self._epoch_seconds = epoch_seconds

    def train(self, weights: Weights, work: Work) -> Trained:
        """Train at the given pace. Shapes and dtypes are those of `initial_weights`."""
        started = time.monotonic()

        def report_when_due(done: float) -> None:
            due = started + done * work.epochs * self._epoch_seconds
            time.sleep(max(due - time.monotonic(), 0))
            work.report(done)

        return super().train(weights, replace(work, report=report_when_due))
