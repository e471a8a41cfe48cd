"""Tasks with fixed predictions, for comparing pooled metrics with scikit-learn."""

import numpy as np

from fedcore import metrics
from fedcore.tasks import Evaluated, Trained

SITES = (1500, 37, 400, 120)
"""Records of each site. The second has only negatives."""
OF_SCORES = (
    "accuracy",
    "precision",
    "recall",
    "f1",
    "confusion_matrix",
    "roc_auc",
    "average_precision",
    "calibration",
)


def predictions(index, seed=0, scale=8.0):
    """Return a site's labels, 3 % of them positive, and float32 logits up to ±30 whose level
    differs between sites.
    """
    generator = np.random.default_rng([seed, index])
    labels = (generator.random(SITES[index]) < 0.03) & (index != 1)
    logits = scale * (generator.normal(size=len(labels)) + 2 * labels - 1.5 + 0.3 * index)
    return labels.astype(np.int64), np.clip(logits, -30, 30).astype(np.float32)


def masks(index):
    """Return true and predicted masks of shape (records, 6, 5). Most are empty."""
    generator = np.random.default_rng(index)
    true, predicted = generator.random((2, SITES[index], 6, 5)) < 0.3
    true[0] = true[3 + index :] = predicted[3 + index :] = False
    return true, predicted


def tokens(index):
    """Return labels of shape (n, 7), some of them ignored, and logits of shape (n, 7, 11)."""
    generator = np.random.default_rng(index)
    labels = generator.integers(0, 11, (3 + index, 7))
    return np.where(generator.random(labels.shape) < 0.3, -100, labels), 3 * generator.normal(
        size=(*labels.shape, 11)
    )


def statistics(index, batch_size, **options):
    """Return each built-in metric of a site, added up over batches."""

    def added(function, arrays, **more):
        starts = range(0, len(arrays[0]), batch_size)
        return sum(
            function(*(array[start : start + batch_size] for array in arrays), **more)
            for start in starts
        )

    labels, logits = predictions(index, **options)
    return {
        **{
            name: added(getattr(metrics, name), (labels, logits), from_logits=True)
            for name in OF_SCORES
        },
        **{
            name: added(
                getattr(metrics, name), (labels - 1e6 * (index > 1), logits - 1e6 * (index > 1))
            )
            for name in ("rmse", "r2")
        },
        "dice": added(metrics.dice, masks(index), labels={1: "lesion"}),
        "perplexity": added(metrics.perplexity, tokens(index)),
    }


class ScoredTask:
    def __init__(self, context):
        self.index = context.index

    def samples(self):
        return SITES[self.index]

    eval_samples = samples

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, self.samples())

    def evaluate(self, weights):
        return Evaluated(
            self.samples(), statistics(self.index, batch_size=(256, 1, 7, 1000)[self.index])
        )


class OverfittingTask:
    """Least squares on few noisy records, so that the validation error first falls and
    then rises.
    """

    def __init__(self, context):
        generator = np.random.default_rng(context.index)
        self.x = generator.normal(size=(60, 12))
        self.y = 0.5 * self.x[:, 0] + generator.normal(size=60) * (np.arange(60) < 6)

    def samples(self):
        return 6

    def eval_samples(self):
        return 54

    def initial_weights(self, seed):
        return {"w": np.zeros(12, np.float32)}

    def train(self, weights, work):
        x, y = self.x[:6], self.y[:6]
        return Trained({"w": weights["w"] - 0.12 * x.T @ (x @ weights["w"] - y) / 6}, 6)

    def evaluate(self, weights):
        return Evaluated(54, {"rmse": metrics.rmse(self.y[6:], self.x[6:] @ weights["w"])})
