"""A linear model in numpy whose bias is personal: each worker keeps its own in `state_dir`, and at
the end the final model too.

Parameters: ``broken`` is the index of a worker that cannot finish, ``gate`` a file that `finish`
waits for.
"""

from __future__ import annotations

import threading
from pathlib import Path

import numpy as np
import safetensors.numpy

from fedcore.tasks import Evaluated, Trained

SLOPES = np.array([1.0, -2.0, 0.5])


class Personal:
    def __init__(self, context):
        self.index, self.folder, self.parameters = (
            context.index,
            context.state_dir,
            context.parameters,
        )
        random = np.random.default_rng(context.index)
        self.x = random.normal(size=(200, 3))
        self.y = self.x @ SLOPES + 10 * (context.index + 1)
        saved = self.folder / "bias.npy"
        self.bias = float(np.load(saved)) if saved.exists() else 0.0

    def samples(self):
        return 150

    def eval_samples(self):
        return 50

    def initial_weights(self, seed):
        return {"slopes": np.random.default_rng(seed).normal(size=3).astype(np.float32)}

    def train(self, weights, work):
        threading.Event().wait(0.2)  # as real work would take, so that faults strike in its midst
        slopes = weights["slopes"].astype(float)
        for _ in range(3):
            error = self.x[:150] @ slopes + self.bias - self.y[:150]
            slopes -= 0.05 * self.x[:150].T @ error / 150
            self.bias -= 0.05 * error.mean()
        np.save(self.folder / "next.npy", self.bias)
        (self.folder / "next.npy").replace(self.folder / "bias.npy")
        return Trained({"slopes": slopes}, 150)

    def evaluate(self, weights):
        error = self.x[150:] @ weights["slopes"] + self.bias - self.y[150:]
        return Evaluated(50, {"loss": float((error**2).mean())})

    def finish(self, weights):
        with (self.folder / "calls").open("a") as calls:
            calls.write("called\n")
        if self.parameters.get("broken") == str(self.index):
            raise OSError("no space for patient 7")
        while "gate" in self.parameters and not Path(self.parameters["gate"]).exists():
            threading.Event().wait(0.02)
        safetensors.numpy.save_file(weights, self.folder / "final.safetensors")


def task(context):
    return Personal(context)
