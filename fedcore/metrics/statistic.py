"""An additive statistic, and its form in messages."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np

from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.interval_formulas import MIN_PER_CLASS
from fedcore.metrics.registry import FIXED_POINT_ONE, FRACTION_BITS, KINDS, StatisticKind, add_up
from fedcore.protocol.interval_types import NoInterval
from fedcore.protocol.messages import MAX_SUM_NAME_CHARS

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping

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
_SHAPE = re.compile(r"(?P<kind>[a-z_0-9]{1,32})/(?P<classes>[0-9]{1,4})(?P<names>(;[^;/]+)*)")
_ESCAPES = str.maketrans({";": "%3B", "/": "%2F", "%": "%25"})
"""For the characters of a name that have a meaning in a shape."""
MAX_NAME_CHARS = 64
"""Maximum length of the name of a metric or a class."""


class RowCounts(NamedTuple):
    """How the rows of a statistic are spread over patients. All 0 if it was told no patients.

    *Negatives* are the rows with the label 0, in a metric that counts labels. They are kept apart
    because ill patients often have more rows.
    """

    negatives: int = 0
    others: int = 0
    weighted_negatives: int = 0
    """The same rows, each counted as often as its patient has rows."""
    weighted_others: int = 0

    @property
    def rows(self) -> int:
        """Number of rows whose patient is known."""
        return self.negatives + self.others

    @property
    def design_effect(self) -> Fraction:
        """The factor by which a variance grows if the rows of each patient are all alike.

        See Kish, Survey Sampling, 1965, section 5.4.
        """
        of_negatives = Fraction(self.weighted_negatives, max(self.negatives, 1))
        of_others = Fraction(self.weighted_others, max(self.others, 1))
        return max(of_negatives, of_others, Fraction(1))


class PatientSums(NamedTuple):
    """The sums over the rows of one patient."""

    negatives: int
    others: int
    entries: Entries
    """The argument of `StatisticKind.of_patient`."""


TRAILING_ENTRIES = 1 + len(RowCounts._fields)
"""In a message, the entries are followed by the mark of dependence and by the `RowCounts`."""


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
    names : tuple of str
        The name of each class, if the metric is reported by class.
    row_counts : tuple of int
        How the rows are spread over patients, if the metric was told them.
    patients : dict
        The sums of each patient, by ID, so that a patient's rows may be in several batches. It is
        never sent.
    """

    kind: str
    classes: int = 0
    entries: Entries = field(default_factory=dict, repr=False)
    dependent: bool = field(default=False, repr=False)
    terms: tuple[SampleTerms, ...] = field(default=(), repr=False, compare=False)
    names: tuple[str, ...] = ()
    row_counts: RowCounts = field(default=RowCounts(), repr=False)
    patients: Mapping[Hashable, PatientSums] = field(
        default_factory=dict, repr=False, compare=False
    )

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
        # A kind that keeps sums by patient allows for their rows itself.
        entries = self.entries if kind.of_patient else self._as_independent_rows()
        try:
            return name_assumption(kind.interval(entries, self.classes), self.row_counts)
        except (ArithmeticError, ValueError):
            return NoInterval.TOO_FEW

    def _as_independent_rows(self) -> Entries:
        """Return the entries of as many independent rows as these rows are worth at least."""
        design_effect = self.row_counts.design_effect
        if design_effect == 1:
            return self.entries
        # Counts become fractional, which the formulas of the intervals accept.
        convert: Any = round if KINDS[self.kind].is_real else float
        return {index: convert(entry / design_effect) for index, entry in self.entries.items()}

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
        """Kind, number of classes and their names, such as ``f1/2`` or ``dice/2;liver;tumor``.

        Only statistics of the same shape can be added.
        """
        names = "".join(f";{name.translate(_ESCAPES)}" for name in self.names)
        return f"{self.kind}/{self.classes}{names}"

    @property
    def size(self) -> int:
        """Number of entries, including zeros."""
        return KINDS[self.kind].size(self.classes)

    @property
    def sent_entries(self) -> Entries:
        """The entries in a message.

        What is known about the rows follows in `TRAILING_ENTRIES`, so that masks hide it as well.
        """
        numbers = enumerate((int(self.dependent), *self.row_counts), start=self.size)
        trailing = {index: number for index, number in numbers if number}
        return {**self.entries, **trailing} if trailing else self.entries

    def with_sent_entries(self, sent_entries: Entries) -> Self:
        """Return a statistic of this shape with other entries.

        Parameters
        ----------
        sent_entries : dict of int to int
            The entries by position, as in `sent_entries`.

        Returns
        -------
        Statistic
            The statistic.
        """
        entries = {index: entry for index, entry in sent_entries.items() if entry}
        trailing = range(self.size, self.size + TRAILING_ENTRIES)
        dependence_mark, *row_counts = [entries.pop(index, 0) for index in trailing]
        return type(self)(
            self.kind,
            self.classes,
            entries,
            dependent=bool(dependence_mark),
            names=self.names,
            row_counts=RowCounts(*row_counts),
        )

    @property
    def is_valid(self) -> bool:
        """Whether it can be sent: it has not failed, and all entries are in range."""
        if self.kind == FAILED.kind:
            return False
        kind = KINDS[self.kind]
        size = self.size
        limit = 2 ** (8 * kind.entry_bytes - _HEADROOM_BITS)
        lower_limit = -limit if kind.is_real else 0
        if not all(0 <= count < limit for count in self.row_counts):
            return False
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
        kind, classes, names = _parse_shape(shape)
        if pairs.count(",") >= KINDS[kind].size(classes) + TRAILING_ENTRIES:
            raise ValueError("more entries than its shape has")
        entries = {}
        if pairs:
            for pair in pairs.split(","):
                index, value = pair.split(":")
                entries[int(index)] = int(value)
        return cls(kind, classes, names=names).with_sent_entries(entries)


