"""``helm test``: its verdict on the operator, where it tries a profile, and the pod that it does so with."""

import pytest

from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import OPERATOR_LABELS
from fedcore_operator.api.profiles import with_bucket
from fedcore_operator.resources.network_policy import dns_rule
from fedcore_operator.resources.preflight import preflight_job, preflight_manifests
from fedcore_operator.runtime.check import _results, check_operator, namespace_for
from support.operator_objects import UID, make_settings

READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
CRASHING = {
    "phase": "Running",
    "conditions": [{"type": "Ready", "status": "False"}],
    "containerStatuses": [{"state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}}}],
}
ITSELF = {"metadata": {"name": "fedcore-check", "labels": OPERATOR_LABELS}, "status": READY}


def operator(status, **metadata):
    return {"metadata": {"name": "fedcore-1", "labels": {**OPERATOR_LABELS, "pod-template-hash": "1"}, **metadata}, "status": status}


@pytest.mark.parametrize(
    ("pods", "level", "words"),
    [
        pytest.param([operator(READY)], "ok", "is ready", id="ready"),
        pytest.param([operator(CRASHING)], "error", "(CrashLoopBackOff: back-off 10s); see `kubectl logs fedcore-1 -n own`", id="crashing"),
        pytest.param([], "error", "has no pod", id="only the pod of the test"),
        pytest.param([operator(READY, deletionTimestamp="now")], "error", "has no pod", id="being deleted"),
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
        pytest.param(["team-*", "c"], {"test_namespace": "a"}, "c", id="one that the profile lists"),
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
    return {one["kind"]: one for one in preflight_manifests(with_bucket(parse_job(raw), settings.profiles), settings)}


def test_the_pod_has_the_policy_and_identity_of_a_coordinator():
    rule = {"ports": [{"port": 443}]}
    settings = make_settings({"bucket": "s3://bucket", "coordinator": {"serviceAccountName": "checkpoints", "egress": [rule]}})
    policy, pod = manifests(settings).values()
    assert policy["spec"]["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert (policy["spec"]["egress"], pod["spec"]["serviceAccountName"]) == ([rule, dns_rule(settings)], "checkpoints")
    assert pod["spec"]["containers"][0]["command"][-2:] == ["--network-policy", "--bucket=s3://bucket/ns/test-0f3c5a7e"]


def test_everything_is_deleted_with_the_job():
    owners = {kind: one["metadata"]["ownerReferences"][0]["uid"] for kind, one in manifests(make_settings()).items()}
    assert owners == dict.fromkeys(["NetworkPolicy", "PersistentVolumeClaim", "Pod"], UID)


def test_a_problem_names_the_value_to_set():
    results = list(_results({"policy": "open", "dns": "no answer", "volume": ""}, "gpu"))
    assert [result.level for result in results] == ["warning", "error", "ok"]
    assert results[1].text == "dns: no answer; add the pods or the address of the cluster's DNS to the value dns"
