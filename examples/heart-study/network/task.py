"""A neural network with one hidden layer that predicts heart disease. It uses NumPy, so the sites need no PyTorch."""

import numpy as np

from fedcore.tasks import Batches, Evaluated, Trained, read_table, site_table

# A typical value and a scale for each feature. They must be the same at all sites.
FEATURES = {"age": (53, 9), "sex": (0.5, 0.5), "cp": (3, 1), "thalach": (140, 25), "exang": (0.5, 0.5), "oldpeak": (1, 1)}
HIDDEN, LEARNING_RATE = 16, 0.1


def task(context):
    table = read_table(site_table(context)).select(*FEATURES, "num").drop_nulls()
    x = np.column_stack([(table[name].to_numpy() - typical) / scale for name, (typical, scale) in FEATURES.items()])
    return Network(x, table["num"].to_numpy() > 0)


def forward(weights, x):
    hidden = np.tanh(x @ weights["w1"] + weights["b1"])
    return hidden, hidden @ weights["w2"] + weights["b2"]


def cross_entropy(logits, y):
    return float(np.mean(np.logaddexp(0, logits) - y * logits))


class Network:
    def __init__(self, x, y):
        held_out = np.arange(len(y)) % 4 == 3
        self.x, self.y, self.validation_x, self.validation_y = x[~held_out], y[~held_out], x[held_out], y[held_out]

    def samples(self):
        return len(self.y)

    def initial_weights(self, seed):
        random = np.random.default_rng(seed)
        shapes = {"w1": (len(FEATURES), HIDDEN), "b1": HIDDEN, "w2": HIDDEN, "b2": 1}
        return {name: random.normal(0, 0.3, shape).astype(np.float32) for name, shape in shapes.items()}

    def train(self, weights, work):
        for rows in Batches(self.samples(), batch_size=16, epochs=work.epochs, seed=work.seed):
            hidden, logits = forward(weights, self.x[rows])
            error = (1 / (1 + np.exp(-logits)) - self.y[rows]) / len(rows)
            back = np.outer(error, weights["w2"]) * (1 - hidden**2)
            gradients = {"w1": self.x[rows].T @ back, "b1": back.sum(axis=0), "w2": hidden.T @ error, "b2": error.sum()}
            for name, gradient in gradients.items():
                weights[name] -= LEARNING_RATE * gradient
        return Trained(weights, self.samples(), cross_entropy(forward(weights, self.x)[1], self.y))

    def eval_samples(self):
        return len(self.validation_y)

    def evaluate(self, weights):
        logits, y = forward(weights, self.validation_x)[1], self.validation_y
        return Evaluated(len(y), {"loss": cross_entropy(logits, y), "accuracy": float(np.mean((logits > 0) == y))})
