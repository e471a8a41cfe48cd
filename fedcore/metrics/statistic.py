"""An additive statistic, and its form in messages."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.interval_formulas import MIN_PER_CLASS
from fedcore.metrics.registry import FIXED_POINT_ONE, FRACTION_BITS, KINDS, StatisticKind
from fedcore.protocol.interval_types import NoInterval

if TYPE_CHECKING:
    from collections.abc import Iterable

    from numpy.typing import NDArray

    from fedcore.metrics.registry import Entries, SampleTerms
    from fedcore.protocol.interval_types import Uncertainty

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
_SHAPE = re.compile(r"(?P<kind>[a-z_0-9]{1,32})/(?P<classes>[0-9]{1,4})")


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
        if not isinstance(other, Statistic):
            return NotImplemented
        return add_statistics((self, other))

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
        if kind.value is None:
            return None
        if min_support and self._has_less_support(min_support):
            return None
        try:
            value = kind.value(self.entries, self.classes)
        except (ArithmeticError, ValueError):
            return None
        return value if math.isfinite(value) else None

    def interval(self) -> Uncertainty:
        """Compute the 95% confidence interval of the metric.

        docs/reference/evaluation.md lists the methods.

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
        if self._has_less_support(MIN_PER_CLASS):
            return NoInterval.TOO_FEW
        try:
            return kind.interval(self.entries, self.classes)
        except (ArithmeticError, ValueError):
            return NoInterval.TOO_FEW

    def _has_less_support(self, minimum: int) -> bool:
        """Return whether the value rests on fewer positives or negatives than ``minimum``."""
        support = KINDS[self.kind].support
        return support is not None and support(self.entries, self.classes) < minimum

    def detail(self) -> dict[str, Any] | None:
        """Return the curve or the confusion matrix, as in the ``evaluated`` event, or None."""
        detail = KINDS[self.kind].detail
        if detail is None:
            return None
        try:
            return detail(self.entries, self.classes)
        except ArithmeticError:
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

        Dependent observations are marked by one more entry, so that masks hide the mark as well.
        """
        if self.dependent:
            return {**self.entries, self.size: 1}
        return self.entries

    @property
    def is_valid(self) -> bool:
        """Whether it can be sent: it has not failed, and all entries are in range."""
        if self.kind == FAILED.kind:
            return False
        kind = KINDS[self.kind]
        size = self.size
        limit = 2 ** (8 * kind.entry_bytes - _HEADROOM_BITS)
        lower_limit = -limit if kind.is_real else 0
        return all(
            0 <= index < size and lower_limit < value < limit
            for index, value in self.entries.items()
        )

    def to_text(self) -> str:
        """Return the form for messages, such as ``f1/2/3:40,4:2``: the shape and nonzero entries.

        The entries are sorted, because the order in which they were added would reveal the order of
        the records.
        """
        pairs = ",".join(f"{index}:{value}" for index, value in sorted(self.sent_entries.items()))
        return f"{self.shape}/{pairs}"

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
        shape, _, pairs = text.rpartition("/")
        kind, classes = _parse_shape(shape)
        entries = {}
        if pairs:
            for pair in pairs.split(","):
                index, value = pair.split(":")
                entries[int(index)] = int(value)
        # See `sent_entries` for the mark after the last entry.
        dependence_mark = entries.pop(KINDS[kind].size(classes), 0)
        return cls(kind, classes, entries, dependent=bool(dependence_mark))


FAILED = Statistic("failed")
"""Stands for predictions that are not numbers. Any sum that includes it has failed too."""
KINDS[FAILED.kind] = StatisticKind(size=lambda _: 0, value=None)


def _parse_shape(shape: str) -> tuple[str, int]:
    """Return the kind and the number of classes in a text such as ``f1/2``."""
    match = _SHAPE.fullmatch(shape)
    if match is not None:
        kind = match["kind"]
        classes = int(match["classes"])
        if kind in KINDS and KINDS[kind].supports(classes):
            return kind, classes
    raise ValueError("unknown kind of statistic, or invalid number of classes")


def from_numbers(kind: str, *numbers: float | Fraction) -> Statistic:
    """Return a statistic whose entries are these real numbers; `FAILED` if any is not finite."""
    try:
        entries = [_to_fixed_point(number) for number in numbers]
    except (OverflowError, ValueError):  # infinity or NaN
        return FAILED
    return Statistic(kind, 0, {index: entry for index, entry in enumerate(entries) if entry})


def _to_fixed_point(number: float | Fraction) -> int:
    if isinstance(number, Fraction):
        return round(number * FIXED_POINT_ONE)
    return round(math.ldexp(number, FRACTION_BITS))


def from_occurrences(kind: str, classes: int, indexes: NDArray[np.int64]) -> Statistic:
    """Return a statistic that counts how often each index occurs in an int64 array of any shape."""
    if not KINDS[kind].supports(classes):
        raise MetricInputError(
            f"{kind} supports 2 to {KINDS[kind].max_classes} classes, not {classes}"
        )
    distinct, counts = np.unique(indexes, return_counts=True)
    return Statistic(kind, classes, dict(zip(distinct.tolist(), counts.tolist(), strict=True)))


def add_statistics(statistics: Iterable[Statistic]) -> Statistic:
    """Return the sum of one or more statistics. Raise `MetricInputError` if their shapes differ."""
    first = None
    sums: dict[int, int] = {}
    dependent = False
    terms: list[SampleTerms] = []
    all_have_terms = True
    for statistic in statistics:
        if statistic.kind == FAILED.kind:
            return FAILED
        if first is None:
            first = statistic
        if statistic.shape != first.shape:
            raise MetricInputError(
                f"cannot add the statistics {first.shape} and {statistic.shape} (kind/classes)"
            )
        for index, value in statistic.entries.items():
            sums[index] = sums.get(index, 0) + value
        dependent |= statistic.dependent
        all_have_terms &= bool(statistic.terms)
        terms += statistic.terms
    assert first is not None

    # A bootstrap needs the terms of all samples, so keep all or none.
    if not all_have_terms or sum(batch.indexes.size for batch in terms) > MAX_TERMS:
        terms = []
    entries = {index: value for index, value in sums.items() if value}
    return Statistic(first.kind, first.classes, entries, dependent, tuple(terms))


def reveals_scores(text: str) -> bool:
    """Return whether single records could be read from a statistic in a message.

    Only the kind at the start of the text is read, so a shape will do, and nothing is rejected.
    """
    name, _, _ = text.partition("/")
    return name in KINDS and KINDS[name].reveals_scores
