"""The paired bootstrap of the difference between two models on the same samples.

Sums do not say which predictions belong to the same sample. So while a site compares two models,
statistics also keep each sample's terms. These stay in the worker's memory; no message has them.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.metrics.interval_formulas import MIN_SAMPLES
from fedcore.metrics.registry import FIXED_POINT_ONE, KINDS, MEANS, SampleTerms
from fedcore.metrics.statistic import MAX_TERMS, Statistic
from fedcore.protocol.interval_types import ConfidenceInterval, NoInterval

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from numpy.typing import ArrayLike, NDArray

    from fedcore.metrics.registry import Resampler
    from fedcore.protocol.interval_types import Uncertainty

RESAMPLES = 1000
_MAX_UNDEFINED = 25
"""Resamples in which a metric may be undefined, for example because a class is absent."""
_evaluations: ContextVar[dict[int, Mapping[str, Statistic]] | None] = ContextVar(
    "evaluations", default=None
)
"""The evaluations by client within `keeping_samples`, and None outside."""


@contextmanager
def keeping_samples() -> Iterator[dict[int, Mapping[str, Statistic]]]:
    """Make new statistics keep their samples' terms.

    Yield a dict that receives each client's evaluation, by index.
    """
    evaluations: dict[int, Mapping[str, Statistic]] = {}
    token = _evaluations.set(evaluations)
    try:
        yield evaluations
    finally:
        _evaluations.reset(token)


def is_keeping_samples() -> bool:
    """Return whether `keeping_samples` is active."""
    return _evaluations.get() is not None


def keep_evaluation(client: int, statistics: Mapping[str, Statistic]) -> None:
    """Pass a client's evaluation to `keeping_samples`, if that is active."""
    evaluations = _evaluations.get()
    if evaluations is not None:
        evaluations[client] = statistics


def with_terms(
    statistic: Statistic,
    sample_terms: Callable[[], tuple[ArrayLike, ArrayLike]],
    targets: NDArray[Any] | None = None,
) -> Statistic:
    """Return the statistic with its samples' terms attached, if `keeping_samples` is active.

    ``sample_terms`` is called only then. It returns the integer indexes of entries and the floats
    that each sample adds to them, which broadcast to the shape (n, k).
    """
    if not is_keeping_samples() or not statistic.is_valid:
        return statistic
    indexes, values = np.broadcast_arrays(*sample_terms())
    if indexes.size > MAX_TERMS:
        return statistic
    flat_targets = np.zeros(0) if targets is None else targets.flatten()
    return replace(statistic, terms=(SampleTerms(indexes, values, flat_targets),))


def paired_difference(first: Statistic, second: Statistic) -> Uncertainty:
    """Return the percentile interval of the first value minus the second.

    The same samples always give the same interval.

    References
    ----------
    Efron and Tibshirani, An Introduction to the Bootstrap, 1993, chapter 13.
    """
    # Resampling assumes independent samples, and those of the same person are not independent.
    has_repeated_patients = first.row_counts.design_effect > 1
    if first.dependent or second.dependent or has_repeated_patients:
        return NoInterval.DEPENDENT
    if not (first.terms and second.terms):
        return NoInterval.UNPAIRED

    # Both evaluations must have seen the same samples in the same order.
    first_terms = join_batches(first.terms)
    second_terms = join_batches(second.terms)
    samples = len(first_terms.indexes)
    has_same_targets = np.array_equal(first_terms.targets, second_terms.targets)
    if samples != len(second_terms.indexes) or not has_same_targets:
        return NoInterval.UNPAIRED
    if samples < MIN_SAMPLES:
        return NoInterval.TOO_FEW

    # Draw the samples with replacement, and evaluate both models on the same draws. `draws` says
    # how often each sample is drawn.
    evaluate_first = _make_resampler(first, first_terms)
    evaluate_second = _make_resampler(second, second_terms)
    generator = np.random.default_rng(0)
    differences = np.empty(RESAMPLES)
    for resample in range(RESAMPLES):
        draws = np.bincount(generator.integers(samples, size=samples), minlength=samples)
        differences[resample] = evaluate_first(draws) - evaluate_second(draws)

    if np.isnan(differences).sum() > _MAX_UNDEFINED:
        return NoInterval.TOO_FEW
    low, high = np.nanquantile(differences, [0.025, 0.975]).tolist()
    # An interval without width would claim a certainty that the samples cannot give.
    if low < high:
        return ConfidenceInterval(low=low, high=high, method="paired bootstrap")
    return NoInterval.TOO_FEW


def join_batches(batches: tuple[SampleTerms, ...]) -> SampleTerms:
    """Return the terms of all samples as one batch."""
    return SampleTerms(
        np.concatenate([batch.indexes for batch in batches]),
        np.concatenate([batch.values for batch in batches]),
        np.concatenate([batch.targets for batch in batches]),
    )


def _make_resampler(statistic: Statistic, terms: SampleTerms) -> Resampler:
    """Return the metric as a function of how often each sample is drawn.

    ``terms`` has arrays of shape (samples, k): sample i adds ``values[i, j]`` to the statistic's
    entry ``indexes[i, j]``. The draws have the shape (samples,).
    """
    # A mean needs no new statistic: the first column of the terms holds each sample's value.
    if statistic.kind in MEANS:
        return lambda draws: float(draws @ terms.values[:, 0]) / len(draws)
    kind = KINDS[statistic.kind]
    if kind.resampler is not None:
        shortcut = kind.resampler(terms, statistic.classes)
        if shortcut is not None:
            return shortcut

    # For all others, add up the drawn terms to a new statistic. `indexes` lists the entries that
    # occur, and `positions` has the place of each term in that list.
    indexes, positions = np.unique(terms.indexes.ravel(), return_inverse=True)

    def resampled_value(draws: NDArray[np.intp]) -> float:
        drawn_terms = terms.values * draws[:, None]
        sums = np.bincount(positions, weights=drawn_terms.ravel())
        nonzero = sums.nonzero()
        if kind.is_real:
            # Real entries are stored in fixed point, with the scale `FIXED_POINT_ONE`.
            values = [int(number * FIXED_POINT_ONE) for number in sums[nonzero].tolist()]
        else:
            values = sums[nonzero].astype(int).tolist()
        entries = dict(zip(indexes[nonzero].tolist(), values, strict=True))
        value = replace(statistic, entries=entries).value()
        return np.nan if value is None else value

    return resampled_value
