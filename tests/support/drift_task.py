"""A task whose result depends on every update, exactly: weights drift by numbers drawn from
(worker, round, base).
"""

from __future__ import annotations

import os
import threading

import numpy as np

from fedcore.tasks import Evaluated, Trained


class Drift:
    """As large and as slow as the job says, whatever the machine."""

    def __init__(self, context):
        self.index = context.index
        self.values = int(context.parameters.get("values", "50000"))
        slowest = float(context.parameters.get("seconds", "0.2"))
        # One after the other, so that faults find some counted.
        self.seconds = slowest * (context.index + 1) / context.replicas

    def samples(self):
        return 100 + self.index

    def initial_weights(self, seed):
        return {"w": np.random.default_rng(seed).standard_normal(self.values).astype(np.float32)}

    def train(self, weights, work):
        # As real work would take, so that faults strike in its midst.
        threading.Event().wait(self.seconds)
        drift = np.random.default_rng(work.seed).standard_normal(self.values).astype(np.float32)
        return Trained(
            {"w": weights["w"] * np.float32(0.9) + drift}, self.samples(), loss=1.0 / work.round
        )

    def eval_samples(self):
        return 10

    def evaluate(self, weights):
        return Evaluated(10, {"loss": float(np.abs(weights["w"]).mean())})


def task(context):
    return Drift(context)


class Remembering(Drift):
    """Adds all global models that it has trained on, which it keeps in its client state."""

    def __init__(self, context):
        super().__init__(context)
        self.context = context

    def train(self, weights, work):
        state = self.context.state
        state["seen"] = state.get("seen", 0) + weights["w"]
        return super().train({"w": state["seen"] / np.float32(work.round)}, work)


class Irreplaceable(Drift):
    """Crashes at every start but the first, so that a killed worker waits for its backoff."""

    def __init__(self, context):
        if os.environ["FEDCORE_ATTEMPT"] != "1":
            os._exit(1)
        super().__init__(context)


class Crashing(Drift):
    def train(self, weights, work):
        float("patient 7")


class Scarce(Drift):
    """Worker 1 has no samples."""

    def samples(self):
        return 0 if self.index == 1 else super().samples()


class Contrary(Drift):
    """All move two weights by (3, 4), but worker 1 ten times as far the other way."""

    def initial_weights(self, seed):
        return {"w": np.zeros(2, np.float32)}

    def train(self, weights, work):
        return Trained(
            {"w": weights["w"] + np.float32([3, 4]) * (-10 if self.index == 1 else 1)},
            self.samples(),
        )


class Cancelling(Drift):
    """The huge updates of two workers cancel, and leave the small one of the third."""

    def samples(self):
        return 100

    def train(self, weights, work):
        return Trained(
            {"w": weights["w"] + np.float32([2**40, -(2**40), 0.001][self.index])}, self.samples()
        )


class WarmingUp(Drift):
    """Leaves the model as it is in the first rounds."""

    def train(self, weights, work):
        return Trained(weights, self.samples()) if work.round < 4 else super().train(weights, work)
