"""Coordinate-wise trimmed mean, which limits the influence of a few bad updates.

At each position, the largest and smallest values are dropped.

Updates are first averaged in small groups that change every round. Otherwise the values of an
honest worker whose data differ from those of all others would always be left out. Each update
counts once, because a worker could claim any number of samples.

References
----------
Yin, Chen, Ramchandran and Bartlett, Byzantine-Robust Distributed Learning: Towards Optimal
Statistical Rates, ICML 2018, arXiv:1803.01498: the trimmed mean.
Karimireddy, He and Jaggi, Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing, ICLR
2022, arXiv:2006.09365, Algorithm 1: the groups.
"""

from __future__ import annotations

import hashlib
import math
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.aggregation.interface import SingleUpdateAlgorithm

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.exact_mean import MeanPiece
    from fedcore.aggregation.single_updates import SingleUpdates

_TRIM = "trim"
_GROUP = "group"
_MAX_GROUP_SIZE = 100


class TrimmedMean(SingleUpdateAlgorithm):
    """The algorithm ``trimmedmean``.

    Its parameter ``trim`` is the fraction of groups to drop at each end, and ``group`` the number
    of updates in a group.
    """

    name = "trimmedmean"
    defaults = MappingProxyType({_TRIM: "0.2", _GROUP: "2"})

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the problems with the parameters."""
        trim = parameters[_TRIM]
        group_size = parameters[_GROUP]
        problems = []
        if not _is_valid_trim(trim):
            problems.append(
                f'{_TRIM}: invalid value "{trim}"; allowed: a number above 0 and below 0.5'
            )
        if not _is_valid_group_size(group_size):
            problems.append(
                f'{_GROUP}: invalid value "{group_size}"; allowed: a whole number from 1 to '
                f"{_MAX_GROUP_SIZE}"
            )
        return problems

    def min_updates(self, parameters: Mapping[str, str]) -> int:
        """Return the number of updates needed to form enough groups to drop one at each end."""
        min_groups = math.ceil(1 / float(parameters[_TRIM]))
        # The last group may have a single update.
        return (min_groups - 1) * int(parameters[_GROUP]) + 1

    def combine(
        self, updates: SingleUpdates, parameters: Mapping[str, str], seed: str
    ) -> Iterator[MeanPiece]:
        """Return the pieces of the trimmed mean of the groups' means."""
        trim = float(parameters[_TRIM])
        groups = _draw_groups(updates.indexes, int(parameters[_GROUP]), seed)

        def reduce(values: NDArray[np.float64]) -> NDArray[Any]:
            group_means = [sum(values[row] for row in group) / len(group) for group in groups]
            return trimmed_mean(np.stack(group_means), trim)

        return updates.by_coordinate(reduce)


def _is_valid_trim(text: str) -> bool:
    try:
        return 0 < float(text) < 0.5
    except ValueError:
        return False


def _is_valid_group_size(text: str) -> bool:
    return text.isascii() and text.isdigit() and 1 <= int(text) <= _MAX_GROUP_SIZE


def _draw_groups(indexes: Sequence[int], size: int, seed: str) -> list[list[int]]:
    """Shuffle the updates of these workers into groups, and return their positions in ``indexes``.

    The order depends only on the job's seed and the round, so a restart changes nothing.
    """

    def random_key(position: int) -> bytes:
        return hashlib.sha256(f"bucket:{seed}:{indexes[position]}".encode()).digest()

    shuffled = sorted(range(len(indexes)), key=random_key)
    return [shuffled[start : start + size] for start in range(0, len(shuffled), size)]


def trimmed_mean(values: NDArray[Any], share: float) -> NDArray[Any]:
    """Return the mean over the first axis, without the smallest and the largest values.

    The fraction ``share`` of the values, rounded down, is dropped at each end. ``values`` is
    float64, of shape (updates, n). The result is float64, of shape (n,).
    """
    # The tolerance keeps a product such as 0.29 * 100 = 28.999... from being rounded down.
    dropped = int(share * len(values) + 1e-9)
    middle = np.sort(values, axis=0)[dropped : len(values) - dropped]
    mean: NDArray[Any] = middle.mean(axis=0)
    return mean
