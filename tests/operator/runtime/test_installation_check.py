"""``helm test``: its verdict on the operator, where and how it tries a profile, and how it follows
its job. tests/e2e/test_helm_test.py runs it on a cluster.
"""

import asyncio

import aiohttp
import pytest

from fedcore.spec import Status
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import OPERATOR_LABELS
from fedcore_operator.api.profiles import with_bucket
from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.resources.network_policy import dns_rule
from fedcore_operator.resources.preflight import acceptance_job, preflight_job, preflight_manifests
from fedcore_operator.runtime.installation_check import job_check
from fedcore_operator.runtime.installation_check.checks import (
    check_installation,
    check_operator,
    namespace_for,
)
from fedcore_operator.runtime.installation_check.profile_check import judge
from fedcore_operator.runtime.installation_check.results import CheckError, CheckResult
from support.coordinator import start_coordinator, stop_coordinator
from support.operator_objects import UID, make_settings
from support.ports import free_port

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


def stored(raw):
    """Return a job's manifest as the API server would return it."""
    raw["metadata"] |= {"name": "test", "uid": UID, "creationTimestamp": "2026-11-25T12:00:00Z"}
    return raw


def manifests(settings):
    job = with_bucket(
        parse_job(stored(preflight_job("default", "ns", settings))), settings.profiles
    )
    return {one["kind"]: one for one in preflight_manifests(job, settings)}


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
    problems = {"policy": "open", "dns": "no answer", "volume": ""}
    results = [judge(check, problem, "gpu") for check, problem in problems.items()]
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


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch):
    monkeypatch.setattr("fedcore_operator.runtime.installation_check.results._POLL_SECONDS", 0)


@pytest.fixture
def check(monkeypatch):
    """Return a function that runs the test with pods in the given states, and returns the results
    about profiles.
    """

    async def skip_job(self, **_):
        self._report(CheckResult("ok", "job"))

    monkeypatch.setattr(job_check.JobCheck, "run", skip_job)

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
    note, quick, job, slow = check(slow=[NO_NODE] * 5 + [PASSED], default=[PASSED])
    assert job.text == "profile default in namespace default: job", "and none with another profile"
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
        pytest.param("ErrImagePull", "registry.example.com/x:1: not found", "image", id="no image"),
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
    assert [result.level for result in check(default=states)] == ["waiting", "ok", "ok"]


def test_a_container_that_completes_before_its_pod_is_no_problem(check):
    ending = {
        "phase": "Running",
        "containerStatuses": [
            {"state": {"terminated": {"reason": "Completed", "message": '{"dns": ""}'}}}
        ],
    }
    assert [result.level for result in check(default=[ending, PASSED])] == ["ok", "ok"]


def test_the_job_needs_no_large_image_and_is_allowed_by_the_strictest_settings():
    limits = {"templates": "none", "allowed_images": (), "projects": "never"}
    settings = make_settings().model_copy(update=limits)
    job = parse_job(stored(acceptance_job("ns", settings)))
    assert job.spec.workers.image == settings.profiles["default"].coordinator.image
    assert forbidden_fields(job, settings) == []


def test_the_job_leaves_nothing_in_a_bucket():
    settings = make_settings({"bucket": "s3://bucket"})
    job = with_bucket(parse_job(stored(acceptance_job("ns", settings))), settings.profiles)
    assert job.spec.coordinator.checkpoint.url is None


STARTED = {"coordinator": {"ready": True, "podName": "coordinator"}, "workers": {"ready": 2}}


class JobApi:
    """An API server whose job goes through the given statuses, and stays in the last one."""

    def __init__(self, *statuses):
        self.raw = stored(acceptance_job("ns", make_settings()))
        self.statuses = list(statuses)

    async def get_job(self, _namespace, _name):
        status = self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]
        return ApiResponse(200, {**self.raw, "status": status})

    async def get(self, _pod):
        return ApiResponse(200, {"status": {"podIP": "127.0.0.1"}})


def failed_job_check(*statuses):
    """Return the results of a check that must fail, and its error."""
    api, results = JobApi(*statuses), []
    with pytest.raises(CheckError) as raised:
        asyncio.run(
            job_check.JobCheck(api, parse_job(api.raw), results.append).run(monitored=False)
        )
    return results, str(raised.value)


def test_workers_without_a_node_are_reported_once_with_the_values_to_check():
    problem = {"reason": "Unschedulable", "role": "worker", "indexes": "0", "message": "no node"}
    pending = {"problems": [problem]}
    failed = {"phase": "Failed", "reason": "StartupDeadlineExceeded", **pending}

    (note,), error = failed_job_check(pending, pending, failed)

    assert note.level == "waiting"
    assert note.text.startswith("Unschedulable: worker-0: no node; ")
    assert note.text.endswith("profiles.default.workers")
    assert "StartupDeadlineExceeded" in error
    assert note.text in error


def test_a_coordinator_that_cannot_be_reached_is_named(monkeypatch):
    monkeypatch.setattr(job_check, "METRICS_PORT", free_port())
    monkeypatch.setattr(job_check, "_ROUND_SECONDS", 0)
    _, error = failed_job_check(STARTED)
    assert "of the coordinator is blocked (refused)" in error


@pytest.mark.long
def test_a_scrape_is_seen_only_once_it_has_happened(tmp_path, monkeypatch):
    async def steps():
        async with aiohttp.ClientSession() as session:
            checks = (job_check._check_prometheus, job_check._check_metrics)
            return [await check(session, "127.0.0.1") for check in (*checks, checks[0])]

    coordinator = start_coordinator(tmp_path)
    monkeypatch.setattr(job_check, "METRICS_PORT", coordinator.metrics_port)
    monkeypatch.setattr(job_check, "_SCRAPE_SECONDS", 0)
    try:
        before, metrics, after = asyncio.run(steps())
    finally:
        stop_coordinator(coordinator)

    assert (before.level, "monitoring.from" in before.text) == ("error", True)
    assert metrics == CheckResult("error", "metrics: fedcore_rounds_total is 0, not 1")
    assert after.level == "ok"


@pytest.mark.parametrize(("value", "level"), [("21", "ok"), ("18", "error")])
def test_the_model_must_be_the_weighted_mean(value, level):
    result = {"reason": "Completed", "metrics": [{"name": "total", "value": value}]}
    assert job_check._check_result(Status(result=result)).level == level
