"""Why pods are pending."""

import pytest

from fedcore_operator.api.conditions import condition
from fedcore_operator.controller.observation import CreateFailure, PendingReason
from fedcore_operator.controller.pending_pods import (
    pending_workers,
    set_coordinator_ready,
)
from support.operator_objects import (
    NOW,
    ago,
    all_pods,
    later,
    make_job,
    make_pod,
    make_poll,
    observe,
    running_status,
)

BLOCKED = make_poll(phase="Starting", reason="BucketUnavailable", message="s3://b is unavailable")
RESTARTED = {"lastExit": {"reason": "Error", "time": "2026-11-25T11:59:00Z"}, "attempt": 1}


def pending(reason, message=""):
    return make_pod(ready=False, pending=PendingReason(reason, message))


@pytest.mark.parametrize(
    ("pod", "observed", "entry", "reason", "message"),
    [
        pytest.param(make_pod(), {}, {}, "Ready", "is ready at mnist.ns.svc:8470", id="ready"),
        pytest.param(
            make_pod(),
            {"poll": make_poll(phase="Succeeded")},
            {},
            "Ready",
            "is waiting up to 45 s for its last scrape",
            id="run ended",
        ),
        pytest.param(
            make_pod(),
            {"poll": make_poll(age=31, phase="Failed")},
            {},
            "Ready",
            "is ready at",
            id="run ended, but poll too old",
        ),
        pytest.param(None, {}, {}, "Starting", "is starting", id="not created yet"),
        pytest.param(
            None,
            {},
            {**RESTARTED, "notBefore": later(9)},
            "Restarting",
            "at 2026-11-25T12:00:09Z",
            id="backoff",
        ),
        pytest.param(
            None,
            {"create_failures": (CreateFailure(None, 1, "quota", NOW),)},
            {},
            "PodCreateFailed",
            "quota",
            id="refused",
        ),
        pytest.param(make_pod(ready=False), {}, {}, "Starting", "is starting", id="not ready"),
        pytest.param(
            make_pod(ready=False),
            {},
            RESTARTED,
            "Restarting",
            "is starting",
            id="not ready after a restart",
        ),
        pytest.param(
            make_pod(ready=False),
            {"poll": BLOCKED},
            {},
            "BucketUnavailable",
            "s3://b is unavailable",
            id="bucket: cause",
        ),
        pytest.param(
            make_pod(ready=False),
            {"poll": BLOCKED},
            {},
            "BucketUnavailable",
            "default.coordinator.egress",
            id="bucket: remedy",
        ),
        pytest.param(
            make_pod(), {"poll": BLOCKED}, {}, "Ready", "is ready", id="bucket reached since"
        ),
        pytest.param(pending("Unschedulable", "0/3"), {}, {}, "Unschedulable", "0/3", id="no node"),
        pytest.param(
            pending("ErrImagePull", "typo"), {}, {}, "ImagePullFailed", "typo", id="image"
        ),
        pytest.param(
            pending("ContainerCreating"),
            {},
            {},
            "Starting",
            "is starting",
            id="being created",
        ),
        pytest.param(
            make_pod(deletion_deadline=ago(31)),
            {},
            {},
            "NodeUnresponsive",
            "may still run",
            id="node lost",
        ),
    ],
)
def test_coordinator_ready(pod, observed, entry, reason, message):
    job = make_job(status=running_status(coordinator=entry))
    status = set_coordinator_ready(
        job.status, job, observe(*([] if pod is None else [pod]), **observed), NOW
    )
    ready = condition(status, "CoordinatorReady")
    assert (ready.reason, ready.status) == (reason, "True" if reason == "Ready" else "False")
    assert message in ready.message
    assert status.coordinator.ready is (reason == "Ready")
    assert status.coordinator.pod_name == "mnist-coordinator-1"


@pytest.mark.parametrize(
    ("pods", "failures", "expected"),
    [
        pytest.param(all_pods(), (), [], id="none"),
        pytest.param(
            all_pods(
                w1=make_pod(1, ready=False, pending=PendingReason("Unschedulable", "0/3 nodes")),
                w2=make_pod(2, ready=False, pending=PendingReason("ImagePullBackOff")),
                w3=make_pod(3, ready=False, pending=PendingReason("ContainerCreating")),
            ),
            (),
            [("Unschedulable", "worker-1: 0/3 nodes"), ("ImagePullFailed", "worker-2")],
            id="node and image",
        ),
        pytest.param(
            all_pods(w1=None),
            (CreateFailure(1, 1, "exceeded quota", NOW),),
            [("PodCreateFailed", "worker-1: exceeded quota")],
            id="quota",
        ),
        pytest.param(all_pods(w1=None), (), [("Restarting", "worker-1")], id="restart"),
        pytest.param(
            all_pods(w1=None, w2=None),
            (CreateFailure(None, None, "no Service", NOW),),
            [
                ("PodCreateFailed", "worker-1: no Service"),
                ("PodCreateFailed", "worker-2: no Service"),
            ],
            id="an object that all pods need",
        ),
    ],
)
def test_pending_workers(pods, failures, expected):
    job = make_job(status=running_status(workerIndexes=[{"index": 1, "notBefore": later(9)}]))
    problems = pending_workers(job.status, job, observe(*pods, create_failures=failures), NOW)
    assert [(problem.reason, problem.detail) for problem in problems] == expected
