"""Approximate quantiles from clusters of adjacent values, a method known as microaggregation.

A site's histogram counts the clusters at their means, and not the rows at their values. So an
organizer who chooses the edges learns no more than those means. See Domingo-Ferrer and Mateo-Sanz,
2002, doi:10.1109/69.979982.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import NamedTuple

import numpy as np

from fedcore.analyses.statistics.suppression import Array, count_distinct, count_holders

QUARTILES = {"median": 0.5, "q1": 0.25, "q3": 0.75}
_SHARES = np.array(list(QUARTILES.values()))
_UNBOUNDED = 1e200
"""Stands in for infinity, which cannot be interpolated."""
_POWERS = np.append(2.0 ** np.arange(-64, 64), 1e101)
FIRST_EDGES = np.concatenate([-_POWERS[::-1], [0], _POWERS])
"""These locate the values whatever their unit and their outliers are."""
_NEW_BINS = 200
_STEPS = 2**30
"""Resolution of a position within a bin."""
_CLUSTERS = 100
"""Number of clusters in a large column."""
_DILUTION = 3
"""A cluster has at least this many times as many rows as any one person has in it."""
_COARSE = 0.04
"""Share of a large column from which a cluster is too coarse."""
_TAIL = 0.15
"""Share of a column from which its outermost cluster affects a quartile."""
_STRETCH = 3
"""How far outliers may pull a cluster's mean from its innermost value, relative to that value's
distance from the median plus the interquartile range."""
_UNCOVERED_SHARE = 0.02
_UNCOVERED_ROWS = 20
"""If the clusters miss more values than both of these, the bounds must leave no doubt."""
_SKEWED = 1.6
"""Values are skewed if one quartile is this many times as far from the median as the other."""
_MARGIN = 1.5
"""How far a quartile's bounds may be from it, in interquartile ranges."""
_RELATIVE_MARGINS = (0.4, 1.0)
"""How far below and above it they may be, as shares of the quartile, if no cluster is negative."""
_NEGLIGIBLE_MARGIN = 0.35
"""A margin in interquartile ranges that is close enough even for a quartile near 0."""


class Cluster(NamedTuple):
    """Rows with adjacent values."""

    mean: float
    rows: int
    tied: int = 0
    """The rows whose value is so common that it was not averaged with others."""
    people: int = 0
    """Counted only where no thresholds apply."""
    rows_below: int = 0
    """The averaged rows of the same site's previous cluster, which this mean bounds from above."""
    rows_above: int = 0
    """Those of its next cluster, which this mean bounds from below."""


