"""Fit a line to points with numpy: a complete task written by hand."""

from dataclasses import dataclass

import numpy as np

from fedcore.tasks import Batches, Evaluated, Trained, parse_parameters


@dataclass
class Settings:  # the parameters that job.yaml may set, with their types and defaults
    learning_rate: float = 0.1


def task(context):
    """Create the task for one worker; job.yaml names this function as task:task."""
    settings = parse_parameters(Settings, context.parameters)  # refuses misspelled parameters
    return Line(context, settings.learning_rate)


class Line:
    partial_work = True  # optional: `train` stops when asked to, so it suits the policy balanced

    def __init__(self, context, rate):
        # The worker's own data: read it from context.data_dir (--data), or take shard
        # context.index of context.replicas.
        random = np.random.RandomState([context.seed, context.index])
        x = random.uniform(-1, 1, 250).astype(np.float32)
        y = 3 * x - 2 + 0.1 * random.standard_normal(250).astype(np.float32)
        self.x, self.y = x[:200], y[:200]
        self.validation_x, self.validation_y = x[200:], y[200:]
        self.rate = rate

    def samples(self):
        return len(self.x)

    def initial_weights(self, seed):
        return {"slope": np.zeros(1, np.float32), "offset": np.zeros(1, np.float32)}

    def train(self, weights, work):
        batches = Batches(self.samples(), batch_size=20, epochs=work.epochs, seed=work.seed)
        losses = []
        for done, indices in enumerate(batches, 1):
            error = weights["slope"] * self.x[indices] + weights["offset"] - self.y[indices]
            weights["slope"] -= self.rate * 2 * (error * self.x[indices]).mean()
            weights["offset"] -= self.rate * 2 * error.mean()
            losses.append(float((error**2).mean()))
            work.report(done / len(batches))  # progress, for the live view
            if work.should_stop():  # the round is over
                break
        return Trained(weights, self.samples(), float(np.mean(losses)))

    # Optional: these two methods evaluate the global model in each round.
    def eval_samples(self):
        return len(self.validation_x)

    def evaluate(self, weights):
        error = weights["slope"] * self.validation_x + weights["offset"] - self.validation_y
        return Evaluated(self.eval_samples(), {"loss": float((error**2).mean())})
