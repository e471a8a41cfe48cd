"""What the metrics with named classes share: their entries, and the thresholds for rare classes.

Each class has a block of `ClassLayout.size` entries, in three parts:

1. The common entries, which the constants below list.
2. Entries that depend on the predictions, but not on the true labels.
3. From `ClassLayout.first_label_entry` on, entries that are 0 unless a case has the class.

A class can describe a single patient. So a site withholds a rare class by setting `PEOPLE` and the
third part to 0, after which the block is what it would be if nobody had the class.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from numbers import Integral
from typing import TYPE_CHECKING

from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.patients import add_rows
from fedcore.metrics.registry import KINDS, add_up
from fedcore.metrics.statistic import (
    MAX_NAME_CHARS,
    PatientSums,
    Statistic,
    is_name,
    name_assumption,
)
from fedcore.protocol.interval_types import NoInterval
from fedcore.protocol.messages import MAX_SUM_NAME_CHARS

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

    from fedcore.metrics.registry import ClassLayout, Entries, StatisticKind
    from fedcore.protocol.interval_types import ClassResult

CASES = 0
"""All cases, with or without the class."""
PEOPLE = 1
"""The people who have the class."""
PREDICTED_PEOPLE = 2
"""The people in whom the model has found it."""
WITHHELD = 3
"""The sites that have too few people with the class, or none, and have sent it as absent."""
THRESHOLD_SITES = 4
"""The sites that have sent all classes under masks, and leave their threshold to the sum."""
THRESHOLD_SUM = 5
"""The sum of their thresholds."""
COMMON_ENTRIES = 6

MAX_CLASSES = 256
_MAX_SHAPE_CHARS = MAX_SUM_NAME_CHARS - 2 * MAX_NAME_CHARS
"""The name of a masked sum has a prefix, the shape, and the name of the metric."""


# Building a statistic


def empty_statistic(kind: str, names: Iterable[str]) -> Statistic:
    """Return a statistic without cases. Raise `MetricInputError` if the names are not valid."""
    if isinstance(names, str):
        raise MetricInputError("pass a list with the name of each class, not one string")
    names = tuple(names)
    if not KINDS[kind].supports(len(names)):
        raise MetricInputError(f"name 1 to {KINDS[kind].max_classes} classes, not {len(names)}")
    if not all(map(is_name, names)):
        raise MetricInputError(
            f"the name of a class must be a string of 1 to {MAX_NAME_CHARS} printable characters"
        )
    if len(set(names)) < len(names):
        raise MetricInputError("two classes have the same name")
    statistic = Statistic(kind, len(names), names=names)
    if len(statistic.shape) > _MAX_SHAPE_CHARS:
        raise MetricInputError("the names of the classes are too long; abbreviate them")
    return statistic


def is_map_of_labels(labels: object) -> bool:
    """Return whether an argument maps whole numbers to something."""
    return isinstance(labels, Mapping) and all(isinstance(label, Integral) for label in labels)


def named_labels(labels: Mapping[int, str | None]) -> dict[int, str]:
    """Return the labels that have a name, in rising order, which is that of their blocks.

    So the statistics of two sites can be added only if they order their classes alike.
    """
    return {label: name for label, name in sorted(labels.items()) if name is not None}


def add_cases(
    statistic: Statistic, cases: Sequence[Entries], patients: Iterable[Hashable] | None
) -> Statistic:
    """Return the statistic with these cases added.

    Each case is given by its entries, in which `PEOPLE` and `PREDICTED_PEOPLE` are one unit if it
    has the class, or a prediction of it. The kind's ``of_patient`` gets their sum for each patient.
    Without ``patients``, each case is a patient.
    """
    if patients is not None:
        rows = [PatientSums(negatives=0, others=1, entries=case) for case in cases]
        return add_rows(statistic, patients, rows)
    of_patient = KINDS[statistic.kind].of_patient
    assert of_patient is not None
    total = add_up([statistic.sent_entries, *map(of_patient, cases)])
    return replace(statistic.with_sent_entries(total), terms=statistic.terms)


def count_people_once(sums: Entries, layout: ClassLayout, unit: int) -> dict[int, int]:
    """Return the sums over one patient's cases, with at most one person in each class."""
    entries = dict(sums)
    for index, value in sums.items():
        if index % layout.size in {PEOPLE, PREDICTED_PEOPLE}:
            entries[index] = min(value, unit)
    return entries


