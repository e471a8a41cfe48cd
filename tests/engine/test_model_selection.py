"""A model is not rewarded for failing at a site, or for being evaluated on little data."""

import json
import math

import numpy as np
import pytest

from fedcore import metrics
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary, summarize
from fedcore.tasks import Evaluated, Trained
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

JOB = {
    "task.entrypoint": f"{__name__}:Site",
    "workers.replicas": 4,
    "quorum.percent": 100,
    "evaluation.metric": "rmse",
}
SECURE = {"security.secureAggregation.mode": "required"}
SIMULATED = {"simulation.clients": 4, "workers.replicas": 2}


class Site:
    """Version n has the weight n.

    Client 3 has most of the data, and the nth of the given errors. The others have an error of 0.4.
    """

    def __init__(self, context):
        self.parameters, self.is_large = context.parameters, context.index == 3

    def samples(self):
        return 10

    def eval_samples(self):
        return 0 if "no-validation" in self.parameters else 90 if self.is_large else 10

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 10)

    def evaluate(self, weights):
        error, size = (
            json.loads(self.parameters["errors"])[int(weights["w"][0])] if self.is_large else 0.4,
            self.eval_samples(),
        )
        pooled = "pooled" in self.parameters
        return Evaluated(
            size,
            {
                "rmse": metrics.rmse(np.zeros(size), np.full(size, error)) if pooled else error,
                "other": 1.0,
            },
        )


def run(folder, errors, options=None, *traits):
    parameters = {"errors": json.dumps(errors), **dict.fromkeys(traits, "yes")}
    spec = JOB | {"rounds": len(errors) - 1, "task.parameters": parameters} | (options or {})
    return run_job(Scenario(0, spec, Faults()), folder).summary


@pytest.mark.long
@pytest.mark.parametrize(
    ("failure", "traits"), [(math.nan, ["pooled"]), (math.nan, []), (math.inf, [])]
)
@pytest.mark.parametrize("options", [{}, SECURE, SIMULATED], ids=["plain", "secure", "simulated"])
def test_a_model_that_fails_at_one_site_reaches_no_target_and_is_not_the_best(
    tmp_path, options, failure, traits
):
    summary = run(
        tmp_path, [2.0, failure, 1.0, failure], options | {"evaluation.target": 0.5}, *traits
    )
    assert (summary["reason"], summary["best"]["round"], summary["metrics"]) == (
        "Completed",
        2,
        {"other": 1.0},
    )
    assert summary["metrics_failed"] == {"rmse": [1, 3]}
    assert (
        "left rounds 1, 3 without a value of rmse"
        in describe_caveats(RunSummary.from_json(summary))[0]
    )


def test_a_failed_evaluation_uses_up_patience(tmp_path):
    summary = run(tmp_path, [2.0, 1.0, math.nan, math.nan, 0.1, 0.1], {"evaluation.patience": 2})
    assert (summary["reason"], summary["rounds_completed"], summary["best"]["round"]) == (
        "NoImprovement",
        3,
        1,
    )


@pytest.mark.parametrize("options", [{}, SECURE, SIMULATED], ids=["plain", "secure", "simulated"])
def test_a_value_without_the_largest_site_is_not_compared(tmp_path, options):
    summary = run(tmp_path, [2.0, None, 1.0, 1.5], options | {"evaluation.target": 0.5})
    assert (summary["reason"], summary["best"]["round"], summary["rounds_not_compared"]) == (
        "Completed",
        2,
        [1],
    )
    assert describe_caveats(RunSummary.from_json(summary)) == [
        "rmse covers too little data in round 1 to compare it with earlier rounds"
    ]


def test_a_much_wider_evaluation_replaces_the_best_one(tmp_path):
    summary = run(tmp_path, [None, 2.0, 1.0, 1.5], {"evaluation.patience": 1})
    assert (summary["reason"], summary["best"]["round"]) == ("Completed", 2)


