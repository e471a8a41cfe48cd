"""Tell a statistic which rows belong to the same patient.

Rows of one patient are alike, so an interval that takes them as independent is too narrow. The IDs
stay in the worker's memory. Only sums over all patients are sent.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.inputs import IGNORED_LABEL, to_array
from fedcore.metrics.registry import add_up
from fedcore.metrics.statistic import (
    FAILED,
    PatientSums,
    add_patient_sums,
    entries_of_patient,
)

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

    from numpy.typing import ArrayLike

    from fedcore.metrics.statistic import Statistic

_NEGATIVE_ROW = PatientSums(negatives=1, others=0, entries={})
_OTHER_ROW = PatientSums(negatives=0, others=1, entries={})


def with_patients(
    statistic: Statistic, patients: Iterable[Hashable] | None, rows: ArrayLike
) -> Statistic:
    """Return the statistic, told the patient of each of these rows."""
    if patients is None:
        return statistic
    row_count = len(np.atleast_1d(to_array(rows)))
    return add_rows(statistic, patients, [_OTHER_ROW] * row_count)


def with_labeled_patients(
    statistic: Statistic, patients: Iterable[Hashable] | None, y_true: ArrayLike
) -> Statistic:
    """Do the same for a metric that counts labels. ``y_true`` has integers of shape (n, ...)."""
    if patients is None:
        return statistic
    rows = []
    for labels in np.atleast_1d(to_array(y_true)):
        if np.all(labels == IGNORED_LABEL):
            rows.append(PatientSums(negatives=0, others=0, entries={}))
        else:
            rows.append(_OTHER_ROW if np.any(labels > 0) else _NEGATIVE_ROW)
    return add_rows(statistic, patients, rows)


def add_rows(
    statistic: Statistic, patients: Iterable[Hashable], rows: Sequence[PatientSums]
) -> Statistic:
    """Return the statistic with what these rows add, given the patient of each."""
    rows_by_patient = defaultdict(list)
    for patient, row in zip(_read_ids(patients, len(rows)), rows, strict=True):
        rows_by_patient[patient].append(row)
    if statistic.kind == FAILED.kind:
        return statistic
    sums = {patient: add_patient_sums(own) for patient, own in rows_by_patient.items()}
    added = [entries_of_patient(statistic, own) for own in sums.values()]
    total = statistic.with_sent_entries(add_up([statistic.sent_entries, *added]))
    return replace(total, terms=statistic.terms, patients=sums)


def _read_ids(patients: Iterable[Any], rows: int) -> list[Hashable]:
    """Return an ID for each row, as a plain number or string."""
    if isinstance(patients, str):
        raise MetricInputError("patients must be a list with an ID for each row, not one string")
    # Two tensors of equal value would be two keys of a dict.
    ids = [patient.item() if hasattr(patient, "item") else patient for patient in patients]
    if len(ids) != rows:
        raise MetricInputError(f"patients has {len(ids)} IDs, but there are {rows} rows")
    for patient in ids:
        is_missing = patient is None or (isinstance(patient, float) and math.isnan(patient))
        if is_missing:
            raise MetricInputError("patients must have an ID for each row, but one is missing")
    return ids
