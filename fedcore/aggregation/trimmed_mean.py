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
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.aggregation.exact_mean import MeanPiece
from fedcore.aggregation.fedavg import WeightedMean
from fedcore.aggregation.tensors.dtypes import DtypeKind, dtype_of
from fedcore.aggregation.tensors.errors import NoUpdatesError
from fedcore.protocol.capabilities import Capability, Option

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.exact_mean import Workspace
    from fedcore.aggregation.tensors.dtypes import Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, UpdateFile

_TRIM = "trim"
_GROUP = "group"
_MAX_GROUP_SIZE = 100
_DEFAULTS = {_TRIM: "0.2", _GROUP: "2"}
_PIECE_VALUES = 2**16


class TrimmedMean(WeightedMean):
    """The algorithm ``trimmedmean``.

    Its parameter ``trim`` is the fraction of groups to drop at each end, and ``group`` the number
    of updates in a group.
    """

    name = "trimmedmean"
    keeps_updates = True
    weights_by_samples = False
    parameter_names = tuple(_DEFAULTS)

    @property
    def option(self) -> Option:
        """What the algorithm needs from a job, and what it rules out."""
        return Option(
            "aggregation.algorithm",
            (self.name,),
            needs={Capability.EACH_UPDATE},
            removes={
                Capability.SUM: "the trimmed mean drops values depending on the others",
                Capability.PARTIAL_WORK: "the trimmed mean ignores weights",
            },
        )

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the problems with the parameters."""
        problems = [
            f"{name}: {self.name} has {', '.join(_DEFAULTS)}"
            for name in parameters
            if name not in _DEFAULTS
        ]
        values = {**_DEFAULTS, **parameters}
        if not _is_valid_trim(values[_TRIM]):
            problems.append(
                f'{_TRIM}: invalid value "{values[_TRIM]}"; allowed: a number above 0 and below 0.5'
            )
        if not _is_valid_group_size(values[_GROUP]):
            problems.append(
                f'{_GROUP}: invalid value "{values[_GROUP]}"; allowed: a whole number from 1 to '
                f"{_MAX_GROUP_SIZE}"
            )
        return problems

    def min_updates(self, parameters: Mapping[str, str]) -> int:
        """Return the number of updates needed to form enough groups to drop one at each end."""
        trim, group_size = _parse_parameters(parameters)
        min_groups = math.ceil(1 / trim)
        return (min_groups - 1) * group_size + 1  # the last group may have a single update

    def begin_mean(
        self, base: BaseVersion, parameters: Mapping[str, str], workspace: Workspace, seed: str
    ) -> _TrimmedAccumulator:
        """Return the accumulator that combines the updates."""
        del workspace
        trim, group_size = _parse_parameters(parameters)
        return _TrimmedAccumulator(base, trim, group_size, seed)


def _is_valid_trim(text: str) -> bool:
    try:
        return 0 < float(text) < 0.5
    except ValueError:
        return False


def _is_valid_group_size(text: str) -> bool:
    return text.isascii() and text.isdigit() and 1 <= int(text) <= _MAX_GROUP_SIZE


def _parse_parameters(parameters: Mapping[str, str]) -> tuple[float, int]:
    """Return the fraction to trim and the size of a group."""
    values = {**_DEFAULTS, **parameters}
    return float(values[_TRIM]), int(values[_GROUP])


class _TrimmedAccumulator:
    """A `Mean` that collects the updates, and reads them only when the result is needed."""

    def __init__(self, base: BaseVersion, trim: float, group_size: int, seed: str) -> None:
        self._seed = seed
        self._base = base
        self._trim = trim
        self._group_size = group_size
        self._updates: list[UpdateFile] = []

    def add(self, *updates: UpdateFile) -> None:
        for update in updates:
            update.check_layout(self._base.layout)
        self._updates += updates

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        self.add(*last)
        if not self._updates:
            raise NoUpdatesError("cannot compute a mean without updates")
        return self._pieces(self._draw_groups())

    def _pieces(self, groups: list[list[UpdateFile]]) -> Iterator[MeanPiece]:
        """Yield the trimmed mean of the groups' means, for one piece of a tensor at a time."""
        for index, tensor in enumerate(self._base.layout.tensors):
            dtype = dtype_of(tensor)
            for start in range(0, tensor.values, _PIECE_VALUES):
                raw = np.empty(min(_PIECE_VALUES, tensor.values - start), dtype.unsigned)
                # Until it receives the result, `raw` serves as the buffer for reading.
                means = np.stack([_group_mean(group, tensor.name, start, raw) for group in groups])
                result = trimmed_mean(means, self._trim)
                if dtype.kind is not DtypeKind.FLOAT:
                    result = np.rint(result)
                dtype.store(result, raw)
                self._keep_unanimous(tensor.name, start * dtype.size, raw)
                yield MeanPiece(index, start, raw)

    def _keep_unanimous(self, name: str, offset: int, result: Raw) -> None:
        """Restore the values on which all updates agree.

        A mean of equal float64 or large int64 values can differ from them.
        """
        buffer = np.empty_like(result)
        pieces = (
            update.values(update.checked.layout.indices[name], offset, buffer)
            for update in self._updates
        )
        first = next(pieces).copy()  # the next piece overwrites the buffer
        unanimous = np.ones(len(result), bool)
        for piece in pieces:
            unanimous &= piece == first
            if not unanimous.any():
                return
        result[unanimous] = first[unanimous]

    def _draw_groups(self) -> list[list[UpdateFile]]:
        """Shuffle the updates into groups.

        The order depends only on the job's seed and the round, so a restart changes nothing.
        """

        def random_key(update: UpdateFile) -> bytes:
            return hashlib.sha256(f"bucket:{self._seed}:{update.index}".encode()).digest()

        shuffled = sorted(self._updates, key=random_key)
        size = self._group_size
        return [shuffled[start : start + size] for start in range(0, len(shuffled), size)]


def _group_mean(group: Sequence[UpdateFile], name: str, start: int, buffer: Raw) -> NDArray[Any]:
    """Return the unweighted mean of as many values as ``buffer`` holds, from index ``start``."""
    total: Any = 0.0
    for update in group:
        index = update.checked.layout.indices[name]
        dtype = dtype_of(update.checked.layout.tensors[index])
        raw = update.values(index, start * dtype.size, buffer)
        total = total + sum(dtype.doubles(raw))
    mean: NDArray[Any] = total / len(group)
    return mean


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
