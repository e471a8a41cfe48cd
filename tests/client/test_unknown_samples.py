"""Whole jobs whose task learns its sample counts only by training and evaluating."""

import numpy as np
import pytest

from fedcore.tasks import Evaluated, Trained
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, expand

SIMULATED = {"workers.replicas": 2, "simulation.clients": 4}


class Late:
    """Client i has 10 * (i + 1) samples of the value i, so the weighted mean of four clients
    is 2.
    """

    def __init__(self, context):
        self.index = context.index

    def samples(self):
        return None

    eval_samples = samples

    def initial_weights(self, _seed):
        return {"mean": np.zeros(1)}

    def train(self, _weights, _work):
        return Trained({"mean": np.full(1, float(self.index))}, 10 * (self.index + 1))

    def evaluate(self, _weights):
        return Evaluated(10 * (self.index + 1), {"loss": float(self.index)})


def run(folder, options):
    spec = expand(
        {"task.entrypoint": "tests.client.test_unknown_samples:Late", "rounds": 2, **options}
    )
    return run_job(Scenario(0, spec, Faults()), folder)


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [{}, {"security.secureAggregation.mode": "required"}, {"workers.sites": True}, SIMULATED],
    ids=["plain", "secure", "sites", "simulated"],
)
def test_the_counts_of_the_reports_are_the_weights(tmp_path, options):
    record = run(tmp_path, options)
    assert (record.model["mean"][0], record.summary["metrics"]["loss"]) == pytest.approx((2, 2))


def test_max_samples_applies_to_each_update(tmp_path):
    record = run(tmp_path, {"workers.maxSamples": 30, "quorum.percent": 75})
    assert record.model["mean"][0] == pytest.approx(80 / 60)
