"""DP-SGD for any framework: Poisson sampling, per-sample gradient clipping and Gaussian noise.

All randomness comes from the operating system. The coordinator knows the job's seed, and could
subtract noise that was drawn from it.

References
----------
Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar and Zhang, Deep Learning with Differential Privacy,
CCS 2016, arXiv:1607.00133, algorithm 1.
"""

from __future__ import annotations

import math
import os
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.errors import NotPrivateError
from fedcore.tasks.poisson_sampling import poisson_sample

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from numpy.typing import NDArray

    _Sampler = Callable[[float, Callable[[int], bytes]], NDArray[np.int64]]
    """Takes a sampling rate and a source of random bytes, and returns the records of a batch."""
_ALARM_DEVIATIONS = 6
"""How far the noisy count of skipped records must stand out from its noise. Noise alone gets there
once in a billion rounds."""


@dataclass(slots=True)
class PrivateSteps:
    """The DP-SGD steps that a worker has charged to its privacy budget for one round.

    A task gets them as ``work.private``. Iterate over them only once.

    For every batch, including empty ones, compute the per-sample gradients, and pass the
    `noisy_mean` of their `clipped_sum` to the optimizer. Nothing else that is computed from the
    data may affect the weights.

    With ``privacy.unit: patient``, a batch has all records of the sampled patients, and each
    patient contributes the mean of their clipped gradients. The training code is the same.

    Attributes
    ----------
    samples : int
        Number of local training records.
    batch_size : int
        Expected number of records or patients in a batch, by which sums are divided. The actual
        number is random and must stay secret.
    sampling_rate : float
        Probability that a given record or patient is included in a batch.
    steps : int
        Number of batches, across all epochs of the round.
    clip : float
        Maximum L2 norm of a per-sample gradient, across all tensors.
    noise_multiplier : float
        Standard deviation of the noise that is added to a sum, divided by the sum's sensitivity.
    mechanism : callable (total, clip, noise_multiplier) -> ndarray
        Adds the noise to a sum. The worker supplies it.
    patients : ndarray of shape (samples,) or None
        The patient of each record, as integers from 0 without gaps. None if the unit is the record.
    source : callable (int) -> bytes
        Returns the random bytes for sampling.
    first_error : Exception or None
        The first error that was passed to `skip`.
    released : int
        Number of noisy sums that `noisy_mean` has returned.

    Examples
    --------
    The ``train`` method of a linear regression:

    >>> import numpy as np
    >>> from fedcore.tasks import Trained
    >>> def train(self, weights, work):
    ...     for batch in work.private:
    ...         inputs, targets = self.inputs[batch], self.targets[batch]
    ...         # One row for each record.
    ...         gradients = (inputs @ weights["w"] - targets)[:, np.newaxis] * inputs
    ...         weights["w"] -= 0.1 * work.private.noisy_mean(work.private.clipped_sum(gradients))
    ...     return Trained(weights, len(self.targets))
    """

    samples: int
    batch_size: int
    sampling_rate: float
    steps: int
    clip: float
    noise_multiplier: float
    mechanism: Callable[[NDArray[np.float64], float, float], NDArray[np.float64]]
    patients: NDArray[np.intp] | None = None
    source: Callable[[int], bytes] = os.urandom
    first_error: Exception | None = field(default=None, init=False)
    _latest_batch: NDArray[np.int64] | None = field(default=None, init=False)
    _batches_drawn: int = field(default=0, init=False)
    released: int = field(default=0, init=False)
    _record_weights: NDArray[np.float64] = field(init=False)
    """The weight of each record: 1, or 1 divided by the number of its patient's records."""
    _skipped: set[int] = field(default_factory=set, init=False)
    """The records of the latest batch that have no gradient."""
    _noisy_skipped: float = field(default=0.0, init=False)
    """The total weight of the skipped records in all steps so far, with noise."""

    def __post_init__(self) -> None:
        """Compute the weight of each record."""
        if self.patients is None:
            self._record_weights = np.ones(self.samples)
        else:
            records_per_patient = np.bincount(self.patients)
            self._record_weights = 1 / records_per_patient[self.patients]

    def __len__(self) -> int:
        """Return the number of batches."""
        return self.steps

    def __iter__(self) -> Iterator[NDArray[np.int64]]:
        """Yield Poisson-sampled batches as int64 index arrays of shape (batch,).

        A second iteration raises `NotPrivateError`.
        """
        if self._batches_drawn:
            raise NotPrivateError(
                "work.private already covers all epochs, and no further steps are charged to the "
                "privacy budget; iterate over it once"
            )
        draw: _Sampler
        if self.patients is None:
            draw = partial(poisson_sample, self.samples)
        else:
            draw = _patient_sampler(self.patients)
        while self._batches_drawn < self.steps:
            self._latest_batch = draw(self.sampling_rate, self.source)
            self._batches_drawn += 1
            yield self._latest_batch

    def clipped_sum(
        self, gradients: NDArray[Any] | dict[str, NDArray[Any]], indices: NDArray[Any] | None = None
    ) -> Any:
        """Clip per-sample gradients across all their tensors, and sum them.

        Records with a non-finite gradient are skipped.

        Parameters
        ----------
        gradients : ndarray of shape (n, ...) and any float dtype, or a dict of such arrays by name
            The gradient of each of the n records of the latest batch.
        indices : integer ndarray of shape (n,), optional
            The records, if they are only a part of the latest batch. The sums of all parts can be
            added.

        Returns
        -------
        float64 ndarray of shape (...), or a dict of such arrays
            The sum over the records.

        Raises
        ------
        NotPrivateError
            There is not one gradient for each record.
        """
        # Treat a single array as a model with one tensor.
        if not isinstance(gradients, dict):
            return self.clipped_sum({"": gradients}, indices)[""]

        arrays = {name: np.asarray(array, np.float64) for name, array in gradients.items()}
        with np.errstate(over="ignore"):
            squared_norms = sum(_squared_norms(array) for array in arrays.values())
        norms = np.asarray(np.sqrt(squared_norms))
        factors = self.clip_factors(norms, indices)

        # Leave skipped records out, because 0 times NaN would reveal them.
        included = factors > 0
        return {
            name: np.tensordot(factors[included], array[included], axes=1)
            for name, array in arrays.items()
        }

    def clip_factors(
        self, norms: NDArray[np.float64], indices: NDArray[Any] | None = None
    ) -> NDArray[np.float64]:
        """Return the factor that clips each per-sample gradient.

        This is for code that computes the sum without `clipped_sum`.

        Parameters
        ----------
        norms : float64 ndarray of shape (n,)
            L2 norms across all tensors. Compute them in float64: in float32, the norm of a large
            model can be 0.5 % too low.
        indices : integer ndarray of shape (n,), optional
            The records, if they are only a part of the latest batch.

        Returns
        -------
        float64 ndarray of shape (n,)
            Factors in [0, 1]. A non-finite norm gets 0. Leave that record out of the sum, because 0
            times NaN would reveal it.

        Raises
        ------
        NotPrivateError
            The norms are not float64, or there is not one for each record.
        """
        if indices is None:
            indices = self._latest_batch
        if norms.dtype != np.float64:
            raise NotPrivateError(
                f"{norms.dtype} norms are too inexact for clipping; compute them in float64, or "
                "use clipped_sum"
            )
        if indices is None or norms.shape != indices.shape:
            raise NotPrivateError(
                "clipping needs one gradient for each record of the batch; for a part of a batch, "
                "pass its indices"
            )
        is_finite = np.isfinite(norms)
        # Note the records without a finite norm, so that `noisy_mean` counts them as skipped.
        self._skipped.update(indices[~is_finite].tolist())
        factors = np.where(is_finite, self.clip / np.maximum(norms, self.clip), 0.0)
        # If patients are the unit, a record's weight is 1 over its patient's number of records.
        return factors * self._record_weights[indices]

    def skip(self, index: int, error: Exception) -> None:
        """Leave a record out of this step, instead of raising an error that would reveal it.

        Parameters
        ----------
        index : int
            The record, 0 to ``samples - 1``.
        error : Exception
            Why it has no gradient. The first such error goes to the worker's own log.
        """
        self._skipped.add(index)
        if self.first_error is None:
            self.first_error = error

    def prepare_noise(self, values: int) -> None:
        """Start to draw the noise of the next `noisy_mean` in another thread.

        This is optional. It saves time if an accelerator computes the gradients meanwhile.

        Parameters
        ----------
        values : int
            Number of values in the sum, across all tensors.
        """
        if hasattr(self.mechanism, "prepare"):
            # One more value counts the skipped records.
            self.mechanism.prepare(values + 1, self.clip, self.noise_multiplier)

    def noisy_mean(self, total: NDArray[Any] | dict[str, NDArray[Any]]) -> Any:
        """Add noise to a batch's sum of clipped gradients, and divide by the expected batch size.

        Call it once per batch.

        Parameters
        ----------
        total : float64 ndarray, or a dict of such arrays by name
            The result of `clipped_sum`, with all tensors of the model.

        Returns
        -------
        float64 ndarray, or a dict of such arrays
            The gradient for the optimizer, with the shapes of ``total``. It may be converted to any
            dtype.

        Raises
        ------
        NotPrivateError
            The sum is not finite or not float64, the batch already has its noise, or most records
            of the round were skipped.
        """
        # Treat a single array as a model with one tensor.
        if not isinstance(total, dict):
            return self.noisy_mean({"": total})[""]
        arrays = [np.asarray(array) for array in total.values()]
        if not all(array.dtype == np.float64 and np.isfinite(array).all() for array in arrays):
            raise NotPrivateError(
                "noisy_mean needs a finite sum that was computed in float64; use clipped_sum"
            )

        # Join the tensors to one vector, and split the result in the same places.
        vectors = [array.ravel() for array in arrays]
        # `flat_noisy_mean` needs one more value, in which it counts the skipped records.
        spare_value = np.zeros(1)
        means = self.flat_noisy_mean(np.concatenate([*vectors, spare_value]), np.float64)
        ends = np.cumsum([array.size for array in arrays])
        parts = np.split(means, ends[:-1])
        return {
            name: part.reshape(array.shape)
            for name, part, array in zip(total, parts, arrays, strict=True)
        }

    def flat_noisy_mean(
        self, total: NDArray[np.float64], dtype: type[np.floating[Any]]
    ) -> NDArray[Any]:
        """Do what `noisy_mean` does, without copying the sum.

        Parameters
        ----------
        total : float64 ndarray of shape (values + 1,)
            The sums of all tensors, which must be finite, followed by a spare value that is
            overwritten.
        dtype : numpy floating type
            The dtype of the result.

        Returns
        -------
        ndarray of shape (values,)
            The gradient for the optimizer.

        Raises
        ------
        NotPrivateError
            The batch already has its noise, or most records of the round were skipped.
        """
        if self.released >= self._batches_drawn:
            raise NotPrivateError(
                "only one noisy sum per batch is charged; pass all tensors to noisy_mean at once, "
                "as a dict"
            )

        # Count the skipped records in the spare last value, which gets noise like the others. A
        # skipped record adds at most `clip` there instead of its gradient, so the count costs no
        # further privacy budget.
        total[-1] = self.clip * self._record_weights[sorted(self._skipped)].sum()
        self._skipped.clear()
        self.released += 1
        noisy = self.mechanism(total, self.clip, self.noise_multiplier)

        # After the last step, fail if the noisy count says that most records were skipped.
        self._noisy_skipped += noisy[-1] / self.clip
        if self.released == self.steps:
            self._check_skipped()

        noisy_sums = noisy[:-1]
        with np.errstate(over="ignore"):
            return np.divide(noisy_sums, self.batch_size, out=np.empty(len(noisy_sums), dtype))

    def _check_skipped(self) -> None:
        """Fail a round that has learned from less than half of its data.

        The decision uses only the noisy count.
        """
        half_of_data = self.steps * self.batch_size / 2
        noise_level = _ALARM_DEVIATIONS * self.noise_multiplier * math.sqrt(self.steps)
        if self._noisy_skipped > max(half_of_data, noise_level):
            raise NotPrivateError(
                "most records raise an error or have a non-finite gradient; the worker's log has "
                "the first error, if any"
            )


def _squared_norms(gradients: NDArray[np.float64]) -> Any:
    """Return the sum of the squares over all axes but the first, which is that of the records."""
    return np.square(gradients).sum(axis=tuple(range(1, gradients.ndim)))


def _patient_sampler(patients: NDArray[np.intp]) -> _Sampler:
    """Return a function that draws patients by Poisson sampling, and returns all their records."""
    # In this order, the records of each patient form one run.
    records_by_patient = np.argsort(patients, kind="stable")
    run_lengths = np.bincount(patients)
    run_ends = np.cumsum(run_lengths)

    def draw(rate: float, source: Callable[[int], bytes]) -> NDArray[np.int64]:
        drawn = poisson_sample(len(run_lengths), rate, source)
        # Put the runs of the drawn patients one after the other. Each is shifted by the distance
        # between its end in `records_by_patient` and its end in the batch.
        lengths = run_lengths[drawn]
        shifts = run_ends[drawn] - np.cumsum(lengths)
        positions = np.arange(lengths.sum()) + np.repeat(shifts, lengths)
        records: NDArray[np.int64] = records_by_patient[positions]
        return np.sort(records)

    return draw
