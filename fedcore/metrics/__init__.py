"""Pooled metrics: each function returns a `Statistic`, which is added over batches and sites and
turned into a value once.

The result equals the metric of all sites' predictions taken together. A mean of the sites' values
does not, for AUC, F1, RMSE or R².

>>> from fedcore import metrics
>>> first, second = metrics.rmse([1.0], [4.0]), metrics.rmse([2.0, 2.0, 2.0], [2.0, 2.0, 2.0])
>>> (first + second).value()
1.5

Return statistics from a task's ``evaluate``, or pass their names to `fedcore.tasks.TorchTask`. See
docs/guides/evaluation.md.
"""

from fedcore.metrics.builtin import (
    accuracy,
    average_precision,
    brier_score,
    calibration,
    calibration_intercept,
    calibration_slope,
    confusion_matrix,
    dice,
    f1,
    mean,
    perplexity,
    precision,
    r2,
    ratio,
    recall,
    rmse,
    roc_auc,
    total,
)
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.statistic import Statistic

__all__ = [
    "MetricInputError",
    "Statistic",
    "accuracy",
    "average_precision",
    "brier_score",
    "calibration",
    "calibration_intercept",
    "calibration_slope",
    "confusion_matrix",
    "dice",
    "f1",
    "mean",
    "perplexity",
    "precision",
    "r2",
    "ratio",
    "recall",
    "rmse",
    "roc_auc",
    "total",
]
