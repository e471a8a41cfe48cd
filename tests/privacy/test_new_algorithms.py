"""An aggregation algorithm that is added as CONTRIBUTING.md describes, and never adds noise."""

import runpy

import numpy as np
import pytest
from pydantic import ValidationError

from fedcore.aggregation.algorithms import ALGORITHMS
from fedcore.aggregation.exact_mean import MeanPiece
from fedcore.aggregation.fedavg import WeightedMean
from fedcore.aggregation.tensors.dtypes import dtype_of
from fedcore.protocol.capabilities import Option
from fedcore.spec import Spec, compatibility
from tests.reference.compare import run
from tests.reference.jobs import Faults, Scenario, expand

PRIVATE = {"privacy": {"unit": "client", "epsilon": 1, "clip": 2.0}}


class MedianAccumulator:
    def __init__(self, base):
        self.base = base
        self.updates = []

    def add(self, *updates):
        self.updates += updates

    def pieces(self, *last):
        self.add(*last)
        for index, tensor in enumerate(self.base.layout.tensors):
            dtype = dtype_of(tensor)
            copies = [update.copy_values(tensor, 0, tensor.values) for update in self.updates]
            median = np.median([dtype.doubles(raw)[0] for raw in copies], axis=0)
            dtype.store(median, copies[0])
            yield MeanPiece(index, 0, copies[0])


class Median(WeightedMean):
    name = "median"
    keeps_updates = True

    def begin_mean(self, base, parameters, workspace, seed):
        return MedianAccumulator(base)


class OverconfidentMedian(Median):
    """Declares, wrongly, that it rules out nothing."""

    @property
    def option(self):
        return Option("aggregation.algorithm", (self.name,))


class ChildOfOverconfidentMedian(OverconfidentMedian):
    pass


def install(monkeypatch, algorithm):
    monkeypatch.setitem(ALGORITHMS, algorithm.name, algorithm)
    # The options are listed when their module is imported.
    options = runpy.run_path(compatibility.__file__)["JOB_OPTIONS"]
    monkeypatch.setattr(compatibility, "JOB_OPTIONS", options)


def run_median(options):
    spec = expand({"aggregation.algorithm": "median"} | options)
    spec["task.parameters"] = {"traits": "", "odd": ""}
    record, _ = run(Scenario(0, spec, Faults()))
    return record


@pytest.mark.parametrize("algorithm", [Median(), ChildOfOverconfidentMedian()])
@pytest.mark.parametrize(
    "parts",
    [
        PRIVATE,
        {"security": {"secureAggregation": {"mode": "required"}}},
        {"workload": {"policy": "balanced"}},
    ],
)
def test_an_algorithm_inherits_no_permission(monkeypatch, algorithm, parts):
    install(monkeypatch, algorithm)
    spec = {"task": {"entrypoint": "a:b"}, "rounds": 1, "workers": {"replicas": 4}}
    spec["aggregation"] = {"algorithm": "median"}
    Spec.model_validate(spec)
    with pytest.raises(ValidationError, match=r"cannot be used with") as refusal:
        Spec.model_validate(spec | parts)
    assert "aggregation.algorithm median" in str(refusal.value)


def test_the_median_works_without_privacy(monkeypatch):
    install(monkeypatch, Median())
    assert run_median({}).summary["phase"] == "Succeeded"


@pytest.mark.parametrize("optimizer", [{}, {"aggregation.serverOptimizer": "fedavgm"}])
def test_a_private_round_without_noise_is_not_committed(monkeypatch, optimizer):
    install(monkeypatch, OverconfidentMedian())
    record = run_median({"privacy.unit": "client", "privacy.epsilon": 1} | optimizer)
    assert (record.summary["phase"], record.summary["rounds_completed"]) == ("Failed", 0)
    assert "has added no noise" in record.summary["message"]
    assert "epsilon" not in record.summary
    assert not [event for event in record.events if event.get("epsilon")]
    versions = [
        event["version"] for event in record.events if event["event"] == "checkpoint_written"
    ]
    assert (versions, record.ledger) == ([0], [])
