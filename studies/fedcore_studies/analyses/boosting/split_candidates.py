"""Find the best split of a node from its histogram.

Gain, candidates and the order in which ties are broken agree with XGBoost's ``hist`` method, so
that the two can be compared tree by tree. All sums stay integers until a gain is computed, so
splits that divide the rows in the same way tie exactly.

References
----------
Chen and Guestrin, XGBoost: A Scalable Tree Boosting System, KDD 2016, arXiv:1603.02754, sections
2.2 and 3.4.
Fisher, On Grouping for Maximum Homogeneity, JASA 53(284), 1958, for the order of categories.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.aggregation.tensors.kernels import kernels

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

_MAX_ONE_HOT = 3
"""A feature with up to this many categories splits off one at a time."""
_MAX_SUBSET = 63
"""Maximum number of categories that are split off."""


class BestSplit(NamedTuple):
    """A split of a node."""

    gain: float
    feature: int
    goes_right: NDArray[np.bool_]
    """For each bin of the feature, without that of the missing values."""
    default_left: bool
    right: NDArray[np.int64]
    """The sums of the right child."""


class _Candidates(NamedTuple):
    """Possible splits, by the bins of a histogram. Each array is int64 of shape (candidates,)."""

    start: NDArray[np.int64]
    """The first bin that goes right."""
    stop: NDArray[np.int64]
    """The end of the bins that go right."""
    missing: NDArray[np.int64]
    """One more bin that goes right: that of the missing values, or an empty one."""
    feature: NDArray[np.int64]
    default_left: NDArray[np.int64]
    """1 if missing values go left, and otherwise 0."""


class SplitFinder:
    """Scores nodes. *Sums* are int64 of shape (..., 2): gradient and Hessian, in multiples of
    ``units``.

    A node's histogram has the ``widths`` bins of each feature in turn. The last bin of a feature
    has its missing values.
    """

    def __init__(
        self,
        units: Sequence[float],
        l2: float,
        min_child_weight: float,
        widths: Sequence[int],
        categorical: Sequence[bool],
    ) -> None:
        self._units = units
        self._l2 = l2
        self._min_child_weight = min_child_weight
        self._bounds = np.cumsum([0, *widths])
        """Where the bins of each feature start in a histogram, followed by its length."""

        # List the candidates of each feature, with positions in the whole histogram.

        by_feature = []
        empty_bin = self._bounds[-1]  # the one after the histogram
        self._sorted = []
        """The bins of each feature that has so many categories that they are sorted by weight."""
        for feature, is_categorical in enumerate(categorical):
            bins = self._bins(feature)
            list_ranges = _category_ranges if is_categorical else _number_ranges
            starts, stops, default_left = list_ranges(len(bins))
            # One more bin goes right: that of the missing values, or the empty one if they go left.
            missing = np.where(default_left, empty_bin, bins[-1] + 1)
            features = np.full_like(starts, feature)
            by_feature.append(
                _Candidates(
                    start=bins[0] + starts,
                    stop=bins[0] + stops,
                    missing=missing,
                    feature=features,
                    default_left=default_left.astype(np.int64),
                )
            )
            if is_categorical and len(bins) > _MAX_ONE_HOT:
                self._sorted.append(bins)
        self._candidates = _Candidates(*map(np.concatenate, zip(*by_feature, strict=True)))

        # Keep a shorter list for nodes without missing values. There, the candidates of a numeric
        # feature that send missing values left only repeat those that send them right.
        sends_missing_right = self._candidates.default_left == 0
        is_distinct = sends_missing_right | np.array(categorical)[self._candidates.feature]
        self._distinct = _Candidates(*(array[is_distinct] for array in self._candidates))

    def total(self, histogram: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the sums of a node, given int64 of shape (bins, 2)."""
        return np.asarray(histogram[: self._bounds[1]].sum(axis=0))

    def weight(self, sums: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return the Newton step for sums of shape (..., 2), as float64 of shape (...); 0 where the
        Hessian is too small.
        """
        return np.where(self._is_enough(sums), self._newton_step(sums), 0.0)

    def _newton_step(self, sums: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return the step even where the Hessian is too small for a leaf; 0 where it is 0."""
        gradient = sums[..., 0] * self._units[0]
        hessian = sums[..., 1] * self._units[1]
        steps = np.zeros(np.shape(hessian))
        np.divide(-gradient, hessian + self._l2, out=steps, where=hessian > 0)
        return steps

    def best_split(self, histogram: NDArray[np.int64], min_gain: float) -> BestSplit | None:
        """Return the best split that gains more than ``min_gain``, if any.

        ``histogram`` is int64 of shape (bins, 2).
        """
        # 1. Order the categories of each feature by weight, so that a range of them is split off.
        # As in XGBoost 3.4, that includes categories too small for a leaf of their own.
        order = np.arange(len(histogram))
        total = self.total(histogram)
        for bins in self._sorted:
            order[bins] = bins[np.argsort(self._newton_step(histogram[bins]), kind="stable")]
        ordered = histogram.take(order, 0) if self._sorted else histogram

        # 2. Find the candidate with the highest gain.
        missing_bins = self._bounds[1:] - 1  # the last bin of each feature
        has_missing_values = histogram[missing_bins].any()
        candidates = self._candidates if has_missing_values else self._distinct
        below = np.empty((len(order) + 2, 2), np.int64)  # `_search` fills in the running sums
        chosen, gain = self._search(below, ordered, total, candidates, min_gain)
        if chosen < 0:
            return None

        # 3. Describe it by the bins of its feature, in their original order.
        start, stop, missing, feature, default_left = (int(array[chosen]) for array in candidates)
        goes_right = np.zeros(len(order), bool)
        goes_right[order[start:stop]] = True
        right = _right_sums(below, start, stop, missing)
        return BestSplit(gain, feature, goes_right[self._bins(feature)], bool(default_left), right)

    def _search(
        self,
        below: NDArray[np.int64],
        histogram: NDArray[np.int64],
        total: NDArray[np.int64],
        candidates: _Candidates,
        min_gain: float,
    ) -> tuple[int, float]:
        """Return the index of the best candidate or -1, and its gain.

        Row i of ``below`` receives the sum of the bins before bin i. These sums may overflow, but
        their differences within a feature are exact.
        """
        # Use the compiled search if there is one. The NumPy code below does the same.
        if kernels is not None:
            limits = np.array([*self._units, self._l2, self._min_child_weight], np.float64)
            aligned = np.require(histogram, requirements=["C", "A"])
            right_bins = np.stack([candidates.start, candidates.stop, candidates.missing])
            return kernels.best_split(below, aligned, total, right_bins, limits, min_gain)
        np.cumsum(histogram, axis=0, out=below[1:-1])
        below[0] = 0
        below[-1] = below[-2]  # the empty bin after the histogram adds nothing
        if not self._is_enough(total):
            return -1, min_gain
        right = _right_sums(below, candidates.start, candidates.stop, candidates.missing)
        gains = self._score(total - right) + self._score(right) - self._score(total)
        if gains.max() > min_gain:
            return int(gains.argmax()), float(gains.max())
        return -1, min_gain

    def _bins(self, feature: int) -> NDArray[np.int64]:
        return np.arange(self._bounds[feature], self._bounds[feature + 1] - 1)

    def _is_enough(self, sums: NDArray[np.int64]) -> Any:
        return (sums[..., 1] > 0) & (sums[..., 1] * self._units[1] >= self._min_child_weight)

    def _score(self, sums: NDArray[np.int64]) -> Any:
        """Return what nodes gain by their Newton steps; minus infinity where the Hessian is too
        small.
        """
        gradient = sums[..., 0] * self._units[0]
        return np.where(self._is_enough(sums), -self._newton_step(sums) * gradient, -np.inf)


def _right_sums(below: NDArray[np.int64], start: Any, stop: Any, missing: Any) -> NDArray[np.int64]:
    return np.asarray(below[stop] - below[start] + below[missing + 1] - below[missing])


def _number_ranges(count: int) -> tuple[NDArray[Any], ...]:
    """Return for each candidate the first bin that goes right, the end of those bins, and whether
    missing values go left.
    """
    starts = np.concatenate([np.arange(1, count + 1), np.arange(count - 1, 0, -1)])
    return starts, np.full_like(starts, count), np.arange(len(starts)) >= count


def _category_ranges(count: int) -> tuple[NDArray[Any], ...]:
    """Return the candidates of a categorical feature, like `_number_ranges`.

    More than `_MAX_ONE_HOT` bins are sorted by weight.
    """
    if count <= _MAX_ONE_HOT:
        starts = np.repeat(np.arange(count), 2)
        return starts, starts + 1, np.tile([True, False], count)
    sizes = np.arange(1, min(count - 1, _MAX_SUBSET) + 1)
    stops = np.concatenate([sizes, count - sizes])
    return np.zeros_like(stops), stops, np.repeat([True, False], len(sizes))
