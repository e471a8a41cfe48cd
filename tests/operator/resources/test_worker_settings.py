"""``workers.resources`` and ``workers.env`` in pods, and under the administrator's rules."""

import json
import re

import pytest

from fedcore_operator.controller.admission import pod_refusal
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.pods import resolve_images, worker_pod
from support.operator_objects import SETTINGS, make_job, make_settings

GPU = {"workers.resources": {"limits": {"nvidia.com/gpu": 1}}}
SECRET = {"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "private", "key": "k"}}}


def container(amount, *names):
    return {
        "resources": {"limits": {f"example.com/{name}": amount for name in names}},
        "env": [{"name": name, "value": str(amount)} for name in names],
    }


def test_the_more_specific_setting_wins():
    settings = make_settings({"workers": container(1, "a", "b", "c", "d")})
    template = {"spec": {"containers": [{"name": "worker", **container(2, "b", "c", "d")}]}}
    data = [{"indexes": "0", "resources": container(4, "d")["resources"]}]
    own = container(3, "c", "d")
    job = make_job({"workers": {"replicas": 1, "template": template, "data": data, **own}})
    (worker,) = worker_pod(job, settings, resolve_images(job, settings), 0, 1)["spec"]["containers"]
    assert [worker["resources"]["limits"][f"example.com/{name}"] for name in "abcd"] == [1, 2, 3, 4]
    variables = {entry["name"]: entry.get("value") for entry in worker["env"]}
    assert [variables[name] for name in "abcd"] == ["1", "2", "3", "3"]


def test_the_coordinator_does_not_learn_the_variables():
    job = make_job({"workers.env": [{"name": "A", "value": "b"}]})
    assert "env" not in json.loads(job_input(job, (), None))["spec"]["workers"]


@pytest.mark.parametrize(
    ("changes", "rules", "refusal"),
    [
        (GPU, {"templates": "placement"}, None),
        (GPU, {"templates": "none"}, "spec.workers.resources: .* jobs.templates=none"),
        ({"workers.env": [{"name": "A"}]}, {"templates": "none"}, "spec.workers.env: .* forbidden"),
        ({"workers.env": [{"name": "A"}]}, {"templates": "placement"}, "jobs.allowed.variables"),
        (
            {"workers.env": [{"name": "A"}]},
            {"templates": "placement", "allowed_variables": ("A",)},
            None,
        ),
        ({"workers.env": [SECRET]}, {}, "private is forbidden; jobs.allowed.secrets"),
        ({"workers.env": [SECRET]}, {"allowed_secrets": ("private",)}, None),
        ({"workers.env": [{"name": "FEDCORE_INDEX"}]}, {}, "set by the operator"),
        ({"workers.resources": {"limits": {"memory": "4GB"}}}, {}, "not a Kubernetes quantity"),
        ({"workers.resources": {"limits": {"memory": "1.5Gi", "cpu": 0.5}}}, {}, None),
        ({"workers.template": {"spec": {"nodeselector": {}}}}, {}, 'mean "nodeSelector"'),
        ({"workers.template": {"spec": {"serviceAccount": "default", "nodeName": "a"}}}, {}, None),
        ({"workers.resources": {"limits": {"gpu": 1}}}, {}, "such as nvidia.com/gpu"),
        ({"workers.template": {"nodeSelector": {}}}, {}, "template.spec.nodeSelector"),
        ({"workers.resources": {"nvidia.com/gpu": 1}}, {}, "put it below limits"),
        (
            {"workers.template": {"spec": {"containers": [{"name": "pytorch"}]}}},
            {},
            "no container is called worker",
        ),
    ],
)
def test_they_obey_the_rules_for_templates(changes, rules, refusal):
    result = pod_refusal(make_job(changes), SETTINGS.model_copy(update=rules))
    if refusal is None:
        assert result is None
    else:
        assert re.search(refusal, result.message)
