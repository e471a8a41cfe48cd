"""A result says which data it covers, and whether it has noise."""

import numpy as np
import pytest

from fedcore import metrics
from fedcore.protocol.run_files import EVENTS
from fedcore.reporting.model_sections import model_sections
from fedcore.reporting.run_history import RunHistoryBuilder
from fedcore.reporting.views.final_message import final_lines
from fedcore.runs.event_reader import read_events
from fedcore.runs.summary import RunSummary
from fedcore.tasks import Evaluated, Trained
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

JOB = {
    "rounds": 3,
    "task.entrypoint": f"{__name__}:Site",
    "workers.replicas": 4,
    "quorum.percent": 100,
}


class Site:
    def __init__(self, context):
        self.context, self.labels = context, np.arange(20) % 2 * (context.index != 1)

    def samples(self):
        return 0 if self.context.parameters.get("empty") == str(self.context.index) else 20

    def eval_samples(self):
        return 20

    def private_batch_size(self):
        return 10 * self.context.private

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        return Trained(weights if work.private else {"w": weights["w"] + 1}, 20)

    def evaluate_records(self, weights):
        return {"accuracy": np.ones(20)}

    def evaluate(self, weights):
        index, logits = self.context.index, 2.0 * self.labels - 1
        values = {
            "score": index if weights["w"] == 1 else -1,
            "index": index,
            "private": float(self.context.private),
        }
        values["roc_auc"] = metrics.roc_auc(self.labels, logits, from_logits=True)
        optional = {"f1": metrics.f1(self.labels, logits, from_logits=True), "number": 1.0}
        name = self.context.parameters.get("optional")
        return Evaluated(20, values | ({name: optional[name]} if name and index else {}))


def run(folder, options):
    """Return the summary, the final message, and the tables of the report by title."""
    summary, builder = (
        run_job(Scenario(0, JOB | options, Faults()), folder).summary,
        RunHistoryBuilder(),
    )
    for event in read_events(folder / "run" / EVENTS):
        builder.feed(event)
    tables = {
        table.title: table
        for section in model_sections(RunSummary.from_json(summary), builder.history(), {}, {})
        for table in section.lead
    }
    return summary, "\n".join(final_lines(RunSummary.from_json(summary), [])), tables


@pytest.mark.long
@pytest.mark.parametrize(("mode", "name"), [("off", "f1"), ("required", "number")])
def test_a_metric_that_only_some_sites_report(tmp_path, mode, name):
    summary, message, tables = run(
        tmp_path, {"security.secureAggregation.mode": mode, "task.parameters": {"optional": name}}
    )
    assert "roc_auc" in summary["metrics_pooled"]
    assert summary["metrics_partial"] == {name: [60, 80]}, (
        "the site with one class counts in the pooled AUC"
    )
    assert f"{name} covers only 60 of the 80 evaluated samples" in message
    assert f"{name} covers only 60 samples" in tables["Metrics"].note
    assert "for the others" not in message
    assert "noise" not in message


@pytest.mark.long
def test_noise_is_labeled_and_an_evaluator_knows_of_it_but_adds_none(tmp_path):
    privacy = {"privacy.epsilon": 5.0, "privacy.metrics": [{"name": "accuracy", "max": 1}]}
    summary, message, tables = run(tmp_path, privacy | {"workers.evaluators": 1})
    assert summary["metrics"]["test_private"] == 1
    assert "accuracy: averaged over the workers' own values with noise" in message
    assert {row[-1] for row in tables["Metrics"].rows} == {"mean of sites with noise", "test set"}
    assert "differential privacy" in tables["Metrics"].note
    assert [row[0] for row in tables["Results by site"].rows[2:]] == [
        "worker-2 (with noise)",
        "worker-3 (test set)",
    ]


@pytest.mark.parametrize(
    ("sampling", "holders"),
    [
        ({"quorum.workersPerRound": 2}, "2 of 4 workers"),
        (
            {"simulation.clients": 4, "simulation.clientsPerRound": 2, "workers.replicas": 1},
            "2 of 4 simulated clients",
        ),
    ],
)
def test_a_best_value_from_a_sample(tmp_path, sampling, holders):
    _, message, tables = run(
        tmp_path, sampling | {"evaluation.metric": "score", "evaluation.mode": "max"}
    )
    for text in (message, tables["Metrics"].note):
        assert f"value covers only {holders} and 40 of 80 samples, so it may not hold" in text


@pytest.mark.parametrize(("target", "is_missed"), [(1.5, False), (1.6, True)])
def test_a_target_that_a_sample_has_reached_is_compared_with_the_final_evaluation(
    tmp_path, target, is_missed
):
    options = {
        "quorum.workersPerRound": 1,
        "evaluation.metric": "index",
        "evaluation.mode": "max",
        "evaluation.target": target,
    }
    summary, message, _ = run(tmp_path, options | {"rounds": 20})
    assert (summary["reason"], summary["metrics"]["index"]) == ("TargetReached", 1.5)
    warning = (
        "the final model misses the target: index is 1.5 in its final evaluation on 80 samples; "
        "it had reached the target on 20"
    )
    assert (warning in message) == is_missed


def test_a_simulated_client_without_training_samples_does_not_evaluate(tmp_path):
    _, message, tables = run(
        tmp_path,
        {"simulation.clients": 4, "workers.replicas": 1, "task.parameters": {"empty": "0"}},
    )
    assert "validated on 3 simulated clients, not on those without training samples" in message
    assert "Clients without training samples do not evaluate" in tables["Metrics"].note
