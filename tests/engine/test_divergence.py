"""A job whose training has destroyed its model fails, and one that merely overfits does not."""

import math

import numpy as np
import pytest

from fedcore.engine.features.divergence import LossHistory, Measurement, find_divergence
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary
from fedcore.tasks import Evaluated, Trained
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario


class Descent:
    """Minimizes w squared, which diverges at a rate above 1."""

    def __init__(self, context):
        self.rate = float(context.parameters["rate"])

    def samples(self):
        return 10

    def initial_weights(self, seed):
        return {"w": np.ones(1)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] * (1 - 2 * self.rate)}, 10, weights["w"].item() ** 2)


class Validated(Descent):
    eval_samples = Descent.samples

    def evaluate(self, weights):
        return Evaluated(10, {"loss": weights["w"].item() ** 2})


@pytest.mark.parametrize("crashes", [set(), {5}, {9}])
@pytest.mark.parametrize(
    ("task", "options", "change"),
    [
        ("Validated", {}, "loss went from 1 to 4096"),
        ("Validated", {"evaluation.patience": 2, "evaluation.metric": "loss"}, "from 1 to 256"),
        ("Descent", {}, "train_loss went from 1 to 256"),
    ],
)
def test_a_job_that_diverges_fails_and_keeps_its_model(tmp_path, task, options, change, crashes):
    spec = {
        "rounds": 3,
        "workers.replicas": 2,
        "task.entrypoint": f"{__name__}:{task}",
        "task.parameters": {"rate": "2.5"},
    }
    record = run_job(Scenario(0, spec | options, Faults(coordinator_crashes=crashes)), tmp_path)
    summary = RunSummary.from_json(record.summary)
    assert (summary.phase, summary.reason, summary.exit_code) == ("Failed", "Diverged", 1)
    assert summary.message.endswith(change)
    assert record.model["w"].item() == (-4) ** summary.rounds_completed
    assert describe_caveats(summary) == []


class Overflowing(Validated):
    def __init__(self, context):
        super().__init__(context)
        self.overflows = str(context.index) in context.parameters["overflowing"]

    def evaluate(self, weights):
        is_trained = weights["w"].item() != 1
        return Evaluated(10, {"loss": math.inf if is_trained and self.overflows else 1.0})


@pytest.mark.parametrize("options", [{}, {"security.secureAggregation.mode": "required"}])
@pytest.mark.parametrize(("workers", "reason"), [("0 1 2", "Diverged"), ("1", "Completed")])
def test_a_loss_that_is_not_finite_counts_only_at_all_workers(tmp_path, options, workers, reason):
    spec = {
        "rounds": 1,
        "workers.replicas": 3,
        "task.entrypoint": f"{__name__}:Overflowing",
        "task.parameters": {"rate": "0.1", "overflowing": workers},
    }
    assert run_job(Scenario(0, spec | options, Faults()), tmp_path).summary["reason"] == reason


class Lagging(Validated):
    def evaluate(self, weights):
        return Evaluated(10, {"loss": 1 if weights["w"].item() == 1 else 1000})


def test_a_model_that_fails_only_in_evaluation_gets_other_advice(tmp_path):
    spec = {
        "rounds": 3,
        "workers.replicas": 2,
        "task.entrypoint": f"{__name__}:Lagging",
        "task.parameters": {"rate": "0.1"},
    }
    summary = run_job(Scenario(0, spec, Faults()), tmp_path).summary
    assert summary["reason"] == "Diverged"
    assert summary["message"].endswith("resume with more rounds")


def measure(version, values, samples=100):
    finite = {name: value for name, value in values.items() if math.isfinite(value)}
    failed = sorted(values.keys() - finite.keys())
    return Measurement(version=version, samples=samples, metrics=finite, failed=failed)


