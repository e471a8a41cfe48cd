"""The task of the soak.

Each model depends on all earlier ones and on each site's state, and all sums are exact in floating
point.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from pathlib import Path

import numpy as np

from fedcore.tasks import Context, Trained, Weights, Work

SAMPLES = (10, 20, 34, 16)
VALUES = 2000


def step(model: np.ndarray, state: np.ndarray, index: int, round_number: int) -> np.ndarray:
    """Return a site's model after a round, and update its state in place."""
    state[...] = (
        3 * state + np.floor(np.roll(model, index + 1)) + round_number + np.arange(VALUES)
    ) % 1021
    return np.asarray(np.floor(model / 2) + state, np.float32)


def digest(model: np.ndarray) -> str:
    return hashlib.sha256(model.tobytes()).hexdigest()[:16]


def reference(members: list[list[int]]) -> list[str]:
    """Return the digest of each global model, from a plain loop over the members of each round."""
    model = np.zeros(VALUES, np.float32)
    states = np.zeros((len(SAMPLES), VALUES))
    digests = [digest(model)]
    for number, indexes in enumerate(members, 1):
        trained = [step(model, states[index], index, number) for index in indexes]
        model = np.average(trained, axis=0, weights=np.array(SAMPLES, float)[indexes]).astype(
            np.float32
        )
        digests.append(digest(model))
    return digests


class SoakTask:
    """Notes each global model that it gets, and hangs or straggles once when it is told to."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._folder = Path(os.environ["SOAK_FOLDER"])
        context.state["state"] = np.zeros(VALUES)

    def samples(self) -> int:
        return SAMPLES[self._context.index]

    def initial_weights(self, seed: int) -> Weights:  # noqa: ARG002 - the signature of the method
        return {"model": np.zeros(VALUES, np.float32)}

    def train(self, weights: Weights, work: Work) -> Trained:
        index = self._context.index
        with (self._folder / f"seen-{index}").open("a") as seen:
            seen.write(f"{work.round - 1} {digest(weights['model'])}\n")
        model = step(weights["model"], self._context.state["state"], index, work.round)
        if (order := self._folder / f"hang-{index}").exists():
            order.unlink()
            threading.Event().wait()
        if (order := self._folder / f"straggler-{index}").exists():
            order.unlink()
            for batch in range(50):
                if not work.superseded():
                    time.sleep(0.1)
                    work.report(batch / 50)
        return Trained({"model": model}, self.samples())
