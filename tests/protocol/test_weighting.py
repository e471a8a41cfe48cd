"""The weight of an update, and what it means for the model."""

import numpy as np
import pytest

from fedcore.protocol.messages import MAX_SAMPLES, UpdateReport
from fedcore.protocol.weighting import UpdateWeighting
from fedcore.tasks import Trained
from tests.reference.compare import run
from tests.reference.jobs import Faults, Scenario, expand, is_accepted
from tests.reference.task import process

BALANCED = {"workload.policy": "balanced"}
MASKED = {"security.secureAggregation.mode": "required"}
EQUAL = {"aggregation.weighting": "equal"}


@pytest.mark.parametrize(
    ("is_equal", "min_fraction", "samples", "fraction", "weight"),
    [
        pytest.param(False, 0.1, 100, 1, 100, id="full work"),
        pytest.param(False, 0.1, 100, 0.25, 200, id="partial work"),
        pytest.param(False, 0.25, 100, 0, 200, id="a claim below the minimum"),
        pytest.param(False, 1, 100, 0.25, 100, id="a claim in a fixed job"),
        pytest.param(False, 1e-5, MAX_SAMPLES, 0, MAX_SAMPLES, id="no overflow"),
        pytest.param(True, 1, 100, 1, 1, id="equal"),
        pytest.param(True, 0.1, 100, 1, 4096, id="equal, full work"),
        pytest.param(True, 0.1, 100, 0.9, 4318, id="equal, nearly full work"),
    ],
)
def test_weight(is_equal, min_fraction, samples, fraction, weight):
    report = UpdateReport(base="", samples=samples, fraction=fraction)
    assert UpdateWeighting(is_equal, min_fraction).weight(report) == weight


class Converging:
    """Reaches its optimum in the first of seven batches. Client 0 has 90% of the data."""

    def __init__(self, context):
        self.index = context.index

    def samples(self):
        return 100 if self.index else 2700

    def initial_weights(self, _seed):
        return {"shared": np.zeros(1), "own": np.zeros(4)}

    def train(self, _weights, work):
        for batch in range(1, 8):
            process.get().spend(self.index, work.round, 1 / 7)
            work.report(batch / 7)
            if work.should_stop():
                break
        return Trained({"shared": np.full(1, 3.0), "own": np.eye(4)[self.index]}, self.samples())


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "large_weight"),
    [
        pytest.param({}, 27 / (1 / 7) ** 0.5, id="plain"),
        pytest.param(MASKED, 27 / (4 / 7) ** 0.5, id="masked"),
        pytest.param(MASKED | EQUAL, 1 / (4 / 7) ** 0.5, id="masked and equal"),
        pytest.param({"workers.sites": True}, 27 / 0.6**0.5, id="a site reports tenths"),
    ],
)
def test_a_large_slow_site_cannot_push_the_model_beyond_the_local_ones(
    options, large_weight, monkeypatch
):
    policy = {"datasets": {"all": {"minCount": 1}}, "limits": {"rounds": 3}}
    monkeypatch.setattr("tests.reference.harness.site_policy", lambda _: policy)
    spec = expand(BALANCED | options) | {"task.entrypoint": f"{__name__}:Converging"}
    record, _ = run(Scenario(0, spec, Faults(slow={(0, number): 70.0 for number in (1, 2, 3)})))

    assert record.model["shared"] == 3
    shares = np.array([large_weight, 1, 1, 1]) / (large_weight + 3)
    assert record.model["own"] == pytest.approx(shares, abs=1e-4)
    reported = [worker["effective_share"] for worker in record.summary["participation"].values()]
    assert reported == pytest.approx(shares, abs=1e-4)


@pytest.mark.parametrize("options", [{}, EQUAL, EQUAL | MASKED | {"transport.compression": True}])
def test_full_work_gives_the_bytes_of_a_fixed_job(options):
    def model(policy):
        spec = expand(options | policy)
        spec["task.parameters"] = {"traits": "buffers dtypes large", "odd": ""}
        record, _ = run(Scenario(0, spec, Faults()))
        return {name: tensor.tobytes() for name, tensor in record.model.items()}

    # The task has ten batches, so it cannot stop between 0.95 epochs and the end.
    assert model(BALANCED | {"workload.minEpochs": 0.95}) == model({})


def test_an_algorithm_that_ignores_weights_is_refused():
    trimmed = {"aggregation.algorithm": "trimmedmean"}
    assert is_accepted(trimmed)
    assert not is_accepted(trimmed | BALANCED)
