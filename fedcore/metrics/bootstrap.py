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

from fedcore.metrics.intervals import MIN_SAMPLES
from fedcore.metrics.kinds import KINDS, MEANS, ONE, roc_area
from fedcore.metrics.statistic import MAX_TERMS, SampleTerms, Statistic
from fedcore.protocol.intervals import ConfidenceInterval, NoInterval

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from numpy.typing import ArrayLike, NDArray

    from fedcore.protocol.intervals import Uncertainty

RESAMPLES = 1000
_MAX_UNDEFINED = 25
"""Resamples in which a metric may be undefined, for example because a class is absent."""
_kept: ContextVar[dict[int, Mapping[str, Statistic]] | None] = ContextVar("kept", default=None)


@contextmanager
def keeping_samples() -> Iterator[dict[int, Mapping[str, Statistic]]]:
    """Make new statistics keep their samples' terms.

    Yield a dict that receives each client's evaluation, by index.
    """
    evaluations: dict[int, Mapping[str, Statistic]] = {}
    token = _kept.set(evaluations)
    try:
        yield evaluations
    finally:
        _kept.reset(token)


def keep_evaluation(client: int, statistics: Mapping[str, Statistic]) -> None:
    """Pass a client's evaluation to `keeping_samples`, if that is active."""
    if (evaluations := _kept.get()) is not None:
        evaluations[client] = statistics


def with_terms(
    statistic: Statistic,
    terms: Callable[[], tuple[ArrayLike, ArrayLike]],
    targets: NDArray[Any] | None = None,
) -> Statistic:
    """Attach the samples' terms within `keeping_samples`.

    ``terms`` returns the integer indexes of entries and the floats added to them, which broadcast
    to the shape (n, k).
    """
    if _kept.get() is None or not statistic.is_valid:
        return statistic
    indexes, values = np.broadcast_arrays(*terms())
    own = SampleTerms(indexes, values, np.zeros(0) if targets is None else targets.flatten())
    return replace(statistic, terms=(own,)) if indexes.size <= MAX_TERMS else statistic


def paired_difference(first: Statistic, second: Statistic) -> Uncertainty:
    """Return the percentile interval of the first value minus the second.

    The same samples always give the same interval.

    References
    ----------
    Efron and Tibshirani, An Introduction to the Bootstrap, 1993, chapter 13.
    """
    if first.dependent or second.dependent:
        return NoInterval.DEPENDENT
    if not (first.terms and second.terms):
        return NoInterval.UNPAIRED
    ours, theirs = (
        SampleTerms(*map(np.concatenate, zip(*one.terms, strict=True))) for one in (first, second)
    )
    samples = len(ours.indexes)
    if samples != len(theirs.indexes) or not np.array_equal(ours.targets, theirs.targets):
        return NoInterval.UNPAIRED
    if samples < MIN_SAMPLES:
        return NoInterval.TOO_FEW
    generator, value, other = (
        np.random.default_rng(0),
        _reweighted(first, ours),
        _reweighted(second, theirs),
    )
    resamples = (
        np.bincount(generator.integers(samples, size=samples), minlength=samples)
        for _ in range(RESAMPLES)
    )
    differences = np.array([value(counts) - other(counts) for counts in resamples])
    if np.isnan(differences).sum() > _MAX_UNDEFINED:
        return NoInterval.TOO_FEW
    low, high = np.nanquantile(differences, [0.025, 0.975]).tolist()
    return (
        ConfidenceInterval(low=low, high=high, method="paired bootstrap")
        if low < high
        else NoInterval.TOO_FEW
    )


def _reweighted(statistic: Statistic, terms: SampleTerms) -> Callable[[NDArray[np.intp]], float]:
    """Return the metric as a function of how often each sample counts.

    The most common metrics have a shortcut.
    """
    if statistic.kind in MEANS:
        return lambda counts: float(counts @ terms.values[:, 0]) / len(counts)
    if statistic.shape == "roc_auc/2":
        bins, ranks = np.unique(-(terms.indexes[:, 0] // 2), return_inverse=True)
        cells = terms.indexes[:, 0] % 2 * len(bins) + ranks
        return lambda counts: roc_area(*np.bincount(cells, counts, 2 * len(bins)).reshape(2, -1))
    indexes, positions = np.unique(terms.indexes.ravel(), return_inverse=True)

    def value(counts: NDArray[np.intp]) -> float:
        sums = np.bincount(positions, (terms.values * counts[:, None]).ravel())
        used = sums.nonzero()
        entries = (
            [int(one * ONE) for one in sums[used].tolist()]
            if KINDS[statistic.kind].is_real
            else sums[used].astype(int).tolist()
        )
        found = Statistic(
            statistic.kind,
            statistic.classes,
            dict(zip(indexes[used].tolist(), entries, strict=True)),
        ).value()
        return np.nan if found is None else found

    return value