def test_a_metric_that_is_always_undefined_at_a_site_selects_the_model(tmp_path):
    summary = run(tmp_path, [None, None], {"evaluation.target": 0.5})
    assert (summary["reason"], summary["metrics_partial"]) == ("TargetReached", {"rmse": [30, 120]})


@pytest.mark.parametrize("field", ["target", "patience"])
@pytest.mark.parametrize(
    ("options", "traits", "rounds", "problem"),
    [
        pytest.param(
            {}, ["no-validation"], 0, "rmse, but no worker evaluates", id="known at the start"
        ),
        pytest.param(
            SIMULATED,
            ["no-validation"],
            2,
            "rmse, but no evaluation had a finite value",
            id="simulated",
        ),
        pytest.param(
            {"evaluation.metric": "loss"},
            [],
            2,
            "the last metrics were: other, rmse",
            id="another name",
        ),
    ],
)
def test_early_stopping_without_its_metric_fails_the_job(
    tmp_path, field, options, traits, rounds, problem
):
    summary = run(tmp_path, [1.0] * 3, options | {f"evaluation.{field}": 1}, *traits)
    assert (summary["phase"], summary["rounds_completed"]) == ("Failed", rounds)
    assert summary["message"].startswith(f"evaluation.{field} needs the metric")
    assert problem in summary["message"]


def evaluate_rounds(job, hard_site_losses):
    """Run a round for each loss of the small, hard site. None: it is late. The others have 0.1."""
    for index in range(4):
        job.register(index)
    if job.engine.version is None:
        job.ask(0)
        job.submit(0, 0, base="")
    for loss in hard_site_losses:
        number = [job.task(index).round for index in range(4)][-1]
        if loss is not None:
            job.submit(3, number, eval_samples=5, metrics={"loss": loss})
        for index in range(3):
            job.submit(index, number, eval_samples=50, metrics={"loss": 0.1})
        job.wait(1)
    return job.events("evaluated")


def test_a_round_without_a_small_hard_site_sets_no_record_even_after_a_restart(bottle):
    evaluation = {"metric": "loss", "patience": 2, "target": 0.11}
    job = bottle(4, rounds=20, quorum={"graceSeconds": 1}, evaluation=evaluation)
    evaluate_rounds(job, [9, None, 8])
    evaluated = evaluate_rounds(job.restarted(), [None, None, 7, 6])
    assert [event["best_version"] for event in evaluated] == [2, 2, 5, 6]


def test_selection_goes_on_without_a_site_that_is_gone_for_good(bottle):
    job = bottle(4, rounds=20, quorum={"graceSeconds": 1})
    evaluated = evaluate_rounds(job, [9, 8, *[None] * 6])
    assert [event["version"] for event in evaluated if "not_compared" in event] == [2, 3, 4, 5, 6]
    assert (evaluated[-1]["best_version"], evaluated[-1]["best_since_version"]) == (7, 7)


@pytest.mark.parametrize(("last_loss", "best"), [(8.5, 1), (7, 9)])
def test_the_best_model_of_all_sites_competes_again_when_the_site_returns(bottle, last_loss, best):
    job = bottle(4, rounds=20, quorum={"graceSeconds": 1})
    evaluate_rounds(job, [9, 8, *[None] * 7])
    assert job.engine._checkpoint(9)["retained"] == [1, 7]
    (last,) = evaluate_rounds(job.restarted(), [last_loss])
    assert (last["best_version"], last.get("best_since_version")) == (best, None)


@pytest.mark.parametrize("has_left", [False, True])
def test_the_result_says_if_the_final_metrics_lack_a_site(bottle, tmp_path, has_left):
    job = bottle(4, rounds=2, quorum={"roundTimeoutSeconds": 5})
    evaluate_rounds(job, [9, 8])
    for index in range(3 if has_left else 4):
        job.measure(index, job.task(index).round, loss=0.1)
    job.wait(5)
    caveats = " ".join(describe_caveats(summarize(job.records, run_dir=tmp_path)))
    assert ("only 3 of 4 workers have evaluated the final model" in caveats) == has_left
