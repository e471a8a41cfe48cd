"""Disruption budget of the workers."""

import pytest

from fedcore_operator.api.names import INDEX_LABEL
from fedcore_operator.resources.disruption_budget import worker_budget
from support.operator_objects import make_job


@pytest.mark.parametrize(
    ("replicas", "percent", "available"),
    [
        pytest.param(8, 75, 6, id="quorum"),
        pytest.param(8, 100, 7, id="one at a time, although the quorum is 100 %"),
        pytest.param(1, 100, 0, id="single worker"),
    ],
)
def test_worker_budget(replicas, percent, available):
    _check(make_job({"workers.replicas": replicas, "quorum.percent": percent}), available)


def test_sites_have_no_pods_to_evict():
    _check(
        make_job(
            {
                "workers.replicas": 4,
                "security.secureAggregation.mode": "off",
                "workers.sites": [{"name": "a", "indexes": "0-2"}],
            }
        ),
        0,
    )


def _check(job, available):
    assert worker_budget(job)["spec"] == {
        "minAvailable": available,
        "unhealthyPodEvictionPolicy": "AlwaysAllow",
        "selector": {"matchLabels": {"fedcore.dev/job": "mnist", "fedcore.dev/role": "worker"}},
    }


def test_evaluators_are_not_covered():
    budget = worker_budget(
        make_job({"workers.replicas": 6, "workers.evaluators": 2, "quorum.percent": 50})
    )["spec"]
    assert budget["minAvailable"] == 2
    assert budget["selector"]["matchExpressions"] == [
        {"key": INDEX_LABEL, "operator": "NotIn", "values": ["4", "5"]}
    ]
