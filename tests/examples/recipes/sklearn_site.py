"""An `SGDClassifier` whose rate decays, at two sites of which one lacks a class."""

import joblib
import numpy as np
from sklearn.linear_model import SGDClassifier


class Site:
    tolerance = 1e-6

    def __init__(self, index, _epochs, output):
        self.output = output
        self.classes = np.array(["low", "medium", "high"])
        self.samples = 8 + 4 * index
        numbers = np.arange(self.samples) % (2 + index)
        self.x = np.random.default_rng(index).normal(size=(self.samples, 3)) + numbers[:, None]
        self.y = self.classes[numbers]
        self.model = SGDClassifier("log_loss", learning_rate="invscaling", eta0=0.1, random_state=0)

    def start_by_hand(self):
        self.load({"coef": np.zeros((3, 3)), "intercept": np.zeros(3)})

    def train_by_hand(self, _epoch):
        self.model.partial_fit(self.x, self.y, classes=self.classes)

    def weights(self):
        return {"coef": self.model.coef_.copy(), "intercept": self.model.intercept_.copy()}

    def load(self, weights):
        self.model.coef_ = weights["coef"].copy()
        self.model.intercept_ = weights["intercept"].copy()

    def load_saved(self):
        self.model = joblib.load(self.output / "model.joblib")
