"""Merging pod templates, and what they must not contain."""

import pytest

from fedcore_operator.resources.template_merge import strategic_merge
from support.operator_objects import make_spec, template_problems


@pytest.mark.parametrize(
    ("default", "user", "expected"),
    [
        pytest.param(
            {"a": 1, "b": 2}, {"b": 3, "c": 4}, {"a": 1, "b": 3, "c": 4}, id="the user's value wins"
        ),
        pytest.param(
            {"a": {"b": 1}}, {"a": {"c": 2}}, {"a": {"b": 1, "c": 2}}, id="maps are merged"
        ),
        pytest.param(
            {"args": ["a"]}, {"args": ["b"]}, {"args": ["b"]}, id="other lists are replaced"
        ),
        pytest.param(
            {"containers": [{"name": "w", "image": "i"}]},
            {"containers": [{"name": "x"}, {"name": "w", "tty": True}]},
            {"containers": [{"name": "w", "image": "i", "tty": True}, {"name": "x"}]},
            id="containers by name",
        ),
        pytest.param(
            {"env": [{"name": "A", "value": "1"}]},
            {"env": [{"name": "A", "valueFrom": {}}]},
            {"env": [{"name": "A", "valueFrom": {}}]},
            id="variables are replaced",
        ),
        pytest.param(
            {"volumes": [{"name": "tmp", "emptyDir": {}}]},
            {"volumes": [{"name": "tmp", "nfs": {}}]},
            {"volumes": [{"name": "tmp", "nfs": {}}]},
            id="volumes are replaced",
        ),
        pytest.param(
            {"volumeMounts": [{"name": "a", "mountPath": "/x", "readOnly": True}]},
            {"volumeMounts": [{"name": "b", "mountPath": "/x"}, {"name": "a", "mountPath": "/y"}]},
            {"volumeMounts": [{"name": "b", "mountPath": "/x"}, {"name": "a", "mountPath": "/y"}]},
            id="mounts by path",
        ),
        pytest.param(
            {"tolerations": [{"key": "k", "effect": "e", "tolerationSeconds": 60}]},
            {
                "tolerations": [
                    {"key": "k", "effect": "e", "tolerationSeconds": 5},
                    {"key": "k", "effect": "f"},
                ]
            },
            {
                "tolerations": [
                    {"key": "k", "effect": "e", "tolerationSeconds": 5},
                    {"key": "k", "effect": "f"},
                ]
            },
            id="tolerations by key and effect",
        ),
        pytest.param(
            {"readinessProbe": {"exec": {}, "periodSeconds": 5}},
            {"readinessProbe": {"httpGet": {}}},
            {"readinessProbe": {"httpGet": {}}},
            id="a probe of another type is replaced",
        ),
        pytest.param({"a": {"b": 1}}, {"a": None}, {"a": None}, id="null"),
    ],
)
def test_strategic_merge(default, user, expected):
    before = repr(default), repr(user)
    assert strategic_merge(default, user) == expected
    assert (repr(default), repr(user)) == before


def containers(**fields):
    return {"spec": {"containers": [{"name": "worker", **fields}]}}


@pytest.mark.parametrize(
    ("template", "message"),
    [
        pytest.param(
            {"status": {}}, "spec.workers.template.status: unknown field", id="unknown field"
        ),
        pytest.param({"spec": []}, "template.spec: must be a mapping", id="spec is a list"),
        pytest.param(
            {"spec": {"restartPolicy": "Always"}},
            "spec.restartPolicy: set by the operator",
            id="restartPolicy",
        ),
        pytest.param(
            {"spec": {"hostname": "x"}}, "spec.hostname: set by the operator", id="hostname"
        ),
        pytest.param(
            {"spec": {"subdomain": "x"}}, "spec.subdomain: set by the operator", id="subdomain"
        ),
        pytest.param({"metadata": {"name": "x"}}, "metadata.name: set by the operator", id="name"),
        pytest.param(
            {"metadata": {"labels": {"fedcore.dev/job": "x"}}},
            "labels: fedcore.dev/job is reserved",
            id="label",
        ),
        pytest.param(
            {"metadata": {"annotations": {"fedcore.dev/x": "x"}}},
            "annotations: fedcore.dev/x is reserved",
            id="annotation",
        ),
        pytest.param(
            {"metadata": {"labels": []}},
            "metadata.labels: must be a mapping",
            id="labels are a list",
        ),
        pytest.param({"metadata": None}, "metadata: must be a mapping", id="metadata is null"),
        pytest.param(
            {"spec": {"containers": {}}},
            "spec.containers: must be a list",
            id="containers are a mapping",
        ),
        pytest.param(
            {"spec": {"containers": ["x"]}},
            "spec.containers: must be a list of mappings",
            id="container is a string",
        ),
        pytest.param(
            {"spec": {"volumes": [{"name": "fedcore-run"}]}},
            "the name fedcore-run is reserved",
            id="volume",
        ),
        pytest.param(
            containers(env=[{"name": "FEDCORE_INDEX"}]),
            "FEDCORE_INDEX is set by the operator",
            id="variable",
        ),
        pytest.param(
            containers(env={}), "containers[0].env: must be a list", id="env is a mapping"
        ),
        pytest.param(
            containers(resources=[{"limits": {}}]),
            "containers[0].resources: must be a mapping",
            id="resources are a list",
        ),
        pytest.param(
            containers(resources={"limits": 2}),
            "containers[0].resources.limits: must be a mapping",
            id="limits are a number",
        ),
        pytest.param(
            containers(volumeMounts=[{"mountPath": "/etc/fedcore/x"}]),
            "/etc/fedcore/x is reserved",
            id="mount",
        ),
        pytest.param(
            containers(volumeMounts=[{"mountPath": "//run/./fedcore"}]),
            "is reserved for the operator",
            id="mount, written differently",
        ),
    ],
)
def test_template_problems(template, message):
    (problem,) = template_problems(make_spec({"workers.template": template}))
    assert message in problem


@pytest.mark.parametrize(
    "template",
    [
        pytest.param({}, id="empty"),
        pytest.param(
            {"metadata": {"labels": {"team": "a"}}, "spec": {"nodeSelector": {"a": "b"}}},
            id="labels and node selector",
        ),
        pytest.param(
            containers(env=[{"name": "FEDCORE_DATA", "value": "/d"}, {"name": "A"}]),
            id="other variables",
        ),
        pytest.param(
            {
                "spec": {
                    "containers": [
                        {"name": "worker"},
                        {"name": "other", "env": [{"name": "FEDCORE_INDEX"}]},
                    ]
                }
            },
            id="variables of a sidecar",
        ),
        pytest.param(
            containers(volumeMounts=[{"mountPath": "/etc/fedcorex"}, {"mountPath": "/data"}]),
            id="similar path",
        ),
    ],
)
def test_valid_templates(template):
    assert template_problems(make_spec({"workers.template": template})) == []


def test_data_mounts_and_claims_are_checked_too():
    data = [{"indexes": "0", "claimName": "a", "mountPath": "/var/lib/fedcore/data"}]
    claim = {"metadata": {"name": "x"}, "spec": []}
    problems = template_problems(
        make_spec({"workers.data": data, "coordinator.checkpoint.volumeClaimTemplate": claim})
    )
    assert [problem.split(":")[0] for problem in problems] == [
        "spec.workers.data[0].mountPath",
        "spec.coordinator.checkpoint.volumeClaimTemplate.metadata.name",
        "spec.coordinator.checkpoint.volumeClaimTemplate.spec",
    ]
