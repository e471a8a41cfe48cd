"""Measure how often 95% confidence intervals cover the truth: ``python -m bench intervals``.

Each study draws new patients, about 30% of whom are ill, and splits them over three unequal sites.
The truth is scikit-learn's value, or that of statsmodels, on two million patients. A missing
interval counts as a miss.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import numpy as np
from scipy.special import expit
from sklearn import metrics as reference
from statsmodels.discrete.discrete_model import Logit

from fedcore import metrics
from fedcore.metrics.coarse import choose_bins, coarsen
from fedcore.metrics.gain_interval import keeping_samples, paired_difference
from fedcore.metrics.statistic import add_statistics
from fedcore.protocol.interval_types import ConfidenceInterval

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.protocol.interval_types import Uncertainty

_BINNED = ("roc_auc", "calibration_slope", "calibration_intercept")
_OF_SCORES = (*_BINNED, "accuracy", "precision", "recall", "f1", "average_precision", "brier_score")


def _draw(generator: np.random.Generator, patients: int) -> tuple[NDArray[Any], ...]:
    """Return labels, the logits of a federated and of a weaker model, and the true logits, which
    also serve as a regression's targets.
    """
    signal, noise, more_noise = generator.normal(size=(3, patients))
    true = 1.8 * signal - 1.3
    return (
        generator.binomial(1, expit(true)),
        true + 0.2 + 0.6 * noise,
        true + 0.5 * noise + more_noise,
        true,
    )


def _truth() -> dict[str, float]:
    y, logits, alone, targets = _draw(np.random.default_rng(0), 2_000_000)
    found = {
        name: getattr(reference, f"{name}_score")(y, logits > 0)
        for name in ("accuracy", "precision", "recall", "f1")
    }
    found |= {
        name: getattr(reference, f"{name}_score")(y, logits)
        for name in ("roc_auc", "average_precision")
    }
    return found | {
        "brier_score": reference.brier_score_loss(y, expit(logits)),
        "loss": reference.log_loss(y, expit(logits)),
        "calibration_slope": Logit(y, np.vander(logits, 2)).fit(disp=False).params[0],
        "calibration_intercept": Logit(y, np.ones(len(y)), offset=logits).fit(disp=False).params[0],
        "rmse": reference.root_mean_squared_error(targets, logits),
        "r2": reference.r2_score(targets, logits),
        "gain_roc_auc": found["roc_auc"] - reference.roc_auc_score(y, alone),
        "gain_accuracy": found["accuracy"] - reference.accuracy_score(y, alone > 0),
    }


def _study(generator: np.random.Generator, patients: int) -> Iterator[tuple[str, Uncertainty]]:
    y, logits, alone, targets = _draw(generator, patients)
    sites = np.split(np.arange(patients), [patients // 5, patients // 2])
    bins = choose_bins((str(index), len(rows)) for index, rows in enumerate(sites))
    for name in _OF_SCORES:
        pooled = add_statistics(
            getattr(metrics, name)(y[rows], logits[rows], from_logits=True) for rows in sites
        )
        yield name, pooled.interval()
        if name in _BINNED:
            yield f"{name}_coarse", coarsen(pooled, bins).interval()
    yield "loss", metrics.mean(np.logaddexp(0, logits) - y * logits).interval()
    yield "rmse", metrics.rmse(targets, logits).interval()
    yield "r2", metrics.r2(targets, logits).interval()
    for metric in (metrics.roc_auc, metrics.accuracy):
        with keeping_samples():
            pair = metric(y, logits, from_logits=True), metric(y, alone, from_logits=True)
        yield f"gain_{metric.__name__}", paired_difference(*pair)


def measure_intervals(sizes: Sequence[int], studies: int) -> dict[str, Any]:
    """Return the coverage of each interval in percent, for each number of patients."""
    truth = _truth()
    results: dict[str, Any] = {"studies": studies}
    for patients in sizes:
        generator = np.random.default_rng(patients)
        covered = Counter[str]()
        missing = Counter[str]()
        for _ in range(studies):
            for name, interval in _study(generator, patients):
                if isinstance(interval, ConfidenceInterval):
                    covered[name] += bool(
                        interval.low <= truth[name.removesuffix("_coarse")] <= interval.high
                    )
                else:
                    missing[name] += 1
        results[f"coverage_{patients}"] = {
            name: round(100 * count / studies, 1) for name, count in covered.items()
        }
        results[f"missing_{patients}"] = dict(missing)
    return results
