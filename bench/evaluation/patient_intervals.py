"""Measure how often intervals cover the truth if patients have several rows.

Run it with ``python -m bench patient-intervals``. Each study draws patients with 1 to 20 rows, and
splits them over three unequal sites. A patient's rows are alike, and the model misses the lesion of
one patient in twenty. The truth is the value of a study with 200,000 patients.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from scipy.special import expit
from sklearn.metrics import average_precision_score, roc_auc_score

from fedcore import metrics
from fedcore.metrics.statistic import Statistic, add_statistics
from fedcore.protocol.interval_types import ConfidenceInterval

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

_MISSED = 0.05
_ILL = 0.3


class _Rows(NamedTuple):
    """The rows of a study, as arrays of shape (rows,)."""

    patient: NDArray[Any]
    dice: NDArray[Any]
    hd95: NDArray[Any]
    label: NDArray[Any]
    logit: NDArray[Any]


def _draw(generator: np.random.Generator, patients: int) -> _Rows:
    patient = np.repeat(np.arange(patients), generator.integers(1, 21, patients))

    def alike_within_patients() -> NDArray[Any]:
        shared = generator.normal(size=patients)[patient]
        return 0.8 * shared + 0.6 * generator.normal(size=len(patient))

    is_missed = (generator.random(patients) < _MISSED)[patient]
    label = (generator.random(patients) < _ILL)[patient]
    return _Rows(
        patient=patient,
        dice=np.where(is_missed, 0, expit(1.8 + 0.5 * alike_within_patients())),
        hd95=np.where(is_missed, np.inf, np.exp(1.5 + 0.8 * alike_within_patients())),
        label=label,
        logit=1.8 * label - 0.9 + alike_within_patients(),
    )


def _truth() -> dict[str, float]:
    rows = _draw(np.random.default_rng(0), 200_000)
    area = roc_auc_score(rows.label, rows.logit)
    return {
        "dice": rows.dice.mean(),
        "hd95": rows.hd95[np.isfinite(rows.hd95)].mean(),
        "accuracy": np.mean((rows.logit > 0) == rows.label),
        "average_precision": average_precision_score(rows.label, rows.logit),
        "roc_auc": area,
        "roc_auc_without_patients": area,
    }


def _evaluate(rows: _Rows) -> dict[str, Statistic]:
    scores = rows.label, rows.logit
    return {
        "dice": metrics.by_class(rows.dice[:, None], ["lesion"], patients=rows.patient),
        "hd95": metrics.by_class(rows.hd95[:, None], ["lesion"], patients=rows.patient),
        "accuracy": metrics.accuracy(*scores, from_logits=True, patients=rows.patient),
        "average_precision": metrics.average_precision(
            *scores, from_logits=True, patients=rows.patient
        ),
        "roc_auc": metrics.roc_auc(*scores, from_logits=True, patients=rows.patient),
        "roc_auc_without_patients": metrics.roc_auc(*scores, from_logits=True),
    }


def _pool(rows: _Rows, patients: int) -> dict[str, Statistic]:
    """Return the sum of the sites' statistics, as they arrive in messages."""
    site_of_row = np.searchsorted([patients // 10, patients // 4], rows.patient, side="right")
    sites = [
        _evaluate(_Rows(*(column[site_of_row == site] for column in rows))) for site in range(3)
    ]
    return {
        name: add_statistics(Statistic.from_text(site[name].to_text()) for site in sites)
        for name in sites[0]
    }


def measure_patient_intervals(sizes: Sequence[int], studies: int) -> dict[str, Any]:
    """Return how many intervals are shown, and how many of these cover the truth, in percent."""
    truth = _truth()
    results: dict[str, Any] = {"studies": studies}
    for patients in sizes:
        generator = np.random.default_rng(patients)
        shown = Counter[str]()
        covered = Counter[str]()
        for _ in range(studies):
            for name, statistic in _pool(_draw(generator, patients), patients).items():
                interval = statistic.interval()
                if isinstance(interval, ConfidenceInterval):
                    shown[name] += 1
                    covered[name] += bool(interval.low <= truth[name] <= interval.high)
        results[f"shown_{patients}"] = {
            name: round(100 * shown[name] / studies, 1) for name in truth
        }
        results[f"coverage_{patients}"] = {
            name: round(100 * covered[name] / count, 1) for name, count in shown.items()
        }
    return results