def form_clusters(values: Array, people: Array, min_count: int) -> list[Cluster]:
    """Return clusters of at least ``min_count`` people, or none if they would mislead.

    ``values`` is float64 and ``people`` int64, both of shape (rows,).
    """
    order = np.lexsort((people, values))
    values = values[order]
    people = people[order]
    levels, rows = np.unique(values, return_counts=True)
    codes, holders = count_holders(values, people)
    if min_count == 1:
        return list(map(Cluster, levels, rows, rows, holders))

    # A common value is its own cluster: the mean of nine zeros and one other value reveals that.
    is_common = holders >= min_count
    is_rare = ~is_common[codes]
    starts = _find_starts(people[is_rare], min_count, len(values) // _CLUSTERS)
    if is_rare.any() and not starts:
        # The rest is too small for a cluster. Exact sizes would isolate it by subtraction.
        rows = (rows / min_count).round().astype(int) * min_count
    clusters = list(map(Cluster, levels[is_common], rows[is_common], rows[is_common]))
    if not starts:
        return clusters

    parts = np.split(values[is_rare], starts[1:])
    if _would_mislead(parts, values, min_count * len(values) / count_distinct(people)):
        return []  # all of them, or the total would give the mean of the one that is left out
    clusters += [Cluster(math.fsum(part) / len(part), len(part)) for part in parts]
    return _link_neighbors(sorted(clusters))


def _link_neighbors(clusters: list[Cluster]) -> list[Cluster]:
    """Give each cluster the sizes of its neighbors, since a sum over sites loses their order."""
    averaged = [0, *(cluster.rows - cluster.tied for cluster in clusters), 0]
    return [
        cluster._replace(rows_below=below, rows_above=above)
        for cluster, below, above in zip(clusters, averaged[:-2], averaged[2:], strict=True)
    ]


def _find_starts(people: Array, min_count: int, min_rows: int) -> list[int]:
    """Return the first row of each cluster; none if not even all rows make one."""
    dilution = min(_DILUTION, min_count)
    most_clusters = max(1, len(people) // max(min_count, min_rows))
    starts = [0]
    rows = Counter[int]()
    most_rows = 0
    for end, person in enumerate(people.tolist(), 1):
        rows[person] += 1
        most_rows = max(most_rows, rows[person])
        # Spread the rows evenly, or the last cluster would take the remainder as well as the tail.
        if end < len(starts) * len(people) // most_clusters:
            continue
        if len(rows) >= min_count and end - starts[-1] >= max(min_rows, dilution * most_rows):
            starts.append(end)
            rows.clear()
            most_rows = 0

    # Any remainder joins the last cluster, or as many as it takes to dilute it.
    starts = starts[:-1] or starts
    while starts:
        counts = np.bincount(people[starts[-1] :], minlength=1)
        if np.count_nonzero(counts) >= min_count and counts.sum() >= dilution * counts.max():
            break
        starts.pop()
    return starts


def _would_mislead(parts: list[Array], values: Array, usual_rows: float) -> bool:
    """Return whether a cluster is far larger than usual, or mixes outliers into a quartile."""
    if max(map(len, parts)) > max(_COARSE * len(values), _DILUTION * usual_rows):
        return True
    median = np.median(values)
    # The interquartile range of all values may be 0.
    iqr = max(np.ptp(np.quantile(some, [0.25, 0.75])) for some in (values, np.concatenate(parts)))
    for part in parts:
        inner = np.clip(median, part[0], part[-1])
        is_stretched = abs(part.mean() - inner) > _STRETCH * (abs(inner - median) + iqr)
        if is_stretched and len(part) > _TAIL * len(values):
            return True
    return False


def to_histogram(clusters: list[Cluster], edges: Array) -> Array:
    """Return int64 of shape (edges, 6): the sum of the rows' offsets in each bin, and its sizes."""
    table = np.array(clusters, float).reshape(-1, len(Cluster._fields))
    positions = np.interp(table[:, 0], edges, np.arange(len(edges)) * _STEPS)
    bins, offsets = np.divmod(positions.round().astype(np.int64), _STEPS)
    sizes = table[:, 1:].astype(np.int64)
    histogram = np.zeros((len(edges), len(Cluster._fields)), np.int64)
    np.add.at(histogram, bins, np.column_stack([offsets * sizes[:, 0], sizes]))
    return histogram


def from_histogram(histogram: Array, edges: Array) -> list[Cluster]:
    """Return a cluster for each bin that has rows, in ascending order.

    `to_histogram` gives the shapes and dtypes.
    """
    clusters = []
    for position in np.flatnonzero(histogram[:, 1]):
        offsets, rows, *sizes = histogram[position].tolist()
        mean = np.interp(position + offsets / rows / _STEPS, np.arange(len(edges)), edges)
        clusters.append(Cluster(float(mean), rows, *sizes))
    return clusters


def refine_edges(histograms: Array, edges: Array) -> Array:
    """Merge the empty bins, and split each other one by its share of the columns' rows.

    Each column has a histogram with the shape and dtype of `to_histogram`.
    """
    rows = histograms[:, :-1, 1]
    shares = (rows / rows.sum(axis=1, keepdims=True).clip(1)).max(axis=0)
    parts = [edges[[0, -1]]]
    for position in np.flatnonzero(shares):
        points = 2 + int(_NEW_BINS * shares[position])
        parts.append(np.linspace(edges[position], edges[position + 1], points))
    return np.unique(np.concatenate(parts))


def estimate_quartiles(
    clusters: list[Cluster], values: int, mean: float, deviation: float
) -> dict[str, float]:
    """Return `QUARTILES` from sorted clusters, or nothing if they are not known closely enough.

    The other arguments are the number, mean and standard deviation of all values.
    """
    if not clusters:
        return {}
    means, rows, tied, _, rows_below, rows_above = np.array(clusters).T
    estimates = _interpolate(means, rows, tied)

    # 1. Bound the quartiles by moving each averaged row to the neighboring cluster of its site.
    lowest = _bound(means, tied + rows_above, values, -_UNBOUNDED)
    highest = _bound(means, tied + rows_below, values, _UNBOUNDED)

    # 2. Cantelli's inequality also bounds a quartile that lies in an outermost cluster. With
    # skewed values, it stays unbounded, since the tail pulls that cluster's mean far away from it.
    narrow_half, wide_half = sorted(np.diff(np.sort(estimates)))
    if wide_half <= _SKEWED * narrow_half:
        odds = _SHARES / (1 - _SHARES)
        lowest = np.fmax(lowest, mean - deviation / np.sqrt(odds))
        highest = np.fmin(highest, mean + deviation * np.sqrt(odds))

    # 3. The bounds are the worst case, so the margins are several times the usual error.
    iqr = np.ptp(estimates)
    margins = np.array([estimates - lowest, highest - estimates])
    allowed = np.full(margins.shape, _MARGIN * iqr)
    if means[0] >= 0:
        relative = np.outer(_RELATIVE_MARGINS, estimates)
        allowed = np.clip(relative, _NEGLIGIBLE_MARGIN * iqr, allowed)
    if (margins > allowed).any():
        return {}

    # 4. Values that no cluster covers may well be that worst case.
    uncovered = values - rows.sum()
    if margins.any() and uncovered > max(_UNCOVERED_SHARE * values, _UNCOVERED_ROWS):
        return {}
    return dict(zip(QUARTILES, estimates.tolist(), strict=True))


def _interpolate(means: Array, rows: Array, tied: Array) -> Array:
    """Return the quartiles of clusters."""
    # The quantile function is flat over rows that share a value, and interpolated elsewhere.
    ends = np.cumsum(rows)
    slope = np.maximum(rows - tied, 1) / 2
    ranks = np.column_stack([ends - rows + slope, ends - slope]).ravel() / ends[-1]
    return np.asarray(np.interp(_SHARES, ranks, np.repeat(means, 2)))


def _bound(means: Array, rows: Array, values: int, extreme: float) -> Array:
    """Return the quartiles if ``rows`` lie at the means, and all other values at ``extreme``."""
    position = np.searchsorted(means, extreme)
    levels = np.insert(means, position, extreme)
    counts = np.insert(rows, position, values - rows.sum())
    has_rows = counts > 0
    return _interpolate(levels[has_rows], counts[has_rows], tied=counts[has_rows])
