"""Divide a worker's samples into batches, for a number of epochs or of steps."""

from __future__ import annotations

import math
from itertools import islice, pairwise
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights


_POSITION = "batches/position"
"""The entry of the client state with the seed of the order, and the number of steps so far."""
_IDLE_GENERATORS: list[np.random.RandomState] = []
"""Pool of idle generators. Reseeding one is much faster than creating it, which matters with
thousands of simulated clients."""


class Batches:
    """Iterates over the batches of one local training run.

    Each batch is an int64 array of sample indices, of shape (batch,).

    Parameters
    ----------
    samples : int
        Number of local training samples, at least 1.
    batch_size : int
        Samples in a batch. The last batch of an epoch may have fewer; a single sample left over
        joins the batch before it, because BatchNorm cannot train on one sample.
    epochs : float
        Number of epochs, rounded up to whole batches; at least one batch.
    seed : int
        Determines the order of the samples, which is different in each epoch.

    Examples
    --------
    >>> from fedcore.tasks import Batches
    >>> [len(batch) for batch in Batches(samples=100, batch_size=30, epochs=1.5, seed=7)]
    [30, 30, 30, 10, 30, 30]
    """

    def __init__(self, samples: int, batch_size: int, epochs: float, seed: int) -> None:
        starts = _batch_starts(samples, batch_size)
        self._batch_starts = starts
        self._samples = samples
        self._seed = seed
        # The tolerance keeps a rounding error from adding a batch, as in 0.1 epochs of 10 batches.
        self._batch_count = max(1, math.ceil(epochs * len(starts) - 1e-6))

    def __len__(self) -> int:
        """Return the number of batches in all epochs."""
        return self._batch_count

    def __iter__(self) -> Iterator[NDArray[np.int64]]:
        """Yield each batch's sample indices, an int64 array of shape (batch,)."""
        # Borrow a generator until the last batch, because reseeding is much faster than creating.
        try:
            generator = _IDLE_GENERATORS.pop()
        except IndexError:
            generator = np.random.RandomState()
        generator.seed(self._seed)

        remaining = self._batch_count
        while remaining > 0:
            # One epoch, or the first batches of the last one.
            order = np.arange(self._samples, dtype=np.int64)
            generator.shuffle(order)
            bounds = pairwise([*self._batch_starts, self._samples])
            for start, stop in islice(bounds, remaining):
                yield order[start:stop]
            remaining -= len(self._batch_starts)
        _IDLE_GENERATORS.append(generator)


class StepBatches:
    """The next ``steps`` batches of an endless series of epochs, each shuffled anew.

    The client ``state`` has the position in that series, and ``seed`` only starts a new one. The
    batches are like those of `Batches`: int64 arrays of shape (batch,).
    """

    def __init__(
        self, samples: int, batch_size: int, steps: int, seed: int, state: Weights
    ) -> None:
        self._bounds = [*_batch_starts(samples, batch_size), samples]
        self._samples = samples
        self._steps = steps
        self._state = state
        self._seed, self._first_step = map(int, state.get(_POSITION, (seed, 0)))

    def __iter__(self) -> Iterator[NDArray[np.int64]]:
        """Yield each batch's sample indices, an int64 array of shape (batch,)."""
        steps_per_epoch = len(self._bounds) - 1
        for step in range(self._first_step, self._first_step + self._steps):
            epoch, batch = divmod(step, steps_per_epoch)
            if batch == 0 or step == self._first_step:
                order = np.random.default_rng([self._seed, epoch]).permutation(self._samples)
            yield order[self._bounds[batch] : self._bounds[batch + 1]]

    def save_position(self, steps_taken: int) -> None:
        """Let the next round continue after this many of the batches."""
        self._state[_POSITION] = np.array([self._seed, self._first_step + steps_taken], np.int64)


def scale_steps(steps: int, fraction: float) -> int:
    """Return a fraction of a round's steps: at least one, and at most all of them."""
    return min(max(round(steps * fraction), 1), steps)


def fewest_samples_in_steps(samples: int, batch_size: int, steps: int) -> int:
    """Return a lower bound on the different samples in any run of `StepBatches`."""
    # At worst, an epoch ends halfway through the steps, and the next begins with the same samples.
    fewest = steps // 2 * batch_size
    # The step in the middle is then the epoch's last, whose batch may be short.
    if steps % 2:
        leftover = samples % batch_size
        fewest += leftover if leftover > 1 else batch_size
    return min(fewest, samples)


def _batch_starts(samples: int, batch_size: int) -> list[int]:
    starts = list(range(0, samples, batch_size))
    has_single_leftover = len(starts) > 1 and samples - starts[-1] == 1
    if has_single_leftover and batch_size > 1:
        starts.pop()
    return starts
