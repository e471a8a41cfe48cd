"""Metrics that equal those of the pooled data.

Each function returns a `Statistic`, which is added over batches and sites and turned into a value
once.

The result equals the metric of all sites' predictions taken together. A mean of the sites' values
does not, for AUC, F1, RMSE or R².

>>> from fedcore import metrics
>>> first, second = metrics.rmse([1.0], [4.0]), metrics.rmse([2.0, 2.0, 2.0], [2.0, 2.0, 2.0])
>>> (first + second).value()
1.5

Arguments are in scikit-learn's order, and may be arrays, lists or PyTorch tensors. A statistic
*fails* if the predictions are not numbers. The job then has no value of that metric for this model,
whatever other sites find.

Return statistics from a task's ``evaluate``, or pass their names to `fedcore.tasks.TorchTask`. See
docs/guides/evaluation.md.
"""

# Importing a family also registers its kinds of statistic, so none of these may become lazy.
from fedcore.metrics.calibration_metrics import (
    brier_score,
    calibration,
    calibration_intercept,
    calibration_slope,
)
from fedcore.metrics.class_means import by_class
from fedcore.metrics.classification import accuracy, confusion_matrix, f1, precision, recall
from fedcore.metrics.detection import mean_average_precision
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.language_models import perplexity
from fedcore.metrics.means import mean, ratio, total
from fedcore.metrics.ranking import average_precision, roc_auc
from fedcore.metrics.regression import r2, rmse
from fedcore.metrics.segmentation import dice
from fedcore.metrics.statistic import Statistic

__all__ = [
    "MetricInputError",
    "Statistic",
    "accuracy",
    "average_precision",
    "brier_score",
    "by_class",
    "calibration",
    "calibration_intercept",
    "calibration_slope",
    "confusion_matrix",
    "dice",
    "f1",
    "mean",
    "mean_average_precision",
    "perplexity",
    "precision",
    "r2",
    "ratio",
    "recall",
    "rmse",
    "roc_auc",
    "total",
]
