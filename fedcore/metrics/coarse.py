"""Coarse bins for the histograms of scores that leave a site.

In the usual bins, most records are alone, so whoever knows a person's score can read the label,
even from the sum of all sites. The number of coarse bins is a power of two, and doubling it only
adds edges. Histograms of one model with different bins therefore reveal no more than the finest of
them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore.metrics import recalibration
from fedcore.metrics.calibration_metrics import CALIBRATION_BINS, SUMS_PER_BIN
from fedcore.metrics.detection import DETECTION_BINS, merge_detection_bins
from fedcore.metrics.ranking import find_score_bins, score_bins

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.metrics.statistic import Statistic

BIN_COUNTS = (2, 4, 8, 16, 32, 64, 128)
_SAMPLES_PER_BIN = 8
_EDGE_TOLERANCE = 1e-9
"""Makes a coarse edge match the fine edge that it equals, despite rounding."""


class _Merging(NamedTuple):
    """Which fine bins of a histogram are merged."""

    entries_per_bin: int
    fine_bins: int
    starts: list[int]
    """The first fine bin of each coarse bin."""


def choose_bins(samples: Iterable[tuple[str, int]]) -> int:
    """Return the number of bins for a sum, given each member's site and validation samples.

    The largest site counts only as much as the second largest, so one site cannot get finer bins by
    inventing a huge count.
    """
    by_site: Counter[str] = Counter()
    for site, count in samples:
        by_site[site] += count
    all_but_largest = sorted(by_site.values())[:-1]
    second_largest = max(all_but_largest, default=0)
    total = sum(all_but_largest) + second_largest
    well_filled = [bins for bins in BIN_COUNTS if bins * _SAMPLES_PER_BIN <= total]
    return max(well_filled, default=BIN_COUNTS[0])


def coarsen(statistic: Statistic, bins: int) -> Statistic:
    """Merge a histogram of scores into at most this many bins per class.

    The statistic keeps its shape: the contents of a coarse bin move into its first fine bin.
    """
    if statistic.kind in DETECTION_BINS:
        return merge_detection_bins(statistic, recalibration.coarse_edges(bins))

    entries_per_bin, fine_bins, starts = _plan_merging(statistic, bins)
    entries: Counter[int] = Counter()
    for index, value in statistic.entries.items():
        # The histograms of several classes follow one another.
        fine_bin = (index // entries_per_bin) % fine_bins
        start = starts[bisect_right(starts, fine_bin) - 1]
        entries[index - entries_per_bin * (fine_bin - start)] += value
    return replace(statistic, entries=dict(entries), terms=())


def _plan_merging(statistic: Statistic, bins: int) -> _Merging:
    """Return how to merge the fine bins of a histogram into at most ``bins`` coarse bins.

    There are three kinds of histogram, each with its own fine bins.
    """
    # The calibration error has ten fine bins. They are merged into ten, five or one, so that the
    # edges of each choice are among those of the finer choices.
    if statistic.kind == "calibration":
        if bins >= CALIBRATION_BINS:
            width = 1
        elif bins >= CALIBRATION_BINS // 2:
            width = 2
        else:
            width = CALIBRATION_BINS
        starts = list(range(0, CALIBRATION_BINS, width))
        return _Merging(entries_per_bin=SUMS_PER_BIN, fine_bins=CALIBRATION_BINS, starts=starts)

    # The other histograms count logits. A ranking histogram (for the AUC or the average precision)
    # is the only one that states a number of classes. Each of its bins has two entries: the
    # negatives and the positives.
    edges = recalibration.coarse_edges(bins)
    is_ranking_histogram = statistic.classes > 0
    if is_ranking_histogram:
        starts = find_score_bins(edges, statistic.classes).tolist()
        return _Merging(
            entries_per_bin=2, fine_bins=score_bins(statistic.classes), starts=[0, *starts]
        )

    # What remains is the histogram of the calibration slope or intercept. Two sums follow it and
    # must stay where they are, so they count as one extra bin, which is merged with no other. The
    # tolerance ensures that a coarse edge sorts after the fine edge that it equals.
    starts = np.searchsorted(recalibration.EDGES, edges + _EDGE_TOLERANCE).tolist()
    extra_bin = recalibration.BINS
    return _Merging(
        entries_per_bin=recalibration.MOMENTS,
        fine_bins=extra_bin + 1,
        starts=[0, *starts, extra_bin],
    )
