"""Logistic regression on synthetic data. Each partition has its own size and mean."""

import numpy as np

FEATURES = 10


def load_data(partition):
    generator = np.random.default_rng(partition)
    x = generator.normal(
        generator.normal(0, 0.3, FEATURES), size=(200 + 50 * (partition % 4), FEATURES)
    )
    y = generator.logistic(x @ np.linspace(-2, 2, FEATURES)) > 0
    return (x[100:], y[100:]), (x[:100], y[:100])


def initial_model():
    return [np.zeros(FEATURES), np.zeros(1)]


def train(model, x, y, learning_rate):
    weights, bias = model
    for _ in range(5):
        error = 1 / (1 + np.exp(-x @ weights - bias)) - y
        weights, bias = (
            weights - learning_rate * x.T @ error / len(y),
            bias - learning_rate * error.mean(),
        )
    return [weights, bias]


def test(model, x, y):
    logits = x @ model[0] + model[1]
    return float(np.mean(np.logaddexp(0, logits) - y * logits)), float(np.mean((logits > 0) == y))
