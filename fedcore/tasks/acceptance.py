"""The task of the job with which ``helm test`` tries an installation.

Its model is one number, whose final value is known. In its first attempt, one worker stays in a
round until its pod is deleted. So the job cannot end before the test has seen it run, and ends only
if the operator replaces that worker.
"""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING

import numpy as np

from fedcore.protocol.acceptance import HELD_ROUND, HELD_WORKER, METRIC, SAMPLES, STEPS
from fedcore.tasks.task import Evaluated, Trained

if TYPE_CHECKING:
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights, Work


class AcceptanceTask:
    """Adds a worker's step to the model in every round."""

    def __init__(self, context: Context) -> None:
        self._index = context.index
        is_first_attempt = os.environ.get("FEDCORE_ATTEMPT") == "1"
        self._is_held = is_first_attempt and context.index == HELD_WORKER

    def samples(self) -> int:
        """Return the worker's weight in the mean."""
        return SAMPLES[self._index]

    def initial_weights(self, seed: int) -> Weights:  # noqa: ARG002 - nothing is random
        """Return zero, as float32 of shape (1,)."""
        return {METRIC: np.zeros(1, np.float32)}

    def train(self, weights: Weights, work: Work) -> Trained:
        """Return the model (float32 of shape (1,)) plus the step, unless the worker is held."""
        if self._is_held and work.round == HELD_ROUND:
            threading.Event().wait()
        return Trained({METRIC: weights[METRIC] + STEPS[self._index]}, self.samples())

    def eval_samples(self) -> int:
        """Return 1."""
        return 1

    def evaluate(self, weights: Weights) -> Evaluated:
        """Report the model (float32 of shape (1,)) as a metric, which the job's status shows."""
        return Evaluated(samples=1, metrics={METRIC: float(weights[METRIC][0])})
