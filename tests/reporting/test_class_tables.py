"""What a job with metrics by class reports, and which model it chooses."""

import numpy as np
import pytest

from fedcore import metrics
from fedcore.reporting.class_tables import class_tables
from fedcore.reporting.views.final_message import final_lines
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary
from fedcore.tasks import Evaluated, Trained
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

ORGANS = ["liver", "tumor"]


class Site:
    """The distances fall with each round, but from version 2 on, site 0 misses a tumor.

    Site 2 has no tumors.
    """

    def __init__(self, context):
        self.index = context.index
        self.is_swapped = "swap" in context.parameters and context.index == 1

    def samples(self):
        return 12

    eval_samples = samples

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 12)

    def evaluate(self, weights):
        version = weights["w"][0]
        distances = np.full((12, 2), [10 - version, 20 - version])
        if self.index == 2:
            distances[:, 1] = np.nan
        if self.index == 0 and version >= 2:
            distances[0, 1] = np.inf
        names = ORGANS[::-1] if self.is_swapped else ORGANS
        return Evaluated(12, {"hd95": metrics.by_class(distances, names)})


def run(folder, rounds, options):
    spec = {
        "rounds": rounds,
        "task.entrypoint": f"{__name__}:Site",
        "workers.replicas": 3,
        "quorum.percent": 100,
    }
    return RunSummary.model_validate(run_job(Scenario(0, spec | options, Faults()), folder).summary)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [{}, {"security.secureAggregation.mode": "required"}, {"simulation.clients": 3}],
    ids=["plain", "masked", "simulated"],
)
def test_a_model_that_misses_a_lesion_is_not_the_best(tmp_path, options):
    summary = run(tmp_path, 3, options)
    assert (summary.metrics, summary.best.round) == ({"hd95": 12}, 1)
    assert describe_caveats(summary) == [
        "hd95 has wide bounds or leaves out infinite values in rounds 2, 3, so the best model "
        "ignores it",
        "hd95 leaves out the cases where it is infinite, such as missed ones (tumor: 1)",
    ]
    [table] = class_tables(summary)
    assert table.head == ["class", "hd95", "patients", "cases", "infinite"]
    assert table.rows == [["liver", "7.000", "36", "36", ""], ["tumor", "17.000", "24", "24", "1"]]
    assert "  Classes hd95: liver 7.000, tumor 17.000" in final_lines(summary, [])


class Alarmist(Site):
    """Finds a tumor in every case, although only half of its 12 have one."""

    claimed = 12

    def evaluate(self, weights):
        true = np.tile([[1, 1], [0, 0]], (6, 1))
        return Evaluated(
            self.claimed, {"dice": metrics.dice(true, true * 0 + 1, labels={1: "tumor"})}
        )


class Miscounting(Alarmist):
    claimed = 20


@pytest.mark.long
def test_a_perfect_score_shows_its_false_alarms(tmp_path):
    summary = run(tmp_path, 1, {"task.entrypoint": f"{__name__}:Alarmist"})
    assert "  Classes dice: tumor 1.000 (18 false alarms)" in final_lines(summary, [])


@pytest.mark.long
def test_a_score_that_lacks_cases_is_withheld(tmp_path, capfd):
    summary = run(tmp_path, 1, {"task.entrypoint": f"{__name__}:Miscounting"})
    assert summary.metrics is None
    assert "it has 12 cases for 20 samples" in capfd.readouterr().err


@pytest.mark.long
def test_a_site_without_a_class_causes_no_warning(tmp_path):
    summary = run(tmp_path, 1, {})
    assert (summary.metrics, describe_caveats(summary)) == ({"hd95": 14}, [])


@pytest.mark.long
def test_classes_that_differ_between_workers_are_named_as_the_cause(tmp_path):
    summary = run(tmp_path, 1, {"task.parameters": {"swap": "yes"}})
    [caveat] = describe_caveats(summary)
    assert caveat.startswith("hd95 could not be pooled, because the workers' classes differ")
