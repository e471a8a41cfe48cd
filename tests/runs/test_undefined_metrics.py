"""A plain number that stands for "undefined" at one worker is told from other zeros."""

import json

import numpy as np
import pytest

from fedcore import metrics
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary
from fedcore.tasks import Evaluated, Trained
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

MASKS = {"security.secureAggregation.mode": "required"}


class Site:
    """Reports the parameter ``values``: for each worker a number, or one for each global model."""

    def __init__(self, context):
        self.name = context.parameters["name"]
        self.values = json.loads(context.parameters["values"])[context.index]
        self.is_pooled = "pooled" in context.parameters
        self.own_class = f"organ {context.index}" if "classes" in context.parameters else None

    def samples(self):
        return 20

    def eval_samples(self):
        return 20

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 20)

    def evaluate(self, weights):
        value = self.values
        if isinstance(value, list):
            value = value[round(weights["w"][0])]
        if self.own_class:
            value = metrics.by_class(np.full((20, 1), value), [self.own_class])
        return Evaluated(20, {self.name: metrics.ratio(value, 1) if self.is_pooled else value})


def run(folder, name, values, options=None, crashes=frozenset(), **parameters):
    spec = {
        "rounds": 2,
        "task.entrypoint": f"{__name__}:Site",
        "task.parameters": {"name": name, "values": json.dumps(values), **parameters},
        "workers.replicas": len(values),
        "quorum.percent": 100,
    }
    summary = run_job(
        Scenario(0, spec | (options or {}), Faults(coordinator_crashes=set(crashes))), folder
    ).summary
    assert summary["phase"] == "Succeeded"
    return RunSummary.from_json(summary)


@pytest.mark.parametrize(
    ("name", "values", "workers"),
    [
        ("f1", [1, 1, 0], ["worker-2"]),
        ("val_MeanDice", [0, [0, 0.4, 0.8], 0], ["worker-0", "worker-2"]),
        ("mAP_50", [0.7, 0], ["worker-1"]),
        ("quality", [[0, 1, 0.8], 0], ["worker-1"]),
        ("hd95", [0, 4, 7], ["worker-0"]),
        ("dice", [[None, None, 0], 0.8], ["worker-0"]),
    ],
)
def test_the_warning_names_the_metric_and_the_workers(tmp_path, name, values, workers):
    summary = run(tmp_path, name, values)
    assert summary.metrics_undefined == {name: workers}
    [sentence] = [text for text in describe_caveats(summary) if "probably undefined" in text]
    assert sentence.startswith(f"{name} stayed at 0 or -1 at {', '.join(workers)}")
    assert "fedcore.metrics" in sentence
    assert ("is left out of the mean" in sentence) == (name != "quality")


@pytest.mark.parametrize(
    ("values", "mean", "best_round"),
    [
        pytest.param([[0, 0.8, 0.6], 0], 0.6, 1, id="no positives"),
        pytest.param([[0.1, 0.8, 0.8], [0, 0, 0.2]], 0.5, 2, id="a slow start"),
        pytest.param([[0.1, 0.8, 0.9], [0.1, 0.2, 0]], 0.45, 1, id="a collapse"),
        pytest.param([0, 0], 0, 0, id="nobody has learned"),
    ],
)
@pytest.mark.parametrize("crashes", [set(), {8}])
def test_a_zero_counts_once_its_worker_has_had_a_value(tmp_path, values, mean, best_round, crashes):
    summary = run(tmp_path, "dice", values, crashes=crashes)
    assert (summary.metrics["dice"], summary.best.round) == (pytest.approx(mean), best_round)


def test_a_metric_whose_classes_differ_has_no_value(tmp_path):
    summary = run(tmp_path, "dice", [0.5, 0.8], classes="differ")
    assert (summary.metrics, summary.metrics_mismatched) == (None, ["dice"])


@pytest.mark.parametrize(
    ("name", "values"),
    [
        pytest.param("dice", [[0, 0, 0.1], 0.8], id="a slow start"),
        pytest.param("dice", [[0.1, 0, 0], 0.8], id="a collapse"),
        pytest.param("dice", [0, 0], id="nobody has learned"),
        pytest.param("dice", [0, [0.1, 0, 0]], id="nobody has learned in the end"),
        pytest.param("dice", [0], id="one worker"),
        pytest.param("dice", [None, 0.8], id="None"),
        pytest.param("dice", [[0, 0, None], 0.8], id="None in the end"),
        pytest.param("quality", [[None, None, 0], 0.8], id="an unknown metric, once"),
        pytest.param("accuracy", [0, 0.8], id="accuracy"),
        pytest.param("dice_loss", [0, 0.8], id="a loss"),
        pytest.param("error_rate", [0, 0.1], id="an error"),
        pytest.param("skipped", [0, 1, 3], id="a counter"),
        pytest.param("FalseNegatives", [0, 0.25], id="a mean of counters"),
    ],
)
def test_other_zeros_get_no_warning(tmp_path, name, values):
    assert not run(tmp_path, name, values).metrics_undefined


def test_a_pooled_metric_gets_no_warning(tmp_path):
    assert not run(tmp_path, "dice", [0, 0.8], pooled="yes").metrics_undefined


def test_masks_hide_which_worker_has_a_zero(tmp_path):
    summary = run(tmp_path, "dice", [0.9, 0.9, 0], MASKS)
    assert summary.metrics["dice"] == pytest.approx(0.6)
    assert not summary.metrics_undefined


@pytest.mark.parametrize("options", [{}, MASKS])
@pytest.mark.parametrize(("name", "value"), [("val_auc", 0), ("mAP", -1)])
def test_a_worker_withholds_what_no_model_scores(tmp_path, options, name, value):
    summary = run(tmp_path, name, [0.9, 0.9, 0.9, value], options)
    assert summary.metrics[name] == pytest.approx(0.9)


def test_evaluators_are_compared_with_each_other(tmp_path):
    options = {"workers.evaluators": 2}
    summary = run(tmp_path, "dice", [0.9, 0.8, 0.7, 0], options)
    assert summary.metrics_undefined == {"test_dice": ["worker-3"]}
    assert summary.metrics["test_dice"] == pytest.approx(0.7)
