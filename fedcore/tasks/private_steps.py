"""The steps of a differentially private training, for any framework: which records, how far to clip their gradients, and the noise.

All randomness comes from the operating system. The coordinator knows the job's seed, and could subtract noise that was drawn from it.

References
----------
Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar and Zhang, Deep Learning with Differential Privacy, CCS 2016, arXiv:1607.00133,
algorithm 1.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.errors import NotPrivateError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray


@dataclass(slots=True)
class PrivateSteps:
    """The steps that a worker has booked for one training: ``work.private``. Iterate over it once.

    For each batch, also an empty one: compute the gradient of each record alone, multiply it by its `clip_factors`, add up, and give the
    optimizer `noisy_mean` of the sum. Nothing else that is computed from the data may reach the weights.
    """

    samples: int
    """Number of local training samples."""
    batch_size: int
    """What sums are divided by. The size of an actual batch is random, and secret."""
    sampling_rate: float
    """Probability of each record to be in a batch."""
    steps: int
    clip: float
    """Largest L2 norm of one record's gradient, over all tensors."""
    noise_multiplier: float
    """Standard deviation of the noise on a sum, divided by ``clip``."""
    _begun: bool = field(default=False, init=False)

    def __len__(self) -> int:
        """Return the number of batches."""
        return self.steps

    def __iter__(self) -> Iterator[NDArray[np.int64]]:
        """Yield the indices of each batch's samples, by Poisson sampling. Raise `NotPrivateError` the second time."""
        if self._begun:
            raise NotPrivateError("work.private has the steps of all epochs, and no more are booked; iterate over it once")
        self._begun = True
        for _ in range(self.steps):
            yield np.flatnonzero(_uniform(self.samples) < self.sampling_rate)

    def clip_factors(self, norms: NDArray[Any]) -> NDArray[np.float64]:
        """Return the factor, 0 to 1, for each record's gradient, from their L2 norms of shape (n,).

        It is 0 for a gradient that is not finite. Leave such a record out of the sum: 0 times NaN would reveal it.
        """
        return np.where(np.isfinite(norms), self.clip / np.maximum(norms.astype(np.float64), self.clip), 0.0)

    def noisy_mean(self, total: NDArray[Any]) -> NDArray[np.float64]:
        """Add noise to a sum of clipped gradients, of one tensor or all, and divide it by the batch size. The shape stays."""
        from scipy.special import ndtri

        noise = ndtri(_uniform(total.size)).reshape(total.shape)
        return np.asarray((noise * (self.noise_multiplier * self.clip) + total) / self.batch_size, np.float64)


def _uniform(size: int) -> NDArray[np.float64]:
    """Return numbers between 0 and 1, without both ends, with 52 random bits each."""
    return ((np.frombuffer(os.urandom(8 * size), np.uint64) >> np.uint64(12)).astype(np.float64) + 0.5) * 2.0**-52
