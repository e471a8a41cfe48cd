"""Table and plot, from outcomes of runs that are given by hand."""

from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from fedcore.local.sweep.grid import expand, parse_axis
from fedcore.local.sweep.plot import draw_curves, learning_curves
from fedcore.local.sweep.results import SweepResults, TrialResult
from fedcore.spec.loading import load_job

JOB = Path(__file__).parents[3] / "examples/numpy.yaml"
TARGET = (("spec.evaluation.metric", "accuracy"), ("spec.evaluation.target", "0.9"))


def outcome(trial, accuracies, phase="Succeeded"):
    curve = dict(enumerate(accuracies))
    reached = [number for number, value in curve.items() if value >= 0.9]
    summary = {
        "phase": phase,
        "reason": "Completed" if phase == "Succeeded" else "WorkersExhausted",
        "message": "",
        "rounds_completed": len(curve) - 1,
        "metrics": {"accuracy": accuracies[-1], **({"f1": 0.5} if trial.seed == 0 else {})},
        "metrics_pooled": ["accuracy"],
        "main_metric": "accuracy",
        "best": {"metrics": {"accuracy": max(accuracies)}},
        **({"target_round": reached[0]} if reached else {}),
    }
    return TrialResult(trial, Path(trial.name), summary, curve)


@pytest.fixture(scope="module")
def results():
    outcomes = {
        "mixed": [([0.1, 0.9, 0.8],), ([0.1, 0.5, 0.6, 0.95, 0.9],), ([0.1, 0.4, 0.4, 0.55, 0.5, 0.4],)],
        "flaky": [([0.1, 0.2],), ([0.1, 0.99], "Failed"), ([0.1, 0.4],)],
        "broken": [([0.95], "Failed"), ([0.95], "Interrupted"), ([0.95], "Failed")],
    }
    trials = expand([parse_axis("spec.task.parameters.kind=mixed,flaky,broken")], TARGET, 3, partial(load_job, JOB))
    return SweepResults([outcome(trial, *outcomes[trial.setting[0][1]][trial.seed]) for trial in trials])


def test_the_table_says_how_many_seeds_each_value_covers(results):
    assert results.table() == [
        ["kind", "seeds", "final accuracy", "best accuracy", "rounds to target", "final f1", "rounds"],
        ["mixed", "3", "0.7000 ± 0.2646", "0.8000 ± 0.2179", "2.0 ± 1.4 (2 of 3)", "0.5000 (1 of 3)", "3.7 ± 1.5"],
        ["flaky", "2 of 3 (1 failed)", "0.3000 ± 0.1414", "0.3000 ± 0.1414", "not reached (0 of 2)", "0.5000 (1 of 2)", "1 ± 0"],
        ["broken", "0 of 3 (2 failed, 1 interrupted)", "-", "-", "-", "-", "-"],
    ]
    assert [sentence.partition(" failed")[0] for sentence in results.warnings()] == [
        "kind=flaky, seed=1",
        "kind=broken, seed=0",
        "kind=broken, seed=2",
    ]
    _, target, means = results.notes()
    assert "only the seeds that reached it" in target
    assert means.endswith("pooled data: f1.")


def test_seeds_that_give_identical_models_get_a_warning(results):
    runs = [replace(run, model_digest=digest) for run, digest in zip(results.runs, "abaccdeee", strict=True)]
    [warning] = set(SweepResults(runs).warnings()) - set(results.warnings())
    assert warning.startswith("kind=mixed: seeds 0, 2 gave identical models")


def test_rows_have_no_values_of_failed_runs(results):
    flaky = results.setting_rows()[1]
    assert (flaky["seeds"], flaky["succeeded"], flaky["failed"], flaky["final_accuracy_n"]) == (3, 2, 1, 2)
    assert flaky["final_accuracy_std"] == pytest.approx(np.std([0.2, 0.4], ddof=1))
    assert (flaky["rounds_to_target_mean"], flaky["rounds_to_target_n"]) == (None, 0)
    assert [row["final_accuracy"] for row in results.run_rows()[3:6]] == [0.2, None, 0.4]


def test_the_mean_curve_ends_with_the_first_run_that_stops(results):
    figure = learning_curves("accuracy", results.settings[:2])
    mean, second, third, flaky, _target = (line.get_xydata() for line in figure.axes[0].lines)
    np.testing.assert_allclose(mean, [[0, 0.1], [1, 0.6], [2, 0.6]])
    np.testing.assert_allclose(second, [[2, 0.6], [3, 0.95], [4, 0.9]])
    assert third[:, 0].tolist() == [2, 3, 4, 5]
    np.testing.assert_allclose(flaky, [[0, 0.1], [1, 0.3]])
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["kind=mixed", "kind=flaky (2 of 3 seeds)", "target 0.9"]


def test_no_plot_has_two_settings_with_the_same_style():
    trials = expand([parse_axis(r"spec.task.parameters._x=$\bad$,2,3,4,5,6,7")], (), 1, partial(load_job, JOB))
    assert list(draw_curves(SweepResults([outcome(trial, [0.5, 0.5]) for trial in trials]))) == ["curves", "curves-2"]


def test_a_target_that_the_final_evaluation_missed_is_marked():
    runs = [outcome(trial, [0.1, 0.9]) for trial in expand([], TARGET, 2, partial(load_job, JOB))]
    runs[1].summary.update(target_unconfirmed={"value": 0.8, "samples": [10, 100]}, metrics_noisy=["accuracy"])
    results = SweepResults(runs)
    assert "1 ± 0 (2 of 2, 1 unconfirmed)" in results.table()[1]
    assert "the final model misses the target" in results.warnings()[0]
    assert [note.partition(":")[0] for note in results.notes()[-2:]] == ["Unconfirmed", "With the noise of differential privacy"]
