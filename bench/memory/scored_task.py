"""A task without training that reports the metrics of a classifier, with intervals and curves."""

from __future__ import annotations

import numpy as np

from bench.harness.echo import EchoTask
from fedcore import metrics
from fedcore.tasks import Context, Evaluated, Weights

_SAMPLES = 200


class ScoredTask(EchoTask):
    """An `EchoTask` whose evaluations have other random scores each time."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._random = np.random.default_rng(context.index)

    def evaluate(self, weights: Weights) -> Evaluated:
        del weights
        scores = self._random.random(_SAMPLES)
        labels = (self._random.random(_SAMPLES) < scores).astype(int)
        predictions = (scores > 0.5).astype(int)
        values = {
            "loss": float(np.abs(labels - scores).mean()),
            "accuracy": metrics.accuracy(labels, predictions),
            "roc_auc": metrics.roc_auc(labels, scores),
        }
        return Evaluated(_SAMPLES, values)
