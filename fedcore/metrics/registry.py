"""The registry of the kinds of statistic, by the name that they have in messages.

Each family of metrics registers its kinds when it is imported, and the package imports all
families. docs/reference/protocol.md lists the entries of each kind.

Entries are integers, so their sum does not depend on the order of batches or sites. Real numbers
are stored in fixed point, as multiples of ``1 / FIXED_POINT_ONE``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from fedcore.protocol.interval_types import NoInterval

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    import numpy as np
    from numpy.typing import NDArray

    from fedcore.protocol.interval_types import ClassResult, Uncertainty

Entries: TypeAlias = "Mapping[int, int]"
"""The entries that are not zero, by index."""
Resampler: TypeAlias = "Callable[[NDArray[np.intp]], float]"
"""Takes how often a bootstrap has drawn each sample, and returns the metric or NaN."""

FRACTION_BITS = 192
FIXED_POINT_ONE: int = 2**FRACTION_BITS
"""The entry that stands for the real number 1."""
_REAL_BYTES = 64
_COUNT_BYTES = 6


class SampleTerms(NamedTuple):
    """What each sample of a batch adds to the entries of a statistic."""

    indexes: NDArray[Any]
    """The entries that each sample adds to: integers of shape (n, k)."""
    values: NDArray[Any]
    """What it adds to them: floats of shape (n, k)."""
    targets: NDArray[Any]
    """Of shape (n,), or empty if unknown. They show whether two evaluations had the same order."""


class ClassLayout(NamedTuple):
    """The block of entries that a kind has for each named class (`fedcore.metrics.classes`)."""

    size: int
    """Number of entries in a block."""
    first_label_entry: int
    """Where the kind's own entries that depend on the true labels begin."""
    result: Callable[[str, Entries], ClassResult]
    """Takes a class's name and its block, and returns its row of the report."""


@dataclass(frozen=True, slots=True)
class StatisticKind:
    """How to read one kind of statistic.

    Its functions take the entries and the number of classes. They raise `ArithmeticError` or
    `ValueError` where their result is undefined.
    """

    size: Callable[[int], int]
    """Number of entries, given the number of classes."""
    value: Callable[[Entries, int], float] | None
    """The metric; None if the kind has no single value."""
    is_real: bool = False
    """Whether the entries are real numbers rather than counts."""
    max_classes: int = 0
    """0 if the kind has no classes."""
    detail: Callable[[Entries, int], dict[str, Any] | None] | None = None
    """The curve or the matrix that reports show."""
    support: Callable[[Entries, int], float] | None = None
    """Number of records on which the value rests, if that can be far less than all of them."""
    resolution: Callable[[Entries, int], float] | None = None
    """Upper bound on the error that ties within bins cause."""
    reveals_scores: bool = False
    """Whether an entry may describe the score and label of a single record."""
    interval: Callable[[Entries, int], Uncertainty] | NoInterval = NoInterval.ONLY_VALUE
    """The 95% confidence interval of independent observations, or why this kind has none."""
    observations: Callable[[Entries, int], float] | None = None
    """Number of observations that the interval takes to be independent."""
    resampler: Callable[[SampleTerms, int], Resampler | None] | None = None
    """A shortcut for the bootstrap, which otherwise rebuilds the entries for each resample."""
    layout: ClassLayout | None = None
    """Set if the classes have names."""
    of_patient: Callable[[Entries], Entries] | None = None
    """Takes the sums over one patient's rows, and returns what that patient adds to the entries."""

    @property
    def unit(self) -> int:
        """The entry that stands for 1."""
        return FIXED_POINT_ONE if self.is_real else 1

    @property
    def entry_bytes(self) -> int:
        """Bytes that hold the sum of an entry over a secure aggregation group."""
        return _REAL_BYTES if self.is_real else _COUNT_BYTES

    def supports(self, classes: int) -> bool:
        """Return whether a statistic of this kind can have this number of classes."""
        if self.max_classes == 0:
            return classes == 0
        # Named classes do not include the background.
        min_classes = 2 if self.layout is None else 1
        return min_classes <= classes <= self.max_classes


KINDS: dict[str, StatisticKind] = {}
MEANS = ("ratio", "proportion", "mean", "bounded_mean")
"""The kinds whose value is a sum divided by a count."""


def add_up(parts: Iterable[Entries]) -> dict[int, int]:
    """Return the sum of several sets of entries."""
    sums: dict[int, int] = {}
    for part in parts:
        for index, value in part.items():
            sums[index] = sums.get(index, 0) + value
    return sums


def read_entries(entries: Entries, start: int, count: int) -> list[int]:
    """Return ``count`` consecutive entries, including those that are zero."""
    return [entries.get(index, 0) for index in range(start, start + count)]


def read_reals(entries: Entries, count: int) -> list[float]:
    """Return the first ``count`` entries as real numbers."""
    return [entry / FIXED_POINT_ONE for entry in read_entries(entries, 0, count)]
