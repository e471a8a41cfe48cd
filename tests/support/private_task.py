"""A private mean.

With the parameter ``dies``, worker 0 is killed once, after its training for that round.
"""

import os
import signal

import numpy as np

from fedcore.tasks import Trained


class PrivateMean:
    def __init__(self, context):
        self.values = np.linspace(0, 1, 1000)
        self.dies = int(context.parameters.get("dies", "0")) if context.index == 0 else 0
        self.state = context.state_dir

    def samples(self):
        return len(self.values)

    def private_batch_size(self):
        return 200

    def initial_weights(self, seed):
        return {"mean": np.zeros(1)}

    def train(self, weights, work):
        with (self.state / "trainings").open("a") as file:
            print(work.round, file=file)
        mean, steps = weights["mean"], work.private
        for batch in steps:
            gradients = mean - self.values[batch]
            mean = mean - 0.3 * steps.noisy_mean(
                (gradients * steps.clip_factors(abs(gradients))).sum(keepdims=True)
            )
        if work.round == self.dies and not (self.state / "died").exists():
            (self.state / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return Trained({"mean": mean}, self.samples(), loss=0.123)

    def finish(self, weights):
        (self.state / "final").write_text(str(weights["mean"][0]))


class PrivateVisits(PrivateMean):
    """Has two records of each patient, and validates on its training data."""

    def patients(self):
        return np.arange(len(self.values)) // 2

    eval_samples, eval_patients = PrivateMean.samples, patients

    def evaluate_records(self, weights):
        return {"error": abs(weights["mean"] - self.values)}
