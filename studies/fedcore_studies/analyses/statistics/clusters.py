"""Summarize values by clusters of adjacent ones, a method known as microaggregation.

A site's histogram counts the clusters at their means, and not the rows at their values. So an
organizer who chooses the edges learns no more than those means. See Domingo-Ferrer and Mateo-Sanz,
2002, doi:10.1109/69.979982.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore_studies.analyses.statistics.suppression import Array, count_distinct, count_holders

if TYPE_CHECKING:
    from collections.abc import Collection

_POWERS = np.append(2.0 ** np.arange(-64, 64), 1e101)
FIRST_EDGES = np.concatenate([-_POWERS[::-1], [0], _POWERS])
"""These locate the values whatever their unit and their outliers are."""
_NEW_BINS = 200
_QUANTILE_BINS = 16
"""Two such splits narrow a bin between two powers of two to 0.4% of its values."""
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


class Cluster(NamedTuple):
    """Rows with adjacent values."""

    mean: float
    rows: int
    tied: int = 0
    """The rows whose value is so common that it was not averaged with others."""
    people: int = 0
    """Counted only where no thresholds apply."""
    rows_below: int = 0
    """The rows of the same site's previous averaged cluster, which this mean bounds from above."""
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
        return list(map(Cluster, levels, rows.tolist(), rows.tolist(), holders))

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
    averaged = [Cluster(math.fsum(part) / len(part), len(part)) for part in parts]
    # A cluster may have values on both sides of a common one, which is therefore no neighbor.
    return sorted(clusters + _link_neighbors(averaged))


def _link_neighbors(clusters: list[Cluster]) -> list[Cluster]:
    """Give each cluster the sizes of its neighbors, since a sum over sites loses their order."""
    sizes = [0, *(cluster.rows for cluster in clusters), 0]
    return [
        cluster._replace(rows_below=below, rows_above=above)
        for cluster, below, above in zip(clusters, sizes[:-2], sizes[2:], strict=True)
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


def split_at_quantiles(histograms: Array, edges: Array, shares: Collection[float]) -> Array:
    """Return further edges, as float64 of shape (count,), in the bins that decide these quantiles.

    The histograms are those of `refine_edges`. Averaged clusters are too coarse to gain from this.
    """
    parts = [np.zeros(0)]
    for histogram in histograms:
        _, rows, tied, *_ = histogram[:-1].T
        if not rows.any() or (tied < rows).any():
            continue
        positions = np.array(list(shares)) * (rows.sum() - 1)
        ranks = np.append(np.floor(positions), np.ceil(positions))
        bins = np.searchsorted(np.cumsum(rows), ranks, side="right")
        parts.extend(np.linspace(edges[bins], edges[bins + 1], _QUANTILE_BINS + 1))
    return np.unique(np.concatenate(parts))
