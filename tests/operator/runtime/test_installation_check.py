"""``helm test``: its verdict on the operator, where it tries a profile, and the pod that it does so
with.
"""

import asyncio

import pytest

from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import OPERATOR_LABELS
from fedcore_operator.api.profiles import with_bucket
from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_operator.resources.network_policy import dns_rule
from fedcore_operator.resources.preflight import preflight_job, preflight_manifests
from fedcore_operator.runtime.installation_check import (
    _results,
    check_installation,
    check_operator,
    namespace_for,
)
from support.operator_objects import UID, make_settings

READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
CRASHING = {
    "phase": "Running",
    "conditions": [{"type": "Ready", "status": "False"}],
    "containerStatuses": [
        {"state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}}}
    ],
}
ITSELF = {"metadata": {"name": "fedcore-check", "labels": OPERATOR_LABELS}, "status": READY}


def operator(status, **metadata):
    return {
        "metadata": {
            "name": "fedcore-1",
            "labels": {**OPERATOR_LABELS, "pod-template-hash": "1"},
            **metadata,
        },
        "status": status,
    }


@pytest.mark.parametrize(
    ("pods", "level", "words"),
    [
        pytest.param([operator(READY)], "ok", "is ready", id="ready"),
        pytest.param(
            [operator(CRASHING)],
            "error",
            "(CrashLoopBackOff: back-off 10s); see `kubectl logs fedcore-1 -n own`",
            id="crashing",
        ),
        pytest.param([], "error", "has no pod", id="only the pod of the test"),
        pytest.param(
            [operator(READY, deletionTimestamp="now")], "error", "has no pod", id="being deleted"
        ),
    ],
)
def test_the_operator_must_be_ready(pods, level, words):
    result = check_operator([ITSELF, *pods], "own")
    assert (result.level, words in result.text) == (level, True)


@pytest.mark.parametrize(
    ("allowed", "settings", "expected"),
    [
        pytest.param(["*"], {}, "default", id="all namespaces"),
        pytest.param(["*"], {"test_namespace": "a"}, "a", id="the one for tests"),
        pytest.param(["*"], {"namespaces": ("b", "c")}, "b", id="the first that is served"),
        pytest.param(
            ["team-*", "c"], {"test_namespace": "a"}, "c", id="one that the profile lists"
        ),
        pytest.param(["c"], {"namespaces": ("b",)}, None, id="none that is served"),
        pytest.param(["team-*"], {}, None, id="only patterns"),
        pytest.param(["*"], {"operator_namespace": "default"}, None, id="never the operator's"),
    ],
)
def test_where_a_profile_is_tried(allowed, settings, expected):
    settings = make_settings(tried={"namespaces": allowed}).model_copy(update=settings)
    assert namespace_for(settings.profiles["tried"], settings) == expected


def manifests(settings):
    raw = preflight_job("default", "ns", settings)
    raw["metadata"] |= {"name": "test", "uid": UID, "creationTimestamp": "2026-11-25T12:00:00Z"}
    return {
        one["kind"]: one
        for one in preflight_manifests(with_bucket(parse_job(raw), settings.profiles), settings)
    }


def test_the_pod_has_the_policy_and_identity_of_a_coordinator():
    rule = {"ports": [{"port": 443}]}
    settings = make_settings(
        {
            "bucket": "s3://bucket",
            "coordinator": {"serviceAccountName": "checkpoints", "egress": [rule]},
        }
    )
    policy, pod = manifests(settings).values()
    assert policy["spec"]["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert (policy["spec"]["egress"], pod["spec"]["serviceAccountName"]) == (
        [rule, dns_rule(settings)],
        "checkpoints",
    )
    assert pod["spec"]["containers"][0]["command"][-2:] == [
        "--network-policy",
        "--bucket=s3://bucket/ns/test-0f3c5a7e",
    ]


def test_the_pod_has_the_volumes_of_the_profile_but_not_its_other_containers():
    mount = {"name": "trust", "mountPath": "/trust"}
    spec = {
        "containers": [
            {"name": "coordinator", "volumeMounts": [mount]},
            {"name": "logs", "image": "logs:1"},
        ],
        "volumes": [{"name": "trust", "configMap": {"name": "trust"}}],
    }
    pod = manifests(make_settings({"coordinator": {"template": {"spec": spec}}}))["Pod"]["spec"]
    (container,) = pod["containers"]
    assert mount in container["volumeMounts"]
    assert [volume["name"] for volume in pod["volumes"]] == ["fedcore-run", "tmp", "trust"]


def test_everything_is_deleted_with_the_job():
    owners = {
        kind: one["metadata"]["ownerReferences"][0]["uid"]
        for kind, one in manifests(make_settings()).items()
    }
    assert owners == dict.fromkeys(["NetworkPolicy", "PersistentVolumeClaim", "Pod"], UID)


def test_a_problem_names_the_value_to_set():
    results = list(_results({"policy": "open", "dns": "no answer", "volume": ""}, "gpu"))
    assert [result.level for result in results] == ["warning", "error", "ok"]
    assert (
        results[1].text
        == "dns: no answer; add the pods or the address of the cluster's DNS to the value dns"
    )


class Api:
    """An API server whose operator accepts every job, and whose test pods go through the given
    states, by profile.
    """

    def __init__(self, **states):
        self.states, self.jobs = states, {}

    async def list_all(self, _kind, _namespace):
        return ApiResponse(200, {"items": [operator(READY)]})

    async def create(self, manifest):
        if manifest["kind"] != "FederatedJob":
            return ApiResponse(201, {**manifest, "metadata": {**manifest["metadata"], "uid": UID}})
        name, now = manifest["spec"]["profile"], "2026-11-25T12:00:00Z"
        accepted = {
            "type": "Accepted",
            "status": "True",
            "reason": "Valid",
            "lastTransitionTime": now,
        }
        metadata = {**manifest["metadata"], "name": name, "uid": UID, "creationTimestamp": now}
        self.jobs[name] = {**manifest, "metadata": metadata, "status": {"conditions": [accepted]}}
        return ApiResponse(201, self.jobs[name])

    async def get_job(self, _namespace, name):
        return ApiResponse(200, self.jobs[name])

    async def get(self, pod):
        return ApiResponse(200, {**pod, "status": self.states[pod["spec"]["subdomain"]].pop(0)})

    async def list_warnings(self, _namespace, _uid):
        return ApiResponse(200, {"items": []})

    async def delete(self, _kind, _namespace, name, _uid):
        del self.jobs[name]


def waiting(reason, message):
    return {
        "phase": "Pending",
        "containerStatuses": [{"state": {"waiting": {"reason": reason, "message": message}}}],
    }


PASSED = {
    "phase": "Succeeded",
    "containerStatuses": [{"state": {"terminated": {"message": '{"dns": ""}'}}}],
}
NO_NODE = {
    "phase": "Pending",
    "conditions": [
        {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "no node"}
    ],
}


@pytest.fixture
def check(monkeypatch):
    """Return a function that runs the test with pods in the given states, and returns the results
    about profiles.
    """
    monkeypatch.setattr("fedcore_operator.runtime.installation_check._POLL_SECONDS", 0)

    def run(**states):
        api, results = Api(**states), []
        settings = make_settings(
            **{name: {"namespaces": ["*"]} for name in states if name != "default"}
        )
        asyncio.run(check_installation(api, settings, results.append))
        assert (results[0].text, api.jobs) == ("the operator is ready", {})
        return results[1:]

    return run


def test_a_profile_that_waits_says_why_and_does_not_hold_up_the_others(check):
    note, quick, slow = check(slow=[NO_NODE, NO_NODE, NO_NODE, PASSED], default=[PASSED])
    assert (note.level, "Unschedulable: no node" in note.text, "nodeSelector" in note.text) == (
        "waiting",
        True,
        True,
    )
    assert [(result.level, result.text.split()[1]) for result in (quick, slow)] == [
        ("ok", "default"),
        ("ok", "slow"),
    ]


@pytest.mark.parametrize(
    ("reason", "message", "value"),
    [
        pytest.param(
            "CreateContainerConfigError", 'secret "nope" not found', "env", id="no Secret"
        ),
        pytest.param(
            "CreateContainerConfigError",
            "couldn't find key a in Secret team/store",
            "env",
            id="no key",
        ),
        pytest.param("InvalidImageName", "invalid reference format", "image", id="no valid image"),
        pytest.param(
            "ErrImageNeverPull", "not present", "image", id="an image that may not be pulled"
        ),
    ],
)
def test_a_cause_that_waiting_cannot_fix_ends_the_test_at_once(check, reason, message, value):
    (result,) = check(default=[waiting(reason, message)])
    assert (
        result.level,
        message in result.text,
        f"profiles.default.coordinator.{value}" in result.text,
    ) == ("error", True, True)


@pytest.mark.parametrize(
    ("reason", "message"),
    [("CreateContainerConfigError", "failed to sync secret cache"), ("ErrImagePull", "EOF")],
)
def test_a_cause_that_may_pass_is_waited_for(check, reason, message):
    states = [waiting("ContainerCreating", ""), waiting(reason, message), PASSED]
    assert [result.level for result in check(default=states)] == ["waiting", "ok"]


def test_a_container_that_completes_before_its_pod_is_no_problem(check):
    ending = {
        "phase": "Running",
        "containerStatuses": [
            {"state": {"terminated": {"reason": "Completed", "message": '{"dns": ""}'}}}
        ],
    }
    assert [result.level for result in check(default=[ending, PASSED])] == ["ok"]
