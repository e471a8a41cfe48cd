"""Train a Keras model to tell whether a point is above a curve."""

import keras
import numpy as np
from keras import layers

keras.utils.set_random_seed(0)
x = np.random.uniform(-1, 1, (250, 2)).astype("float32")
y = (x[:, 1] > 2 * x[:, 0] ** 2 - 0.5).astype("int32")
hidden = [layers.Dense(16, "tanh"), layers.BatchNormalization(momentum=0.8), layers.Dropout(0.1)]
model = keras.Sequential([keras.Input((2,)), *hidden, layers.Dense(2)])
optimizer = keras.optimizers.Adam(keras.optimizers.schedules.CosineDecay(0.05, decay_steps=40))
model.compile(
    optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True), metrics=["accuracy"]
)
model.fit(x, y, batch_size=20, epochs=4, validation_split=0.2)
print(f"final loss: {model.evaluate(x[200:], y[200:])[0]:.8f}")
