"""A task with its own loop, whose steps sleep. It counts the steps of all its processes."""

from __future__ import annotations

import threading

import numpy as np

from fedcore.tasks import Trained

STEPS = (15, 120)
"""The steps of each worker in a round."""


class Stepping:
    """Reports the metric ``taken``: its steps in all rounds so far, including repeated ones."""

    def __init__(self, context):
        self._steps = STEPS[context.index]
        self._step_seconds = float(context.parameters["stepSeconds"])
        self._tally = context.state_dir / "steps"

    def samples(self):
        return self._steps

    def initial_weights(self, seed):
        return {"w": np.random.default_rng(seed).standard_normal(100)}

    def train(self, weights, work):
        state = work.checkpoints.restore() or {"w": weights["w"], "step": np.array(0)}
        while state["step"] < self._steps:
            threading.Event().wait(self._step_seconds)
            generator = np.random.default_rng([work.seed, int(state["step"])])
            state["w"] = 0.99 * state["w"] + generator.standard_normal(100)
            state["step"] = np.array(state["step"] + 1)
            with self._tally.open("a") as tally:
                tally.write(".")

            work.report(int(state["step"]) / self._steps)
            work.checkpoints.offer(lambda: state)
            if work.should_stop():
                break
        taken = self._tally.stat().st_size
        return Trained({"w": state["w"]}, self._steps, metrics={"taken": taken})
