"""Coordinate-wise median, which a minority of bad updates cannot pull away.

Each update counts once, because a worker could claim any number of samples.

References
----------
Yin, Chen, Ramchandran and Bartlett, Byzantine-Robust Distributed Learning: Towards Optimal
Statistical Rates, ICML 2018, arXiv:1803.01498.
"""

# ruff: noqa: ARG002 - the signatures of the base class

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.interface import SingleUpdateAlgorithm

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from fedcore.aggregation.exact_mean import MeanPiece
    from fedcore.aggregation.single_updates import SingleUpdates


class Median(SingleUpdateAlgorithm):
    """The algorithm ``median``. Of an even number of values, it averages the two in the middle."""

    name = "median"

    def min_updates(self, parameters: Mapping[str, str]) -> int:
        """Return 3, since the median of two updates is their mean."""
        return 3

    def combine(
        self, updates: SingleUpdates, parameters: Mapping[str, str], seed: str
    ) -> Iterator[MeanPiece]:
        """Return the pieces of the median."""
        return updates.by_coordinate(lambda values: np.median(values, axis=0))
