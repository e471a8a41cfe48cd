"""An additive statistic, and its form in messages."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.intervals import MIN_PER_CLASS
from fedcore.metrics.kinds import KINDS
from fedcore.protocol.intervals import NoInterval

if TYPE_CHECKING:
    from collections.abc import Iterable

    from numpy.typing import NDArray

    from fedcore.metrics.kinds import Entries
    from fedcore.protocol.intervals import Uncertainty

MAX_ENTRIES = 80_000
"""Maximum number of entries, including zeros, in all statistics of one report. A histogram of
scores has 19,456 for two classes."""
MIN_SITE_SUPPORT = 5
"""A single site's AUC, average precision, or calibration slope or intercept is suppressed with
fewer positives or negatives than this."""
MAX_TERMS = 500_000
"""A statistic keeps at most this many `SampleTerms`, which bounds the memory and time of a
bootstrap."""
_HEADROOM_BITS = 7
"""An entry leaves room for its sign and for the sum of 64 such entries."""
_SHAPE = re.compile(r"([a-z_0-9]{1,32})/([0-9]{1,4})")


class SampleTerms(NamedTuple):
    """What each sample of a batch adds to which entries: integer indexes and float values of shape
    (n, k).
    """

    indexes: NDArray[Any]
    values: NDArray[Any]
    targets: NDArray[Any]
    """Of shape (n,), or empty if unknown. They show whether two evaluations had the same order."""


@dataclass(frozen=True, slots=True)
class Statistic:
    """Counts or sums from which a metric is computed.

    Create one with a function of `fedcore.metrics`, and add with ``+`` or ``sum``.

    Attributes
    ----------
    kind : str
        Which counts or sums it holds, such as ``"f1"`` or ``"ratio"``.
    classes : int, default 0
        Number of classes; 0 if the kind has none.
    entries : dict of int to int
        The entries that are not zero, by position. Real numbers are in fixed point, so that sums
        are exact.
    dependent : bool, default False
        Whether several observations belong to one person or sample, which rules out a confidence
        interval.
    terms : tuple
        Each sample's part of the entries, while a site compares two models. It is never sent.
    """

    kind: str
    classes: int = 0
    entries: Entries = field(default_factory=dict, repr=False)
    dependent: bool = field(default=False, repr=False)
    terms: tuple[SampleTerms, ...] = field(default=(), repr=False, compare=False)

    def __add__(self, other: object) -> Statistic:
        """Return the statistic of the samples of both.

        Raise `MetricInputError` if kind or classes differ.
        """
        return add_statistics((self, other)) if isinstance(other, Statistic) else NotImplemented

    def __radd__(self, other: int) -> Statistic:
        """Support ``sum``, which starts at 0."""
        return self if other == 0 else NotImplemented

    def value(self, min_support: int = 0) -> float | None:
        """Compute the metric.

        Parameters
        ----------
        min_support : int, default 0
            For the AUC, the average precision, and the calibration slope and intercept: the minimum
            number of positives, and of negatives.

        Returns
        -------
        float or None
            None if the metric has failed, is undefined, such as the AUC of a single class, or has
            less support than ``min_support``.
        """
        kind = KINDS[self.kind]
        if kind.value is None or (
            min_support
            and kind.support is not None
            and kind.support(self.entries, self.classes) < min_support
        ):
            return None
        with suppress(ArithmeticError, ValueError):
            return value if math.isfinite(value := kind.value(self.entries, self.classes)) else None
        return None

    def interval(self) -> Uncertainty:
        """Compute the 95% confidence interval of the metric. docs/reference/evaluation.md lists the
        methods.

        Returns
        -------
        ConfidenceInterval or str
            An object with ``low``, ``high`` and ``method``, or the reason why there is no valid
            interval.

        Examples
        --------
        >>> from fedcore.metrics import accuracy
        >>> interval = accuracy([1] * 50, [1] * 40 + [0] * 10).interval()
        >>> round(interval.low, 2), round(interval.high, 2), interval.method
        (0.67, 0.89, 'Wilson')
        """
        kind = KINDS[self.kind]
        if isinstance(kind.interval, NoInterval):
            return kind.interval
        if self.dependent:
            return NoInterval.DEPENDENT
        if kind.support is None or kind.support(self.entries, self.classes) >= MIN_PER_CLASS:
            with suppress(ArithmeticError, ValueError):
                return kind.interval(self.entries, self.classes)
        return NoInterval.TOO_FEW

    def detail(self) -> dict[str, Any] | None:
        """Return the curve or the confusion matrix, as in the ``evaluated`` event; None if there is
        none.
        """
        detail = KINDS[self.kind].detail
        with suppress(ArithmeticError):
            return None if detail is None else detail(self.entries, self.classes)
        return None

    @property
    def shape(self) -> str:
        """Kind and number of classes, such as ``f1/2``.

        Only statistics of the same shape can be added.
        """
        return f"{self.kind}/{self.classes}"

    @property
    def size(self) -> int:
        """Number of entries, including zeros."""
        return KINDS[self.kind].size(self.classes)

    @property
    def sent_entries(self) -> Entries:
        """The entries in a message.

        One more follows the last if the observations are dependent, so masks hide that as well.
        """
        return {**self.entries, self.size: 1} if self.dependent else self.entries

    @property
    def is_valid(self) -> bool:
        """Whether it can be sent: it has not failed, and all entries are in range."""
        kind = KINDS[self.kind]
        limit = 1 << 8 * kind.entry_bytes - _HEADROOM_BITS
        lowest, size = -limit if kind.is_real else 0, self.size
        return size > 0 and all(
            0 <= index < size and lowest < value < limit for index, value in self.entries.items()
        )

    def to_text(self) -> str:
        """Return the form for messages: the shape, then the entries that are not zero, as in
        ``f1/2/3:40,4:2``.

        The entries are sorted, because the order in which they were added would reveal the order of
        the records.
        """
        return f"{self.shape}/{','.join(f'{index}:{value}' for index, value in sorted(self.sent_entries.items()))}"  # noqa: E501

    @classmethod
    def from_text(cls, text: str) -> Self:
        """Parse a statistic from a message. `is_valid` checks its entries.

        Parameters
        ----------
        text : str
            The result of `to_text`.

        Returns
        -------
        Statistic
            The statistic.

        Raises
        ------
        ValueError
            The text is malformed, or names an unknown kind.
        """
        shape, _, listed = text.rpartition("/")
        match = _SHAPE.fullmatch(shape)
        kind = None if match is None else KINDS.get(match[1])
        if (
            match is None
            or kind is None
            or not min(kind.max_classes, 2) <= int(match[2]) <= kind.max_classes
        ):
            raise ValueError("unknown kind of statistic, or invalid number of classes")
        pairs = (pair.split(":") for pair in listed.split(",") if listed)
        classes, entries = int(match[2]), {int(index): int(value) for index, value in pairs}
        dependent = bool(entries.pop(kind.size(classes), 0))
        return cls(match[1], classes, entries, dependent)


FAILED = Statistic("failed")


def add_statistics(statistics: Iterable[Statistic]) -> Statistic:
    """Return the sum of one or more statistics. Raise `MetricInputError` if their shapes differ."""
    entries: dict[int, int] = {}
    first, dependent = None, False
    terms: list[tuple[SampleTerms, ...]] = []
    for statistic in statistics:
        first = first or statistic
        if statistic.kind == FAILED.kind:
            return FAILED
        if (statistic.kind, statistic.classes) != (first.kind, first.classes):
            raise MetricInputError(
                f"cannot add the statistics {first.shape} and {statistic.shape} (kind/classes)"
            )
        for index, value in statistic.entries.items():
            entries[index] = entries.get(index, 0) + value
        dependent |= statistic.dependent
        terms.append(statistic.terms)
    assert first is not None
    batches = tuple(batch for own in terms for batch in own)
    kept = (
        batches if all(terms) and sum(batch.indexes.size for batch in batches) <= MAX_TERMS else ()
    )
    return Statistic(
        first.kind,
        first.classes,
        {index: value for index, value in entries.items() if value},
        dependent,
        kept,
    )


def reveals_scores(text: str) -> bool:
    """Return whether a statistic, or its shape, given as text, is a histogram from which single
    records could be read.
    """
    kind = KINDS.get(text.partition("/")[0])
    return kind is not None and kind.reveals_scores
