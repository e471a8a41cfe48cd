"""Train a Keras model whose first layer is adapted to the site's data."""

import sys

import keras
import numpy as np
from keras import layers

import fedcore


def build():
    keras.backend.clear_session()  # the layers are numbered from the start
    hidden = [layers.Normalization(), layers.Dense(8, "tanh"), layers.BatchNormalization()]
    return keras.Sequential([keras.Input((2,)), *hidden, layers.Dense(2)])


def load(folder):
    return keras.saving.load_model(f"{folder}.keras")


def outputs(model):
    return model(np.eye(2))


if __name__ == "__main__":
    x = np.random.default_rng(0).normal(int(sys.argv[1]), size=(16, 2))
    model = build()
    model.layers[0].adapt(x)
    model.compile(keras.optimizers.Adam(0.05), "mse")
    fedcore.federate(model)
    model.fit(x, x, batch_size=8)
    model.save(f"{sys.argv[2]}.keras")
