"""Estimate quartiles from the pooled clusters, and keep those that are known closely enough.

The quartiles are of type 7 in Hyndman and Fan, Sample Quantiles in Statistical Packages, The
American Statistician 50, 1996, which is the default of R and NumPy.

A tied row has a known value. Any other row lies between the means of the neighboring clusters of
its site. That limits the number of rows below any point, and so the value at any rank.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from fedcore_studies.analyses.statistics.clusters import Cluster
    from fedcore_studies.analyses.statistics.suppression import Array

QUARTILES = {"median": 0.5, "q1": 0.25, "q3": 0.75}
_RELATIVE_ERROR = 0.095
"""The error allowed if no cluster is negative. With the rounding for print, it is below 10%."""
_IQR_ERROR = 0.5
"""The error allowed for any variable, in interquartile ranges. A tenth of a date says nothing."""
_UNBOUNDED = 1e150
"""Stands in for infinity, which cannot be interpolated."""
_INDEPENDENT_SHARE = 0.55
"""The share of its worst error that a cluster is assumed to reach. With evenly scattered values,
that is about three standard deviations. ``python -m bench quartiles`` measures the outcome."""
_INDEPENDENT_SHARE_IN_STEPS = 0.95
"""Likewise if the values come in steps, such as whole days, which makes clusters lumpy."""
_COMMON_SHARE = 0.3
"""The share of their worst errors that all clusters may have in the same direction."""
_NARROW = 0.25
"""Up to this coefficient of variation, as with adults' ages, a tail hardly moves a quartile."""
_USUAL_MIN_COUNT = 10
"""A site rounds to its ``minCount``, which the totals show only if all sites have done so."""


def estimate_quartiles(
    clusters: list[Cluster], size: int, mean: float, deviation: float, samples: int
) -> dict[str, float]:
    """Return those of `QUARTILES` that are known closely enough.

    Parameters
    ----------
    clusters : list of Cluster
        Those of all sites, in ascending order.
    size, mean, deviation
        The number, mean and standard deviation of the values, including any without a cluster.
    samples : int
        At most this many sites, or groups at sites, were clustered separately.
    """
    if not clusters:
        return {}
    values = _ClusteredValues(clusters, size, mean, deviation, samples)
    iqr = values.estimate(0.75 * (size - 1)) - values.estimate(0.25 * (size - 1))

    quartiles = {}
    for name, share in QUARTILES.items():
        # A quartile is interpolated between the values at two ranks, so both have to be known.
        position = share * (size - 1)
        ranks = [math.floor(position), math.ceil(position)]
        if all(values.is_known(rank, _IQR_ERROR * iqr) for rank in ranks):
            low, high = map(values.estimate, ranks)
            quartiles[name] = low + (position % 1) * (high - low)
    return quartiles


