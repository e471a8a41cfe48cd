"""Write a site's summary as arrays that add up over the sites, and read the totals.

The shapes depend only on the question, so the arrays can be added up with secure aggregation. Every
round sends the same counts and means, and a histogram for quantiles. In the first round it has a
bin for each power of two, which locates each quantile whatever the outliers are. Later rounds have
fine bins around these locations. The histogram counts the summary's groups at their means, and not
the records at their values: a coordinator that chooses the edges learns no more than those means.
"""

from __future__ import annotations

import json
import math
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.analyses.statistics.schema import QUANTILES
from fedcore.analyses.statistics.summary import OTHERS, ColumnSummary, Group, Summary

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from fedcore.analyses.statistics.question import Question
    from fedcore.tasks.task import Weights

_COUNTS = ("count", "missing", "absent", "suppressed", "mismatched")
_LINEAR = np.linspace(-4.5, 4.5, 128)
"""Edges around the mean, in standard deviations. They resolve values that are large and close
together."""
_DISTANCES = 2.0 ** -((np.arange(96) + np.array([[0.0], [0.4], [0.8], [0.2], [0.6]])) / 4)
"""Edges on both sides of each quantile's anchor, relative to its magnitude. The rows interleave,
because anchors often coincide."""
_BINS = len(_LINEAR) + 2 * _DISTANCES.size + len(QUANTILES) - 1
_OCTAVES = 2.0 ** np.arange(334 - _BINS // 2, 334)
"""Positive edges of the first round, from 1e-64 to 1e100."""
_STEPS = 2**30
"""Resolution of a position within a bin."""
_CROWDED = 0.05
"""Share of the records from which a bin that merges different values is too coarse for a
quantile."""


def zero_sums(question: Question, labels: Sequence[str] = ()) -> Weights:
    """Return zeros with the names, shapes and dtypes of `to_sums`, for a summary whose groups have
    these labels.
    """
    sums: Weights = {"question": np.zeros_like(_encode(question)), "totals": np.zeros(5, np.int64)}
    if labels:
        sums["labels"] = np.zeros_like(_encode(labels))
    for number in range(len(labels)):
        sums |= _as_group(number, zero_sums(question))
    for name, kind in question.items():
        sums[f"counts/{name}"] = np.zeros(len(_COUNTS), np.int64)
        if isinstance(kind, tuple):
            sums[f"categories/{name}"] = np.zeros(len(kind) + 1, np.int64)
        else:
            sums[f"histogram/{name}"] = np.zeros((4, _BINS), np.int64)
            sums[f"moments/{name}"] = np.zeros(4)
            sums[f"anchors/{name}"] = np.zeros(len(QUANTILES))
    return sums


def to_sums(question: Question, summary: Summary, previous: Weights) -> Weights:
    """Return the sums of one site.

    Parameters
    ----------
    question : Question
    summary : Summary
        The site's answer to the question.
    previous : dict of ndarray
        Totals of the previous round, or `zero_sums`.

    Returns
    -------
    dict of ndarray
        All are int64 except the moments and anchors, which are float64.

        - ``question``, shape (bytes,): the question as JSON, so that the totals can be read without
          the job
        - ``totals``, shape (5,): sites, rows, people, excluded rows, and sites that hide those
        - ``counts/NAME``, shape (5,): values, missing values, and sites that lack, suppress or have
          another kind of the column
        - ``categories/NAME``, shape (categories + 1,): records in each category, and in all others
        - ``moments/NAME``, shape (4,): the histogram's center and scale, the sum, and the sum of
          squared distances from the center
        - ``anchors/NAME``, shape (5,): the values around which the histogram has fine bins, one for
          each quantile
        - ``histogram/NAME``, shape (4, 1092): records, tied records, the sum of the records'
          positions, and groups in each bin
        - with arms or outcomes: ``labels``, shape (bytes,), as JSON; and all of the above for each,
          under ``by/NUMBER/``
    """
    sums = zero_sums(question)
    sums["question"][:] = _encode(question)
    sums["totals"][:] = (
        summary.sites,
        summary.rows,
        summary.people,
        summary.excluded,
        summary.hiding,
    )
    if summary.by:
        sums["labels"] = _encode(list(summary.by))
    for number, part in enumerate(summary.by.values()):
        sums |= _as_group(number, to_sums(question, part, _of_group(number, previous)))
    for name, kind in question.items():
        column = summary.columns[name]
        sums[f"counts/{name}"][:] = [getattr(column, count) for count in _COUNTS]
        if isinstance(kind, tuple):
            sums[f"categories/{name}"][:] = [
                column.categories.get(category, 0) for category in (*kind, OTHERS)
            ]
            continue
        center, scale = 0.0, 0.0
        if (pooled := _read_moments(previous, name)) is not None:
            center, scale = pooled[0], max(pooled[1], 1e-7 * abs(pooled[0]), 1e-100)
            sums[f"anchors/{name}"][:] = _find_anchors(_read_groups(previous, name))
        sums[f"histogram/{name}"] = _histogram(
            column.groups, _edges(center, scale, sums[f"anchors/{name}"])
        )
        mean, std = column.mean or 0.0, column.std or 0.0
        sums[f"moments/{name}"][:] = (
            center,
            scale,
            column.count * mean,
            column.count * (std**2 + (mean - center) ** 2),
        )
    return sums


def from_sums(totals: Weights) -> Summary:
    """Return the summary of all sites from the totals of `to_sums`, which gives their shapes and
    dtypes.

    Raises
    ------
    KeyError, ValueError
        These are not the totals of a statistics job.
    """
    sites, rows, people, excluded, hiding = totals["totals"].tolist()
    if sites < 1:
        raise ValueError("no site has contributed")
    columns = {}
    for name, kind in _decode(totals["question"] // sites).items():
        column = ColumnSummary(**dict(zip(_COUNTS, totals[f"counts/{name}"].tolist(), strict=True)))
        if column.count and isinstance(kind, list):
            counts = zip((*kind, OTHERS), totals[f"categories/{name}"].tolist(), strict=True)
            column = column.model_copy(
                update={
                    "kind": "category",
                    "categories": {category: count for category, count in counts if count},
                }
            )
        elif column.count and (pooled := _read_moments(totals, name)) is not None:
            groups = _read_fine_groups(totals, name)
            column = column.model_copy(
                update={"kind": kind, "mean": pooled[0], "std": pooled[1], "groups": groups}
            )
        columns[name] = column
    labels = _decode(totals["labels"] // sites) if "labels" in totals else []
    by = {label: from_sums(_of_group(number, totals)) for number, label in enumerate(labels)}
    return Summary(
        sites=sites,
        rows=rows,
        people=people,
        columns=columns,
        by=by,
        excluded=excluded,
        hiding=hiding,
    )


def _as_group(number: int, sums: Weights) -> Weights:
    return {f"by/{number}/{name}": value for name, value in sums.items()}


def _of_group(number: int, sums: Weights) -> Weights:
    return {
        name.removeprefix(f"by/{number}/"): value
        for name, value in sums.items()
        if name.startswith(f"by/{number}/")
    }


def _encode(value: object) -> NDArray[np.int64]:
    return np.frombuffer(json.dumps(value).encode(), np.uint8).astype(np.int64)


def _decode(codes: NDArray[np.int64]) -> Any:
    return json.loads(bytes(codes.tolist()))


def _read_moments(totals: Weights, name: str) -> tuple[float, float] | None:
    """Return the pooled mean and standard deviation of a column, or None if it has no values."""
    sites, count = int(totals["totals"][0]), int(totals[f"counts/{name}"][0])
    if min(sites, count) < 1:
        return None
    centers, _, total, squares = totals[f"moments/{name}"].tolist()
    mean = total / count
    return mean, math.sqrt(max(0.0, squares / count - (mean - centers / sites) ** 2))


def _edges(center: float, scale: float, anchors: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the edges of the histogram. The scale is 0 in the first round."""
    if not scale:
        return np.concatenate([-_OCTAVES[::-1], [0.0], _OCTAVES])
    distances = np.maximum(abs(anchors), _OCTAVES[0])[:, None] * _DISTANCES
    around = [(anchors[:, None] + sign * distances).ravel() for sign in (-1, 1)]
    return np.sort(np.concatenate([center + scale * _LINEAR, anchors, *around]))


def _histogram(groups: tuple[Group, ...], edges: NDArray[np.float64]) -> NDArray[np.int64]:
    histogram = np.zeros((4, _BINS), np.int64)
    positions = np.interp(
        [group.mean for group in groups], edges, np.arange(len(edges)) * _STEPS
    ).round()
    for group, position in zip(groups, positions.tolist(), strict=True):
        index = min(int(position) // _STEPS, _BINS - 1)
        histogram[:, index] += (
            group.rows,
            group.tied,
            group.rows * (int(position) - index * _STEPS),
            1,
        )
    return histogram


def _read_groups(totals: Weights, name: str) -> list[Group]:
    """Return a group for each bin that has records, in ascending order."""
    sites = int(totals["totals"][0])
    center, scale = totals[f"moments/{name}"][:2] / sites
    edges = _edges(center, scale, totals[f"anchors/{name}"] / sites)
    bins = zip(
        edges[:-1].tolist(),
        np.diff(edges).tolist(),
        *totals[f"histogram/{name}"].tolist(),
        strict=True,
    )
    return [
        Group(left + width * offsets / rows / _STEPS, rows, tied)
        for left, width, rows, tied, offsets, _ in bins
        if rows
    ]


def _locate_quantiles(groups: list[Group]) -> list[int]:
    """Return the index of the group that holds each quantile; none if there are no groups."""
    ends = np.cumsum([group.rows for group in groups])
    return [int(np.argmax(ends >= quantile * ends[-1])) for quantile in QUANTILES if groups]


def _find_anchors(groups: list[Group]) -> list[float]:
    return [groups[index].mean for index in _locate_quantiles(groups)] or [0.0] * len(QUANTILES)


def _read_fine_groups(totals: Weights, name: str) -> tuple[Group, ...]:
    """Return the groups without those that are too coarse for a quantile that they hold; none after
    only one round.
    """
    if not totals[f"moments/{name}"][1]:
        return ()
    groups, (rows, *_, merged) = _read_groups(totals, name), totals[f"histogram/{name}"]
    # A common value fills a bin too, but with one group from each site.
    is_crowded = ((rows > _CROWDED * rows.sum()) & (merged > 2 * totals["totals"][0]))[rows != 0]
    coarse = {index for index in _locate_quantiles(groups) if is_crowded[index]}
    return tuple(group for index, group in enumerate(groups) if index not in coarse)