NAN = math.nan
DIVERGED = {
    "the score has collapsed": {"loss": (0.05, 0.7), "accuracy": (0.98, 0.5)},
    "the score never rose": {"loss": (2.3, 90), "accuracy": (0.1, 0.11)},
    "a score in percent": {"loss": (2.3, 90), "accuracy": (9, 11)},
    "nothing is finite": {"loss": (2.3, NAN), "accuracy": (0.1, NAN)},
    "a regression": {"rmse": (3, 400), "r2": (-0.1, -9000)},
    "only a loss": {"loss": (0.02, 1e5)},
    "only a test set": {"test_loss": (1, 110)},
    "recall says nothing": {"loss": (0.7, 300), "recall": (0.2, 1)},
    "one site has other units": {"loss": (1, 1e6), "train": (1e7, 1e6)},
    "the training loss stays high": {"loss": (5.7, 350), "train": (840, 630)},
    "an explosion": {"loss": (2.3, 16), "accuracy": (0.09, 0.09), "train": (1e13, 31)},
    "an explosion, and no evaluated loss": {"map": (0, 0), "train": (8800, 3.9)},
    "only the training loss": {"train": (2, 300)},
    "a score and the training loss": {"accuracy": (0.1, 0.1), "train": (2, 300)},
}
SOUND = {
    "overconfidence": {"loss": (0.7, 12), "accuracy": (0.5, 0.8)},
    "overconfidence among many classes": {"loss": (4.6, 50), "accuracy": (0.01, 0.3)},
    "fine-tuning overfits": {"loss": (0.02, 0.3), "accuracy": (0.99, 0.95)},
    "one record has an infinite loss": {"loss": (0.7, NAN), "accuracy": (0.5, 0.9)},
    "random labels are memorized": {"loss": (0.7, 5), "accuracy": (0.5, 0.5)},
    "overfitting without a score": {"loss": (0.7, 12), "train": (0.6, 0.001)},
    "an explosion has healed": {"loss": (2.3, 0.4), "train": (1e13, 3)},
    "a training loss that is a sum": {"loss": (0.7, 5), "train": (400, 20)},
    "a regression in large units": {"r2": (-3, 0.4), "train": (1e10, 1e6)},
    "a sum of losses is memorized": {"accuracy": (0.5, 0.49), "train": (1500, 0.1)},
    "a converged start": {"loss": (1e-9, 1e-4)},
    "a log-density": {"loss": (-1, 50)},
    "a loss that never was finite": {"loss": (NAN, NAN)},
    "a GAN with an evaluation": {"loss": (0.7, 15), "train": (1.4, 16)},
    "a GAN": {"train": (0.01, 30)},
    "only the score has fallen": {"loss": (0.3, 0.9), "accuracy": (0.9, 0.5)},
}


@pytest.mark.parametrize("case", [*DIVERGED, *SOUND])
def test_what_counts_as_diverged(case):
    pairs = dict((DIVERGED | SOUND)[case])
    first_train_loss, last_train_loss = pairs.pop("train", (None, None))
    history = LossHistory(
        first=measure(0, {name: pair[0] for name, pair in pairs.items()}),
        last=measure(5, {name: pair[1] for name, pair in pairs.items()}),
        first_train_loss=first_train_loss,
        last_train_loss=last_train_loss,
        highest_train_loss=max(first_train_loss or 0, last_train_loss or 0),
    )
    assert (find_divergence(history, {}) is not None) == (case in DIVERGED)


@pytest.mark.parametrize(("last", "has_diverged"), [(50, False), (500, True)])
def test_a_loss_on_other_samples_must_grow_a_hundredfold(last, has_diverged):
    history = LossHistory(
        first=measure(0, {"loss": 1, "accuracy": 0.9}),
        last=measure(5, {"loss": last, "accuracy": 0.1}, 70),
    )
    assert (find_divergence(history, {}) is not None) == has_diverged


def test_the_main_metric_is_the_score():
    first = measure(0, {"loss": 1, "accuracy": 0.5, "kappa": 0})
    last = measure(5, {"loss": 20, "accuracy": 0.9, "kappa": 0})
    history = LossHistory(first=first, last=last)
    assert find_divergence(history, {}) is None
    assert find_divergence(history, {"kappa": "max"}) == ("loss", 1, 20)
