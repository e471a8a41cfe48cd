"""The task of the fuzzed workers. Its update has a direction that only its site knows."""

from contextvars import ContextVar

import numpy as np

from fedcore.tasks import Evaluated, Trained

SAMPLES = 10
TELLTALE = 437.3125
"""A value from a site's data that no message may quote."""

site = ContextVar("site")
"""The `tests.fuzzing.site.Site` whose thread runs the task."""


def make_model(number):
    """Return a model with an exact and a scaled tensor."""
    return {"bias": np.full(2, number, np.float32), "weight": np.full(40, number, np.float32)}


class SecretTask:
    """Trains deterministically, unless its site's ``habit`` is to drift.

    Like a PyTorch task, it keeps the model that it has trained.
    """

    def __init__(self, context):
        self.rate, self.model = float(context.parameters["rate"]), make_model(0)

    def samples(self):
        return SAMPLES

    def eval_samples(self):
        return SAMPLES

    def initial_weights(self, _seed):
        return self.model

    def roles(self):
        return {}

    def train(self, weights, work):
        own = site.get()
        own.heartbeat.beat()
        repetition = len(own.updates) if own.habit == "drifts" else 0
        direction = np.random.default_rng(
            [own.index, int(weights["weight"][0]), repetition]
        ).normal(size=40)
        own.updates.append(direction)
        work.report(0.5)
        epochs = work.epochs / 2 if work.should_stop() else work.epochs
        self.model = {
            name: (tensor + self.rate * epochs * direction[: tensor.size]).astype("f4")
            for name, tensor in weights.items()
        }
        if own.habit == "raises":
            raise ValueError(f"cannot parse {TELLTALE}")
        if own.habit == "outlier":
            self.model["bias"][0] = weights["bias"][0] + TELLTALE
        return Trained(self.model, SAMPLES, TELLTALE)

    def evaluate(self, _weights):
        return Evaluated(SAMPLES, {"loss": TELLTALE})