FAILED = Statistic("failed")
"""Stands for predictions that are not numbers. Any sum that includes it has failed too."""
KINDS[FAILED.kind] = StatisticKind(size=lambda _: 0, value=None)


def is_name(name: object) -> bool:
    """Return whether this can be the name of a metric or a class."""
    return isinstance(name, str) and 0 < len(name) <= MAX_NAME_CHARS and name.isprintable()


def _unescape(name: str) -> str:
    return name.replace("%3B", ";").replace("%2F", "/").replace("%25", "%")


def read_size(text: str) -> tuple[str, int]:
    """Return the kind of a statistic in a message, and its size, without parsing its entries.

    Raise ValueError if its shape is malformed.
    """
    kind, classes, _ = _parse_shape(text[: max(text.rfind("/"), 0)])
    return kind, KINDS[kind].size(classes)


def _parse_shape(shape: str) -> tuple[str, int, tuple[str, ...]]:
    """Return the kind, the number of classes and their names in a text such as ``f1/2``."""
    # Under masks, the shape is a part of a name.
    match = _SHAPE.fullmatch(shape) if len(shape) <= MAX_SUM_NAME_CHARS else None
    if match is None or match["kind"] not in KINDS:
        raise ValueError("unknown kind of statistic")
    kind = KINDS[match["kind"]]
    classes = int(match["classes"])
    if not kind.supports(classes):
        raise ValueError("invalid number of classes")
    names = tuple(_unescape(name) for name in match["names"].split(";")[1:])
    expected_names = 0 if kind.layout is None else classes
    if len(names) != expected_names or not all(map(is_name, names)):
        raise ValueError("invalid names of classes")
    return match["kind"], classes, names


def from_numbers(kind: str, *numbers: float | Fraction) -> Statistic:
    """Return a statistic whose entries are these real numbers; `FAILED` if any is not finite."""
    try:
        entries = [to_fixed_point(number) for number in numbers]
    except (OverflowError, ValueError):  # infinity or NaN
        return FAILED
    return Statistic(kind, 0, {index: entry for index, entry in enumerate(entries) if entry})


