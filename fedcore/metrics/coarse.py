"""Coarse bins for the histograms of scores that leave a site.

In the usual bins, most records are alone, so whoever knows a person's score can read the label,
even from the sum of all sites. The number of coarse bins is a power of two, and doubling it only
adds edges. Histograms of one model with different bins therefore reveal no more than the finest of
them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import TYPE_CHECKING

import numpy as np

from fedcore.metrics import recalibration
from fedcore.metrics.kinds import CALIBRATION_BINS, find_score_bins, score_bins
from fedcore.metrics.statistic import Statistic

if TYPE_CHECKING:
    from collections.abc import Iterable

BIN_COUNTS = (2, 4, 8, 16, 32, 64, 128)
_SAMPLES_PER_BIN = 8


def choose_bins(samples: Iterable[tuple[str, int]]) -> int:
    """Return the number of bins for a sum, given the site and the validation samples of each
    member.

    The largest site counts only as much as the second largest, so one site cannot get finer bins by
    inventing a huge count.
    """
    by_site: Counter[str] = Counter()
    for site, count in samples:
        by_site[site] += count
    others = sorted(by_site.values())[:-1]
    total = sum(others) + max(others, default=0)
    return max(
        (bins for bins in BIN_COUNTS if bins * _SAMPLES_PER_BIN <= total), default=BIN_COUNTS[0]
    )


def coarsen(statistic: Statistic, bins: int) -> Statistic:
    """Merge a histogram of scores into at most this many bins per class.

    It keeps its shape: each merged bin moves into its first part.
    """
    if statistic.kind == "calibration":
        columns, size = 3, CALIBRATION_BINS
        starts = list(
            range(0, size, next(width for width in (1, 2, size) if size // width <= bins))
        )
    elif statistic.classes:
        columns, size = 2, score_bins(statistic.classes)
        starts = [0, *find_score_bins(recalibration.coarse_edges(bins), statistic.classes).tolist()]
    else:  # the two sums after the histogram count as a bin of their own
        columns, size = 3, recalibration.BINS + 1
        starts = [
            0,
            *np.searchsorted(recalibration.EDGES, recalibration.coarse_edges(bins) + 1e-9).tolist(),
            recalibration.BINS,
        ]
    entries: Counter[int] = Counter()
    for index, value in statistic.entries.items():
        fine = index // columns % size
        entries[index - columns * (fine - starts[bisect_right(starts, fine) - 1])] += value
    return Statistic(statistic.kind, statistic.classes, dict(entries), statistic.dependent)
