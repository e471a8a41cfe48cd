"""The actions for a job that has not ended."""

import pytest

from fedcore_operator.controller.actions import Apply, CreatePod, Delete, plan_actions
from fedcore_operator.controller.observation import CreateFailure, PendingReason
from fedcore_operator.resources.job_input import job_input
from support.operator_objects import (
    NOW,
    SETTINGS,
    ago,
    later,
    make_exit,
    make_job,
    make_pod,
    make_status,
    observe,
    running_status,
)
from support.operator_objects import all_pods as pods_without_job_input

VOLUME = {"coordinator.checkpoint.volumeClaimTemplate": {"spec": {}}}
WITHOUT_TLS = {"security.tls": False, "workers.replicas": 1}
JOB_INPUT = job_input(make_job(), (), None)


def all_pods(**changes):
    return pods_without_job_input(**{"c": make_pod(job_input=JOB_INPUT), **changes})


def plan(pods, status, changes=None, failures=()):
    """Return the actions in short, without the objects that are applied."""
    job = make_job(changes, status)
    short = []
    for action in plan_actions(
        job.status, job, observe(*pods, create_failures=failures), SETTINGS, NOW
    ):
        match action:
            case CreatePod():
                short.append(f"create {action.manifest['metadata']['name'].removeprefix('mnist-')}")
            case Delete():
                short.append(f"delete {action.name.removeprefix('mnist-')}")
            case Apply():
                pass
            case _:
                short.append(type(action).__name__)
    return short


FIRST_WORKERS = [f"create worker-{index}-1" for index in range(4)]
RESTARTED = {
    "workerIndexes": [{"index": 1, "attempt": 2, "restarts": 1}],
    "workers": {"started": "0,2-3"},
}
SCALED_DOWN = {"workerIndexes": [{"index": 3, "attempt": 2}], "workers": {"started": "0-2"}}
SITE = {
    "security.secureAggregation.mode": "off",
    "workers.sites": [{"name": "hospital", "indexes": "2-3"}],
}
ENDING = {"ending": {"reason": "DeadlineExceeded", "since": ago(1)}, "coordinator": {}}
SUSPENDED = make_status(("Suspended", "True", "Suspended"), startTime=ago(60), attemptBase=2)


@pytest.mark.parametrize(
    ("pods", "status", "changes", "expected"),
    [
        pytest.param(all_pods(), running_status(), {}, [], id="nothing to do"),
        pytest.param([], make_status(), {}, [], id="not accepted yet"),
        pytest.param(
            [],
            running_status(coordinator={}, workers={}),
            VOLUME,
            [
                "create coordinator-1",
                *FIRST_WORKERS,
            ],
            id="start",
        ),
        pytest.param(
            [],
            running_status(coordinator={}),
            WITHOUT_TLS,
            ["create coordinator-1", "create worker-0-1"],
            id="start without TLS",
        ),
        pytest.param(
            all_pods(w1=make_pod(1, exit=1)),
            running_status(**RESTARTED),
            {},
            ["create worker-1-2"],
            id="restart",
        ),
        pytest.param(
            [*all_pods(w1=make_pod(1, exit=1)), make_pod(1, attempt=2)],
            running_status(**RESTARTED),
            {},
            [],
            id="keep the last log",
        ),
        pytest.param(
            [*all_pods(), make_pod(1, attempt=2)],
            running_status(**RESTARTED),
            {},
            ["delete worker-1-1"],
            id="earlier attempt runs",
        ),
        pytest.param(
            [*all_pods(w1=make_pod(1, deletion_deadline=later(5))), make_pod(1, attempt=2)],
            running_status(**RESTARTED),
            {},
            [],
            id="earlier attempt is being deleted",
        ),
        pytest.param(
            all_pods(w1=make_pod(1, exit=make_exit(1), terminated=False)),
            running_status(**RESTARTED),
            {},
            ["delete worker-1-1", "create worker-1-2"],
            id="only a sidecar runs",
        ),
        pytest.param(
            all_pods(),
            running_status(**SCALED_DOWN),
            {"workers.replicas": 3},
            ["delete worker-3-1", "UpdateJobInput"],
            id="scale down",
        ),
        pytest.param(
            all_pods(w2=None, w3=None),
            running_status(workers={"started": "0-1"}),
            SITE,
            ["UpdateJobInput"],
            id="slots of a site",
        ),
        pytest.param(
            all_pods(c=make_pod()),
            running_status(),
            {},
            ["UpdateJobInput"],
            id="job input out of date",
        ),
        pytest.param(
            all_pods(c=make_pod(deletion_deadline=later(9))),
            running_status(),
            {},
            [],
            id="coordinator is being deleted",
        ),
        pytest.param(
            all_pods(w0=None),
            running_status(workerIndexes=[{"index": 0, "gaveUp": True}]),
            {},
            ["UpdateJobInput"],
            id="worker given up",
        ),
        pytest.param(all_pods(w0=None, c=None), running_status(**ENDING), {}, [], id="job ends"),
        pytest.param(
            all_pods(),
            SUSPENDED,
            {"suspend": True},
            ["delete coordinator-1", *(f"delete worker-{n}-1" for n in range(4))],
            id="suspended",
        ),
        pytest.param(
            [make_pod(0, exit=1)],
            SUSPENDED,
            {"suspend": True},
            [],
            id="suspended, and all pods have terminated",
        ),
    ],
)
def test_plan_actions(pods, status, changes, expected):
    assert plan(pods, status, changes) == expected


