"""A scikit-learn pipeline: a scaler that is fitted to the data of all sites, and a linear
classifier.

`fedcore.fit_across_sites` gives each site the mean and the variance of the pooled data. Federated
averaging then trains the classifier.
"""

import numpy as np
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import SGDClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import fedcore
from fedcore.tasks import Batches, Evaluated, Trained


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
        self.scaler = fedcore.fit_across_sites("scaler", StandardScaler(), self.x)

    def samples(self):
        return len(self.y)

    def initial_weights(self, seed):
        # The model includes the scaler, so that its file is all that you need to predict.
        return {
            "mean": self.scaler.mean_,
            "variance": self.scaler.var_,
            "coef": np.zeros((1, self.x.shape[1])),
            "intercept": np.zeros(1),
        }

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
