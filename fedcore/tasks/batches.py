"""Divide a worker's samples into batches, for any number of epochs, including fractions."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray


_SPARE_STATES: list[np.random.RandomState] = []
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
        self._starts = list(range(0, samples, batch_size))
        if batch_size > 1 and len(self._starts) > 1 and samples - self._starts[-1] == 1:
            self._starts.pop()
        self._samples = samples
        self._seed = seed
        # The tolerance keeps a rounding error from adding a batch, as in 0.1 epochs of 10 batches.
        self._total = max(1, math.ceil(epochs * len(self._starts) - 1e-6))

    def __len__(self) -> int:
        """Return the number of batches in all epochs."""
        return self._total

    def __iter__(self) -> Iterator[NDArray[np.int64]]:
        """Yield each batch's sample indices, an int64 array of shape (batch,)."""
        try:
            state = _SPARE_STATES.pop()
        except IndexError:
            state = np.random.RandomState()
        state.seed(self._seed)
        left = self._total
        while left > 0:
            order = np.arange(self._samples, dtype=np.int64)
            state.shuffle(order)
            yield from [
                order[start:stop] for start, stop in pairwise([*self._starts, self._samples])
            ][:left]
            left -= len(self._starts)
        _SPARE_STATES.append(state)
