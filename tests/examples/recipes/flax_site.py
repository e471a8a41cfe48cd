"""A Flax model with batch statistics and dropout, and an optimizer with momentum and a schedule."""

import jax
import numpy as np
import optax
from flax import nnx


@nnx.jit
def train_step(model, optimizer, x, y):
    def loss(model):
        return ((model(x) - y) ** 2).mean()

    optimizer.update(model, nnx.grad(loss)(model))


def shared_variables(model):
    state = nnx.state(model, (nnx.Param, nnx.BatchStat))
    return {".".join(map(str, path)): variable for path, variable in nnx.to_flat_state(state)}


class Site:
    tolerance = 1e-6

    def __init__(self, index, epochs, output):
        self.output = output
        rngs = nnx.Rngs(0)
        self.model = nnx.Sequential(
            nnx.Linear(3, 3, rngs=rngs),
            nnx.BatchNorm(3, rngs=rngs),
            nnx.Dropout(0.2, rngs=nnx.Rngs(1 + index)),
        )
        schedule = optax.cosine_decay_schedule(0.05, 3 * epochs)
        self.optimizer = nnx.Optimizer(self.model, optax.sgd(schedule, 0.9), wrt=nnx.Param)
        self.samples = 8 + 4 * index
        self.x = np.random.default_rng(index).standard_normal((self.samples, 3), dtype=np.float32)
        self.y = 2 * self.x + index

    def train_epoch(self, epoch):
        order = np.random.default_rng(epoch).permutation(self.samples)
        for rows in order.reshape(-1, 4):
            train_step(self.model, self.optimizer, self.x[rows], self.y[rows])

    train_by_hand = train_epoch

    def save(self, model):
        variables = shared_variables(model)
        np.savez(self.output / "model.npz", **{name: variables[name][...] for name in variables})

    def weights(self):
        variables = shared_variables(self.model)
        return {name: np.array(variable[...]) for name, variable in variables.items()}

    def load(self, weights):
        for name, variable in shared_variables(self.model).items():
            variable[...] = jax.numpy.asarray(weights[name])

    def load_saved(self):
        with np.load(self.output / "model.npz") as saved:
            self.load(saved)