class _ClusteredValues:
    """What the clusters tell about the sorted values. Ranks start at 0."""

    def __init__(
        self, clusters: list[Cluster], size: int, mean: float, deviation: float, samples: int
    ) -> None:
        means, rows, tied, _, rows_below, rows_above = np.array(clusters).T
        self._size = size
        self._covered = rows.sum()
        self._has_negatives = means[0] < 0
        self._levels = means[tied > 0]
        self._tied = tied[tied > 0]

        # 1. Find the means between which the rows of each averaged cluster lie.
        is_averaged = rows > tied
        self._means = means[is_averaged]
        self._rows = (rows - tied)[is_averaged]
        below = rows_below[is_averaged]
        above = rows_above[is_averaged]
        self._next = _find_next_means(self._means, self._rows, below, above)
        mirrored = _find_next_means(-self._means[::-1], self._rows[::-1], above[::-1], below[::-1])
        self._previous = -mirrored[::-1]

        # A long tail skews the first and the last cluster of every site alike. Without one, only a
        # site's sole cluster is that misleading.
        if deviation > _NARROW * abs(mean):
            self._is_biased = (below == 0) | (above == 0)
        else:
            self._is_biased = (below == 0) & (above == 0)
        self._is_highest = above == 0

        # 2. A sample without an averaged cluster may have rounded its counts. The totals show it.
        mean_error = abs(np.average(means, weights=rows) - mean)
        misses_mean = mean_error > 1e-6 * deviation + 1e-8 * abs(mean)
        self._rounding_samples = 0
        if tied.any() and (misses_mean or self._covered != size):
            self._rounding_samples = max(0, samples - int(np.sum(below == 0)))

        # 3. The variance that the means do not explain is at worst all in the highest clusters.
        squares = (size - 1) * deviation**2
        unexplained = squares
        if not self._rounding_samples:
            unexplained = max(squares - rows @ (means - mean) ** 2, 1e-6 * squares)
        self._variance = unexplained / max(1, self._rows[above == 0].sum())

        # 4. Spread each cluster halfway to its neighbors, but not far across a gap on one side.
        gaps = np.array([self._means - self._previous, self._next - self._means])
        reach = np.minimum(gaps / 2, gaps[::-1])
        reach = np.minimum(reach, math.sqrt(3 * self._variance))
        self._reach_down, self._reach_up = np.maximum(reach, 1e-14 * np.abs(self._means) + 1e-150)
        ends = [self._means - self._reach_down, self._means + self._reach_up]
        self._knots = np.unique(np.concatenate([means, *ends]))

    def estimate(self, rank: float) -> float:
        """Return the likely value at a rank."""
        target = (rank + 0.5) * self._covered / self._size
        index = bisect_left(self._knots, target, hi=len(self._knots) - 1, key=self._count)
        left = self._knots[max(0, index - 1)]
        right = self._knots[index]

        # The count is linear between two knots, and jumps at a tied value.
        before_jump = self._count(right) - self._tied[self._levels == right].sum()
        if before_jump <= target:
            return float(right)
        return float(np.interp(target, [self._count(left), before_jump], [left, right]))

    def is_known(self, rank: int, tolerance: float) -> bool:
        """Return whether the value at a rank is close to its estimate, also relative to itself."""
        estimate = self.estimate(rank)
        lowest = estimate - tolerance
        highest = estimate + tolerance
        if not self._has_negatives:
            lowest = max(lowest, estimate / (1 + _RELATIVE_ERROR))
            highest = min(highest, estimate / (1 - _RELATIVE_ERROR))
        too_low = math.nextafter(lowest, -math.inf)
        return self._count_at_most(too_low) < rank + 0.5 < self._count_at_least(highest)

    def _count(self, point: float) -> float:
        """Return the likely number of the clusters' rows up to a point."""
        tied = self._tied[self._levels <= point].sum()
        return float(tied + self._count_by_cluster(point).sum())

    def _count_by_cluster(self, point: float) -> Array:
        reach = np.where(point < self._means, self._reach_down, self._reach_up)
        shares = 0.5 + 0.5 * (point - self._means) / reach
        return np.asarray(self._rows * shares.clip(0, 1))

    def _count_at_most(self, point: float) -> float:
        """Return the highest plausible number of rows up to a point."""
        most = self._count_beyond(self._means - point, self._next - self._means)
        most[point < self._previous] = 0
        # One outlier is enough to leave all other rows of a highest cluster below its mean.
        is_biased = self._is_biased | self._is_highest
        margin = self._combine(most - self._count_by_cluster(point), is_biased)
        uncovered = max(0, self._size - self._covered)
        return float(self._count(point) + margin + self._rounding_error(point) + uncovered)

    def _count_at_least(self, point: float) -> float:
        """Return the lowest plausible number of rows up to a point."""
        most_above = self._count_beyond(point - self._means, self._means - self._previous)
        most_above[point >= self._next] = 0
        fewest = self._rows - most_above
        margin = self._combine(self._count_by_cluster(point) - fewest, self._is_biased)
        return self._count(point) - margin - self._rounding_error(point)

    def _count_beyond(self, distances: Array, room: Array) -> Array:
        """Return how many rows of each cluster can be this far from its mean, on one side.

        The others have to balance them within the ``room`` on the other side (Markov's inequality),
        and within the variance (Cantelli's).
        """
        distances = distances.clip(0)
        with np.errstate(invalid="ignore"):
            by_room = room / (room + distances)
            by_variance = self._variance / (self._variance + distances**2)
        return np.asarray(np.floor(self._rows * np.fmin(by_room, by_variance)))

    def _combine(self, worst_errors: Array, is_biased: Array) -> float:
        """Return the plausible error of a count, given the worst error for each cluster."""
        errors = worst_errors.clip(0)
        # Biases add up in full, while other errors partly cancel.
        bias = errors[is_biased].sum()
        others = errors[~is_biased]
        has_steps = len(self._levels) > 1
        share = _INDEPENDENT_SHARE_IN_STEPS if has_steps else _INDEPENDENT_SHARE
        independent = share * math.hypot(*others)
        common = _COMMON_SHARE * others.sum()
        return float(bias + max(independent, common))

    def _rounding_error(self, point: float) -> float:
        """Return the plausible error of the tied rows up to a point, if sites have rounded them."""
        counts = self._rounding_samples * int(np.sum(self._levels <= point))
        step = max(_USUAL_MIN_COUNT, math.gcd(*self._tied.astype(int)))
        worst_case = counts * step / 2
        deviation = step * math.sqrt(counts / 12)
        return min(worst_case, 3 * deviation)


def _find_next_means(means: Array, rows: Array, rows_below: Array, rows_above: Array) -> Array:
    """Return the mean of the cluster that follows each one at its site.

    A sum does not show the sites, so the clusters that have a successor are paired in order with
    those that are one. That is exact for one site. All arrays are float64 of shape (clusters,).
    """
    next_means = np.full(len(means), _UNBOUNDED)
    has_next = rows_above > 0
    if has_next.any():
        sizes = rows[has_next]
        centers = (np.cumsum(sizes) - sizes / 2) / sizes.sum()
        followed = np.cumsum(rows_below) / rows_below.sum()
        next_means[has_next] = means[np.searchsorted(followed, centers)]

    # A bin may hold several clusters of one site, but must not follow itself.
    later_means = np.append(means, _UNBOUNDED)[1:]
    np.maximum(next_means, later_means, out=next_means)
    return next_means
