"""A scikit-learn pipeline: a scaler that is fitted to the data of all sites, and a linear
classifier.

The strategy is a chain. Two rounds give the mean and the variance of each column in the pooled
data, and federated averaging then trains the classifier.
"""

import numpy as np
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import SGDClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from fedcore.strategy import Done, FedAvg, Request, Strategy, chain
from fedcore.tasks import Batches, Evaluated, Trained, client_method


def pipeline(weights):
    """Return the scikit-learn pipeline. For the final model, pass
    `safetensors.numpy.load_file("model.safetensors")`.
    """
    mean = weights["mean"]
    deviation = np.sqrt(weights["variance"])
    # These two rows have exactly that mean and variance.
    scaler = StandardScaler().fit([mean - deviation, mean + deviation])
    classifier = SGDClassifier(loss="log_loss", learning_rate="constant", eta0=0.01, shuffle=False)
    classifier.coef_ = weights["coef"]
    classifier.intercept_ = weights["intercept"]
    classifier.classes_ = np.arange(2)
    return make_pipeline(scaler, classifier)


def data(context):
    """Return this site's table and the class of each row; load your own here."""
    x, y = load_breast_cancer(return_X_y=True)
    # non-IID: sites get tumors of different sizes
    rows = np.array_split(x[:, 0].argsort(kind="stable"), context.replicas)[context.index]
    return x[rows], y[rows]


class Classifier:
    def __init__(self, x, y):
        validation = np.arange(len(y)) % 5 == 4
        self.x = x[~validation]
        self.y = y[~validation]
        self.validation_x = x[validation]
        self.validation_y = y[validation]

    def samples(self):
        return len(self.y)

    def initial_weights(self, seed):
        columns = self.x.shape[1]
        return {
            "mean": np.zeros(columns),
            "variance": np.ones(columns),
            "coef": np.zeros((1, columns)),
            "intercept": np.zeros(1),
        }

    @client_method
    def mean(self, weights, work):
        return {"mean": self.x.mean(0)}

    @client_method
    def variance(self, weights, work):
        return {"variance": ((self.x - weights["mean"]) ** 2).mean(0)}

    def train(self, weights, work):
        scaler, classifier = pipeline(weights)
        x = scaler.transform(self.x)
        batches = Batches(self.samples(), batch_size=50, epochs=work.epochs, seed=work.seed)
        for done, indices in enumerate(batches, 1):
            classifier.partial_fit(x[indices], self.y[indices])
            work.report(done / len(batches))
            if work.should_stop():
                break
        return Trained(
            {**weights, "coef": classifier.coef_, "intercept": classifier.intercept_},
            self.samples(),
        )

    def eval_samples(self):
        return len(self.validation_y)

    def evaluate(self, weights):
        return Evaluated(
            self.eval_samples(),
            {"accuracy": pipeline(weights).score(self.validation_x, self.validation_y)},
        )


def task(context):
    return Classifier(*data(context))


class FitScaler(Strategy):
    def request(self, state, round):
        method = "mean" if round == 1 else "variance"
        # Averaged over all sites, weighted by samples.
        return Request(method, state, reply={method: state[method]}, partial=False)

    def update(self, state, replies):
        state.update(replies)
        return Done(state) if "variance" in replies else state


strategy = chain(FitScaler, FedAvg)