def to_fixed_point(number: float | Fraction) -> int:
    """Return the entry that stands for a finite number."""
    if isinstance(number, Fraction):
        return round(number * FIXED_POINT_ONE)
    return round(math.ldexp(number, FRACTION_BITS))


def from_occurrences(kind: str, classes: int, indexes: NDArray[np.int64]) -> Statistic:
    """Return a statistic that counts how often each index occurs in an int64 array."""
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
    patients: dict[Hashable, PatientSums] = {}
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
        corrections = _merge_patients(patients, statistic)
        for entries in (statistic.sent_entries, *corrections):
            for index, value in entries.items():
                sums[index] = sums.get(index, 0) + value
        all_have_terms &= bool(statistic.terms)
        terms += statistic.terms
    assert first is not None

    # A bootstrap needs the terms of all samples, so keep all or none.
    if not all_have_terms or sum(batch.indexes.size for batch in terms) > MAX_TERMS:
        terms = []
    return replace(first.with_sent_entries(sums), terms=tuple(terms), patients=patients)


def _merge_patients(patients: dict[Hashable, PatientSums], statistic: Statistic) -> list[Entries]:
    """Add a statistic's patients to ``patients``.

    Return what to add to the sent entries, so that a patient who is in both counts once.
    """
    returning = patients.keys() & statistic.patients.keys()
    earlier_parts = {patient: patients[patient] for patient in returning}
    patients.update(statistic.patients)
    corrections: list[Entries] = []
    for patient, earlier in earlier_parts.items():
        later = statistic.patients[patient]
        patients[patient] = add_patient_sums([earlier, later])
        # Take back what the two parts have added, and add the whole patient instead.
        added = add_up(entries_of_patient(statistic, part) for part in (earlier, later))
        corrections.append({index: -value for index, value in added.items()})
        corrections.append(entries_of_patient(statistic, patients[patient]))
    return corrections


def add_patient_sums(parts: list[PatientSums]) -> PatientSums:
    """Return the sums over all parts of one patient."""
    return PatientSums(
        negatives=sum(part.negatives for part in parts),
        others=sum(part.others for part in parts),
        entries=add_up(part.entries for part in parts),
    )


def entries_of_patient(statistic: Statistic, sums: PatientSums) -> Entries:
    """Return what one patient adds to the sent entries of a statistic of this shape."""
    of_patient = KINDS[statistic.kind].of_patient
    entries = {} if of_patient is None else of_patient(sums.entries)
    rows = sums.negatives + sums.others
    row_counts = RowCounts(sums.negatives, sums.others, rows * sums.negatives, rows * sums.others)
    return replace(statistic, entries=entries, dependent=False, row_counts=row_counts).sent_entries


def has_named_classes(text: str) -> bool:
    """Return whether a statistic in a message is reported by class. Only its kind is read."""
    kind = _kind_in(text)
    return kind is not None and kind.layout is not None


def reveals_scores(text: str) -> bool:
    """Return whether single records could be read from a statistic in a message.

    Only the kind at the start of the text is read, so a shape will do, and nothing is rejected.
    """
    kind = _kind_in(text)
    return kind is not None and kind.reveals_scores


def _kind_in(text: str) -> StatisticKind | None:
    name, _, _ = text.partition("/")
    return KINDS.get(name)


def name_assumption(interval: Uncertainty, row_counts: RowCounts) -> Uncertainty:
    """Return an interval whose method is "by patient" exactly if the rows' patients are known."""
    if isinstance(interval, NoInterval):
        return interval
    if row_counts.rows:
        return interval.model_copy(update={"method": "by patient"})
    if interval.assumes_independent_rows:
        return interval
    # The formula has taken each row for a patient.
    return interval.model_copy(update={"method": "Student's t"})