# Reading it


def read_blocks(entries: Entries, classes: int, kind: StatisticKind) -> list[Entries]:
    """Return the block of each class, with indexes from 0.

    In a sum under masks, a class with fewer people than the sites' mean threshold looks absent.
    """
    blocks: list[Entries] = []
    for block in _split(entries, classes, _layout(kind)):
        sites = block.get(THRESHOLD_SITES, 0)
        min_people = math.ceil(block.get(THRESHOLD_SUM, 0) / sites) if sites else 0
        blocks.append(_withhold(block, min_people, kind))
    return blocks


def class_results(statistic: Statistic) -> list[ClassResult]:
    """Return the result of each class; none if the classes have no names, or entries are absurd."""
    kind = KINDS[statistic.kind]
    if kind.layout is None:
        return []
    results = []
    try:
        blocks = read_blocks(statistic.entries, statistic.classes, kind)
        for name, block in zip(statistic.names, blocks, strict=True):
            result = kind.layout.result(name, block)
            changes: dict[str, object] = {
                "partial": WITHHELD in block,
                "interval": name_assumption(result.interval, statistic.row_counts),
            }
            if statistic.dependent:
                changes["interval"] = NoInterval.DEPENDENT
            results.append(result.model_copy(update=changes))
    except (ArithmeticError, ValueError):
        return []
    return results


def count_cases(entries: Entries, unit: int) -> float:
    """Return the number of cases, which each block has."""
    return entries.get(CASES, 0) / unit


# A site's threshold


def withhold_rare_classes(statistic: Statistic, min_people: int) -> Statistic:
    """Return a statistic in which each class of fewer people looks like an absent one."""
    kind = KINDS[statistic.kind]
    if kind.layout is None or min_people <= 1:
        return statistic
    # If it is unknown whose rows they are, any number of them may be one person's.
    needed = math.inf if statistic.dependent else min_people
    blocks = _split(statistic.entries, statistic.classes, kind.layout)
    released = [_withhold(block, needed, kind) for block in blocks]
    if not any(WITHHELD in block for block in released):
        return statistic
    # The samples' terms and the patients' sums still have all classes.
    return replace(statistic, entries=_join(released, kind.layout), terms=(), patients={})


def leave_threshold_to_sum(statistic: Statistic, min_people: int) -> Statistic:
    """Return a statistic with all classes, whose sum hides those of too few people in all."""
    kind = KINDS[statistic.kind]
    if kind.layout is None:
        return statistic
    threshold = {THRESHOLD_SITES: kind.unit, THRESHOLD_SUM: min_people * kind.unit}
    thresholds = _join([threshold] * statistic.classes, kind.layout)
    return replace(statistic, entries={**statistic.entries, **thresholds})


def _withhold(block: Entries, min_people: float, kind: StatisticKind) -> Entries:
    """Return the block as if nobody had the class, unless enough people have it."""
    if min_people <= 1 or block.get(PEOPLE, 0) / kind.unit >= min_people:
        return block
    released = {WITHHELD: kind.unit, CASES: block.get(CASES, 0)}
    # A good model's predictions show the class too, so they need as many people.
    if block.get(PREDICTED_PEOPLE, 0) / kind.unit >= min_people:
        of_predictions = range(COMMON_ENTRIES, _layout(kind).first_label_entry)
        released[PREDICTED_PEOPLE] = block[PREDICTED_PEOPLE]
        released |= {index: block[index] for index in block if index in of_predictions}
    return released


def _layout(kind: StatisticKind) -> ClassLayout:
    assert kind.layout is not None
    return kind.layout


def _split(entries: Entries, classes: int, layout: ClassLayout) -> list[dict[int, int]]:
    blocks: list[dict[int, int]] = [{} for _ in range(classes)]
    for index, value in entries.items():
        number, position = divmod(index, layout.size)
        blocks[number][position] = value
    return blocks


def _join(blocks: Iterable[Entries], layout: ClassLayout) -> dict[int, int]:
    entries = {}
    for number, block in enumerate(blocks):
        for position, value in block.items():
            if value:
                entries[number * layout.size + position] = value
    return entries
