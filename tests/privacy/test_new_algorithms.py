"""An aggregation algorithm that is added as CONTRIBUTING.md describes cannot skip a protection."""

import runpy

import pytest
from pydantic import ValidationError

from fedcore.aggregation.algorithms import ALGORITHMS
from fedcore.aggregation.interface import SingleUpdateAlgorithm
from fedcore.spec import Spec, compatibility
from tests.reference.compare import run
from tests.reference.jobs import Faults, Scenario, expand, nest

PRIVATE = {"privacy.unit": "client", "privacy.epsilon": 1, "privacy.clip": 2.0}
MASKED = {"security.secureAggregation.mode": "required"}


class Maximum(SingleUpdateAlgorithm):
    name = "maximum"

    def __init__(self):
        self.calls = 0

    def combine(self, updates, parameters, seed):
        self.calls += 1
        return updates.by_coordinate(lambda values: values.max(axis=0))


@pytest.fixture
def unlisted(monkeypatch):
    """An algorithm of whose needs the job's validation does not know."""
    monkeypatch.setitem(ALGORITHMS, Maximum.name, Maximum())
    return ALGORITHMS[Maximum.name]


@pytest.fixture
def algorithm(unlisted, monkeypatch):
    # The options are listed when their module is imported.
    options = runpy.run_path(compatibility.__file__)["JOB_OPTIONS"]
    monkeypatch.setattr(compatibility, "JOB_OPTIONS", options)
    return unlisted


def run_maximum(options):
    spec = expand({"aggregation.algorithm": "maximum"} | options)
    spec["task.parameters"] = {"traits": "", "odd": ""}
    record, _ = run(Scenario(0, spec, Faults()))
    return record


@pytest.mark.usefixtures("algorithm")
@pytest.mark.parametrize("name", ["maximum", "median"])
@pytest.mark.parametrize("options", [PRIVATE, MASKED, {"workload.policy": "balanced"}])
def test_it_is_refused_with_options_that_it_does_not_name(name, options):
    job = {"task.entrypoint": "a:b", "rounds": 1, "workers.replicas": 4}
    job["aggregation.algorithm"] = name
    Spec.model_validate(nest(job))
    with pytest.raises(ValidationError, match=r"cannot be used with") as refusal:
        Spec.model_validate(nest(job | options))
    assert f"aggregation.algorithm {name}" in str(refusal.value)


def test_it_works_without_privacy(algorithm):
    assert run_maximum({}).summary["phase"] == "Succeeded"
    assert algorithm.calls == 3


@pytest.mark.parametrize("protection", [PRIVATE, MASKED])
@pytest.mark.parametrize("optimizer", [{}, {"aggregation.serverOptimizer": "fedavgm"}])
def test_it_gets_no_update_even_if_validation_lets_the_job_pass(unlisted, protection, optimizer):
    record = run_maximum(protection | optimizer)
    assert (record.summary["phase"], record.summary["rounds_completed"]) == ("Failed", 0)
    assert "maximum needs each update, but this job protects them" in record.summary["message"]
    assert (unlisted.calls, record.ledger) == (0, [])
    assert "epsilon" not in record.summary
