"""Predictions and metrics from *margins*: a model's outputs before the sigmoid or softmax."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore import metrics
from fedcore.tasks.task import Evaluated

if TYPE_CHECKING:
    from numpy.typing import NDArray

_MAX_AUC_CLASSES = 64


def log_probabilities(margins: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return float64 of shape (rows, classes), given margins of shape (rows, outputs).

    A single margin is that of the second class.
    """
    logits = np.hstack([np.zeros_like(margins), margins]) if margins.shape[1] == 1 else margins
    return np.asarray(logits - np.logaddexp.reduce(logits, axis=1, keepdims=True))


def to_predictions(objective: str, margins: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return values or probabilities. They and the margins are float64 of shape (rows, outputs)."""
    if objective == "regression":
        return margins
    if margins.shape[1] > 1:
        return np.exp(log_probabilities(margins))
    # logaddexp(0, margins), which is much slower
    softplus = np.maximum(margins, 0) + np.log1p(np.exp(-np.abs(margins)))
    return np.asarray(np.exp(margins - softplus))


def evaluate_margins(
    objective: str, target: NDArray[Any], margins: NDArray[np.float64]
) -> Evaluated:
    """Return a task's evaluation, with the metrics of `score_margins`."""
    if not len(target):
        return Evaluated(0)
    return Evaluated(len(target), score_margins(objective, target, margins))


def score_margins(
    objective: str, target: NDArray[Any], margins: NDArray[np.float64]
) -> dict[str, metrics.Statistic]:
    """Return the metrics of float64 margins of shape (rows, outputs).

    ``target`` has values or positions of classes, of shape (rows,).
    """
    if objective == "regression":
        loss = metrics.mean((margins[:, 0] - target) ** 2)
        return {
            "loss": loss,
            "rmse": metrics.rmse(target, margins),
            "r2": metrics.r2(target, margins),
        }
    labels = target.astype(np.int64)
    logits = log_probabilities(margins)
    scores = {
        "loss": metrics.mean(-logits[np.arange(len(labels)), labels]),
        "accuracy": metrics.accuracy(labels, logits),
    }
    if logits.shape[1] <= _MAX_AUC_CLASSES:
        scores["roc_auc"] = metrics.roc_auc(labels, logits, from_logits=True)
    if objective == "binary":
        for metric in (
            metrics.brier_score,
            metrics.calibration,
            metrics.calibration_slope,
            metrics.calibration_intercept,
        ):
            scores[metric.__name__] = metric(labels, margins[:, 0], from_logits=True)
    return scores
