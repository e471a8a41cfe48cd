"""Parsing raw pods."""

import json

import pytest

from fedcore.spec.times import format_time
from fedcore_operator.controller.observation import PendingReason, parse_pod, parse_warning
from fedcore_operator.runtime.cache import JobCache, JobKey
from support.operator_objects import NOW, UID, ago


def raw_pod(role="worker", index="0", attempt="1", uid=UID, status=None, **metadata):
    labels = {"fedcore.dev/role": role, "fedcore.dev/attempt": attempt, "fedcore.dev/index": index}
    return {
        "metadata": {
            "name": "p",
            "uid": "u",
            "labels": {name: value for name, value in labels.items() if value is not None},
            "ownerReferences": [{"uid": uid, "controller": True}],
            "creationTimestamp": format_time(ago(60)),
            **metadata,
        },
        "status": status or {},
    }


def observe(raw):
    """Parse what the operator's cache keeps of a pod."""
    cache, key = JobCache(lambda: 0.0), JobKey("ns", "mnist")
    cache.store_child(key, {"kind": "Pod", **raw})
    return parse_pod(*cache.pods(key), UID)


def container(state, name="worker", **fields):
    """Return a pod's status with this container and a sidecar that runs."""
    return {
        "containerStatuses": [
            {"name": "sidecar", "state": {"running": {}}},
            {"name": name, "state": state, **fields},
        ]
    }


def terminated(code=1, message=""):
    times = {"finishedAt": format_time(ago(5)), "startedAt": format_time(ago(9))}
    return {"terminated": {"exitCode": code, "message": message, **times}}


@pytest.mark.parametrize(
    "pod",
    [
        pytest.param(raw_pod(uid="other"), id="of an earlier job"),
        pytest.param(raw_pod(ownerReferences=[]), id="without owner"),
        pytest.param(raw_pod(role="sidekick"), id="unknown role"),
        pytest.param(raw_pod(attempt=None), id="without attempt"),
        pytest.param(raw_pod(attempt="x"), id="invalid attempt"),
        pytest.param(raw_pod(index=None), id="worker without index"),
        pytest.param(raw_pod(role="coordinator"), id="coordinator with index"),
    ],
)
def test_other_pods_are_ignored(pod):
    assert observe(pod) is None


def test_a_running_pod():
    status = {
        "phase": "Running",
        "podIP": "10.0.0.7",
        **container({"running": {"startedAt": format_time(ago(9))}}, ready=True),
    }
    pod = observe(
        raw_pod(index="3", attempt="2", status=status, annotations={"fedcore.dev/job-input": "{}"})
    )
    assert (pod.index, pod.attempt, pod.ip, pod.ready, pod.running_since, pod.terminated) == (
        3,
        2,
        "10.0.0.7",
        True,
        ago(9),
        False,
    )
    assert (pod.exit, pod.pending, pod.deletion_deadline, pod.disruption, pod.job_input) == (
        None,
        None,
        None,
        None,
        "{}",
    )


@pytest.mark.parametrize(
    ("phase", "expected"), [("Running", False), ("Succeeded", True), ("Failed", True)]
)
def test_the_final_phase_may_follow_the_end_of_the_container(phase, expected):
    assert (
        observe(raw_pod(status={"phase": phase, **container(terminated(0))})).has_final_phase
        is expected
    )


def test_a_pod_has_terminated_when_all_of_its_containers_have():
    """The phase follows a moment later.

    In between, the pod must not look active, or it would be deleted with its log.
    """
    alone = {"phase": "Running", "containerStatuses": [{"name": "worker", "state": terminated()}]}
    assert observe(raw_pod(status=alone)).terminated
    assert not observe(
        raw_pod(status={"phase": "Running", **container(terminated())})
    ).terminated, "the sidecar runs"
    assert not observe(raw_pod(status={"phase": "Pending"})).terminated


def test_a_disrupted_pod():
    target = {
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "PreemptionByScheduler",
        "lastTransitionTime": format_time(ago(3)),
    }
    status = {"phase": "Failed", "reason": "Preempting", "message": "m", "conditions": [target]}
    pod = observe(raw_pod(status=status, deletionTimestamp=format_time(NOW)))
    assert (pod.terminated, pod.terminated_at, pod.disruption, pod.reason) == (
        True,
        ago(3),
        "PreemptionByScheduler",
        "Preempting",
    )
    assert pod.deletion_deadline == NOW


WAITING = {"waiting": {"reason": "PodInitializing"}}
TYPO = {"waiting": {"reason": "ImagePullBackOff", "message": "typo"}}
DONE = {"state": terminated(0)}


