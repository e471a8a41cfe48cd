"""``task.analysis`` stands for a task, a strategy and enough rounds."""

import pytest
import yaml

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.loading import InvalidJobError, dump_job, parse_job
from fedcore.tasks.entrypoint import load_entrypoint
from fedcore_studies.analyses.boosting.analysis import Boosting
from fedcore_studies.analyses.boosting.tree_growing_strategy import SETUP_ROUNDS
from fedcore_studies.disclosure_level import is_built_in


def parse(**spec):
    head = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "study"},
    }
    return parse_job(head | {"spec": {"workers": {"replicas": 3}} | spec}, "job.yaml")


@pytest.mark.parametrize(
    ("name", "evaluates"), [*((name, False) for name in BUILT_IN_ANALYSES), ("boosting", True)]
)
def test_an_analysis_is_named_once_and_its_job_can_be_written_and_read(name, evaluates):
    job = parse(
        task={"analysis": name, "initialWeights": "model"},
        workers={"replicas": 3, "evaluators": 3 * evaluates},
    )
    assert is_built_in(job.spec.task.worker_entrypoint)
    assert (
        (job.spec.rounds, job.spec.strategy) == (0, None)
        if evaluates
        else load_entrypoint(job.spec.strategy.entrypoint)
    )
    assert parse_job(yaml.safe_load(dump_job(job)), "again").spec == job.spec


@pytest.mark.parametrize(
    ("task", "strategy", "trees"), [({}, {}, 100), ({"maxDepth": "3"}, {"trees": "7"}, 7)]
)
def test_boosting_gets_the_rounds_that_it_may_need(task, strategy, trees):
    task = task | {"target": "y", "objective": "binary", "features": "x"}
    spec = parse(
        task={"analysis": "boosting", "parameters": task},
        study={"codebook": {"variables": {"x": {}, "y": {}}}},
        strategy={"parameters": strategy, "methods": ["train"]},
    ).spec
    assert (load_entrypoint(spec.strategy.entrypoint), spec.strategy.parameters) == (
        Boosting.strategy,
        strategy,
    )
    assert spec.rounds == SETUP_ROUNDS + trees * Boosting(spec.task_parameters).options.max_depth


@pytest.mark.parametrize(
    ("spec", "problem"),
    [
        ({"task": {"analysis": "regression", "entrypoint": "a:b"}}, "exactly one"),
        (
            {"task": {"analysis": "regression"}, "strategy": {"entrypoint": "a:b"}},
            "brings its own strategy",
        ),
        ({"task": {"analysis": "regression"}, "aggregation": {"clipNorm": 1}}, "clipNorm"),
        ({"task": {"entrypoint": "a:b"}}, "spec.rounds: missing"),
        (
            {"task": {"entrypoint": "a:b"}, "rounds": 1, "strategy": {}},
            "spec.strategy.entrypoint: missing",
        ),
    ],
)
def test_contradictions_and_gaps_are_refused(spec, problem):
    with pytest.raises(InvalidJobError, match=problem):
        parse(**spec)