@pytest.mark.parametrize(
    ("old", "changes", "is_created"),
    [
        pytest.param(
            make_pod(deletion_deadline=ago(999)),
            VOLUME,
            False,
            id="volume, and the old one may still write",
        ),
        pytest.param(make_pod(deletion_deadline=ago(999)), {}, True, id="no volume"),
        pytest.param(make_pod(deletion_deadline=later(9)), {}, False, id="the old one is stopping"),
        pytest.param(make_pod(exit=1), VOLUME, True, id="volume, and the old one has terminated"),
    ],
)
def test_two_coordinators_never_share_a_volume(old, changes, is_created):
    status = running_status(
        coordinator={"attempt": 2}, checkpointClaim="results" if changes else ""
    )
    assert ("create coordinator-2" in plan(all_pods(c=old), status, changes)) is is_created


@pytest.mark.parametrize(
    ("entry", "failures", "is_created"),
    [
        pytest.param({"notBefore": later(4)}, (), False, id="backoff"),
        pytest.param({"notBefore": ago(1)}, (), True, id="after the backoff"),
        pytest.param(
            {}, (CreateFailure(1, 2, "quota", ago(24)),), False, id="refused a moment ago"
        ),
        pytest.param({}, (CreateFailure(1, 2, "quota", ago(30)),), True, id="refused 30 s ago"),
        pytest.param(
            {}, (CreateFailure(1, 1, "quota", ago(2)),), True, id="earlier attempt refused"
        ),
    ],
)
def test_when_an_attempt_starts(entry, failures, is_created):
    status = running_status(
        workerIndexes=[{"index": 1, "attempt": 2, **entry}], workers={"started": "0,2-3"}
    )
    assert ("create worker-1-2" in plan(all_pods(w1=None), status, failures=failures)) is is_created


def test_a_job_that_became_forbidden_keeps_its_pods_and_gets_no_more():
    job = make_job(status=running_status(), namespace="fedcore")
    planned = plan_actions(job.status, job, observe(*all_pods(w1=None)), SETTINGS, NOW)
    assert not [action for action in planned if isinstance(action, CreatePod | Delete)]


def test_applied_objects():
    job = make_job(status=running_status())
    applied = [
        action.manifest
        for action in plan_actions(job.status, job, observe(), SETTINGS, NOW)
        if isinstance(action, Apply)
    ]
    assert [manifest["kind"] for manifest in applied] == [
        "Service",
        "NetworkPolicy",
        "NetworkPolicy",
        "PodDisruptionBudget",
    ]


@pytest.mark.parametrize(
    ("pending", "is_remembered", "expected"),
    [
        pytest.param(None, True, [], id="created with the pod"),
        pytest.param(None, False, ["CreateSecret"], id="the operator has restarted"),
        pytest.param('secret "mnist-worker-1-1-0f3c5a7e" not found', True, ["CreateSecret"]),
        pytest.param('configmap "data" not found', True, []),
    ],
)
def test_a_pod_that_may_wait_for_its_secret_gets_it(pending, is_remembered, expected):
    reason = pending and PendingReason("FailedMount", pending)
    pod = make_pod(1, running_since=None, ready=False, pending=reason)
    job = make_job(status=running_status())
    observed = observe(*all_pods(w1=pod), pods_with_secret={pod.uid} if is_remembered else set())
    actions = plan_actions(job.status, job, observed, SETTINGS, NOW)
    assert [type(action).__name__ for action in actions if type(action) is not Apply] == expected