def test_the_init_container_that_failed():
    containers = [
        {"name": "mesh", "state": terminated(143)},
        {"name": "fetch", "state": terminated(4, "no\nroute")},
        {"name": "c", "state": WAITING},
    ]
    pod = observe(
        raw_pod(
            status={"phase": "Failed", **container(WAITING), "initContainerStatuses": containers}
        )
    )
    name, exited = pod.init_exit
    assert (pod.terminated, pod.exit, name, exited.code, exited.message, exited.at) == (
        True,
        None,
        "fetch",
        4,
        "no route",
        ago(5),
    )
    assert (
        observe(raw_pod(status={"initContainerStatuses": [{"name": "done", **DONE}]})).init_exit
        is None
    )


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        pytest.param(
            container({"waiting": {"reason": "ErrImagePull", "message": "typo"}}),
            PendingReason("ErrImagePull", "typo"),
            id="image",
        ),
        pytest.param(
            {
                "conditions": [
                    {
                        "type": "PodScheduled",
                        "status": "False",
                        "reason": "Unschedulable",
                        "message": "0/3 nodes",
                    }
                ]
            },
            PendingReason("Unschedulable", "0/3 nodes"),
            id="no node",
        ),
        pytest.param(
            {
                **container(WAITING),
                "initContainerStatuses": [
                    {"name": "done", **DONE},
                    {"name": "fetch", "state": TYPO},
                ],
            },
            PendingReason("ImagePullBackOff", "typo"),
            id="image of an init container",
        ),
        pytest.param(
            {
                **container({"running": {}}),
                "initContainerStatuses": [{"name": "sidecar", "state": TYPO}],
            },
            None,
            id="running with a sidecar",
        ),
        pytest.param({}, None, id="nothing known"),
    ],
)
def test_pending_reason(status, expected):
    assert observe(raw_pod(status=status)).pending == expected


def test_the_last_warning_counts():
    old = {
        "reason": "FailedMount",
        "note": "old",
        "deprecatedLastTimestamp": "2026-11-25T11:00:00Z",
    }
    new = {
        "reason": "FailedMount",
        "note": "no\nclaim",
        "eventTime": None,
        "deprecatedLastTimestamp": "2026-11-25T11:00:09Z",
    }
    assert parse_warning([new, old]) == PendingReason("FailedMount", "no claim")
    assert parse_warning([]) is None


@pytest.mark.parametrize(
    ("text", "reason", "message"),
    [
        pytest.param('{"schema": 1, "reason": "left", "message": "m"}', "left", "m", id="report"),
        pytest.param("Traceback\nKeyError: 1\n", "", "Traceback KeyError: 1", id="log"),
        pytest.param(
            "a\x1b]52;c;x\x07\r\x9b2Jb",
            "",
            "a\\x1b]52;c;x\\x07 \\x9b2Jb",
            id="terminal sequences in a log",
        ),
        pytest.param(
            '{"schema": 1, "reason": "\\u001b[1m", "message": "\\u202em\\n"}',
            "\\x1b[1m",
            "\\u202em",
            id="and in a report",
        ),
        pytest.param("x" * 600 + "y", "", "x" * 511 + "y", id="end of a long log"),
        pytest.param(
            '{"schema": 2, "reason": "left"}',
            "",
            '{"schema": 2, "reason": "left"}',
            id="unknown schema",
        ),
        pytest.param(
            "failed address=http://HOST:1/?token=abc\nx",
            "",
            "failed address=http://HOST:1/?token=... x",
            id="token",
        ),
        pytest.param("[1]", "", "[1]", id="other JSON"),
        pytest.param("[" * 4096, "", "[" * 512, id="deeply nested"),
        pytest.param("", "", "", id="empty"),
    ],
)
def test_termination_message(text, reason, message):
    exited = observe(
        raw_pod("coordinator", None, status=container(terminated(1, text), "coordinator"))
    ).exit
    assert (exited.reason, exited.message, exited.code, exited.at, exited.started_at) == (
        reason,
        message,
        1,
        ago(5),
        ago(9),
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [('{"schema": 1, "reason": "crashed", "message": "m"}', "m"), ("ValueError: patient 7\n", "")],
    ids=["report", "log"],
)
def test_the_end_of_a_workers_log_is_not_read(text, message):
    assert observe(raw_pod(status=container(terminated(1, text)))).exit.message == message


def parse_result(**report):
    status = container(
        terminated(0, json.dumps({"schema": 1, "final": True, **report})), name="coordinator"
    )
    return observe(raw_pod("coordinator", None, status=status)).exit.result


def test_coordinator_result():
    result = parse_result(
        reason="Completed",
        message="m",
        rounds=20,
        metrics={"accuracy": 0.9, "odd": "x"},
        artifact="a",
        sha256="s",
    )
    assert (result.reason, result.message, result.rounds, result.metrics) == (
        "Completed",
        "m",
        20,
        (("accuracy", 0.9),),
    )
    assert (result.artifact, result.sha256) == ("a", "s")


@pytest.mark.parametrize(
    "report",
    [
        {"final": False, "reason": "Completed"},
        {"reason": "Whatever"},
        {"reason": None},
        {"reason": []},
    ],
)
def test_other_reports_are_no_result(report):
    assert parse_result(**report) is None


@pytest.mark.parametrize(
    "fields",
    [
        {"rounds": "many"},
        {"rounds": -1},
        {"rounds": 10**30},
        {"metrics": []},
        {"message": None},
        {"sha256": "x" * 999},
    ],
)
def test_invalid_fields_of_a_result_are_ignored(fields):
    assert parse_result(reason="Completed", **fields).reason == "Completed"
