"""The next attempt of a coordinator or worker that has ended."""

import pytest

from fedcore_operator.api.conditions import condition
from fedcore_operator.controller.restarts import (
    given_up_workers,
    restart_coordinator,
    restart_workers,
)
from support.operator_objects import (
    NOW,
    ago,
    all_pods,
    make_exit,
    make_job,
    make_pod,
    observe,
    running_status,
)

VOLUME = "results"


def after_coordinator(pod, changes=None, status=None):
    job = make_job(changes, running_status() if status is None else status)
    return restart_coordinator(job.status, job, observe(*([] if pod is None else [pod])), NOW)


@pytest.mark.parametrize(
    ("pod", "claim", "expected"),
    [
        pytest.param(make_pod(), None, (1, 0, 0), id="running"),
        pytest.param(make_pod(exit=1), None, (2, 1, 0), id="crashed"),
        pytest.param(make_pod(exit=137, reason="Evicted"), None, (2, 0, 1), id="evicted"),
        pytest.param(None, None, (2, 0, 1), id="deleted"),
        pytest.param(make_pod(deletion_deadline=ago(31)), None, (2, 0, 1), id="node lost"),
        pytest.param(
            make_pod(deletion_deadline=ago(3000)),
            VOLUME,
            (1, 0, 0),
            id="node lost, but the pod may write to the volume",
        ),
        pytest.param(
            make_pod(exit=make_exit(2, "RunDirectoryLocked")),
            VOLUME,
            (2, 1, 0),
            id="locked by the previous attempt",
        ),
    ],
)
def test_next_attempt_of_the_coordinator(pod, claim, expected):
    coordinator = after_coordinator(
        pod, status=running_status(checkpointClaim=claim or "")
    ).coordinator
    assert (coordinator.attempt, coordinator.restarts, coordinator.disruptions) == expected
    assert coordinator.started is (coordinator.attempt == 1)


def test_a_coordinator_pod_that_was_never_seen_is_not_deleted():
    status = running_status(coordinator={"started": False})
    assert after_coordinator(None, status=status) == status


@pytest.mark.parametrize(
    ("exited", "changes", "reason", "message"),
    [
        pytest.param(
            make_exit(1, message="Traceback"),
            {"coordinator.maxRestarts": 0},
            "CoordinatorFailed",
            "mnist-coordinator-1 ended with exit code 1 (Error): Traceback; 0 of 0 restarts used",
            id="no restarts left",
        ),
        pytest.param(
            make_exit(2, "InvalidJob", "no such algorithm"),
            {},
            "NonRetryableExit",
            "mnist-coordinator-1 ended with exit code 2 (InvalidJob): no such algorithm",
            id="non-retryable",
        ),
    ],
)
def test_the_job_fails_with_its_coordinator(exited, changes, reason, message):
    failed = condition(after_coordinator(make_pod(exit=exited), changes), "Failed")
    assert (failed.reason, failed.message) == (reason, message)


def test_nothing_is_restarted_while_the_job_ends():
    status = running_status(ending={"reason": "DeadlineExceeded", "since": "2026-11-25T11:59:50Z"})
    assert after_coordinator(make_pod(exit=1), status=status) == status
    assert after_workers(all_pods(w1=make_pod(1, exit=1)), status=status) == status


ONE_RESTART = {"workers.maxRestartsPerWorker": 1}
RESTARTED = {
    "index": 0,
    "attempt": 2,
    "restarts": 1,
    "streak": 1,
    "lastExit": {"reason": "Error", "exitCode": 1, "time": "2026-11-25T11:00:00Z"},
}


def after_workers(pods, changes=None, status=None):
    job = make_job(changes, running_status() if status is None else status)
    return restart_workers(job.status, job, observe(*pods), NOW)


def test_running_workers_have_no_entry():
    status = after_workers(all_pods(w2=None), status=running_status(workers={"started": ""}))
    assert (status.worker_indexes, status.workers.started) == ((), "0-1,3")


@pytest.mark.parametrize(
    ("pod", "expected"),
    [
        pytest.param(make_pod(2, exit=1), (2, 1, 0, ago(5)), id="first crash: no backoff"),
        pytest.param(make_pod(2, exit=make_exit(4)), (2, 0, 1, ago(5)), id="disrupted: no backoff"),
        pytest.param(None, (2, 0, 1, NOW), id="deleted"),
    ],
)
def test_next_attempt_of_a_worker(pod, expected):
    status = after_workers(all_pods(w2=pod))
    (entry,) = status.worker_indexes
    assert (entry.attempt, entry.restarts, entry.disruptions, entry.not_before) == expected
    assert (entry.index, entry.gave_up, status.workers.started) == (2, False, "0-1,3")
    assert after_workers(all_pods(w2=pod), status=status) == status, (
        "the same end is not counted again"
    )


def test_a_worker_without_restarts_left_is_given_up():
    pods = all_pods(w0=make_pod(0, attempt=2, exit=1))
    status = after_workers(pods, ONE_RESTART, running_status(workerIndexes=[RESTARTED]))
    assert status.worker_indexes[0].gave_up
    assert (status.ending, given_up_workers(status, make_job(ONE_RESTART))) == (
        None,
        (status.worker_indexes[0],),
    )
    assert after_workers(pods, ONE_RESTART, status) == status


def test_a_higher_budget_revives_a_worker():
    status = running_status(workerIndexes=[{**RESTARTED, "gaveUp": True}])
    status = after_workers(all_pods(w0=None), {"workers.maxRestartsPerWorker": 2}, status)
    (entry,) = status.worker_indexes
    assert (entry.attempt, entry.restarts, entry.gave_up, status.workers.started) == (
        3,
        2,
        False,
        "1-3",
    )


def test_a_worker_that_cannot_work_is_given_up_and_the_others_go_on():
    pods = all_pods(
        w1=make_pod(1, exit=make_exit(2, "invalid", "no samples")), w2=make_pod(2, exit=1)
    )
    status = after_workers(pods)
    assert [(entry.index, entry.gave_up, entry.attempt) for entry in status.worker_indexes] == [
        (1, True, 1),
        (2, False, 2),
    ]
    assert status.ending is None
    assert (
        after_workers(pods, {"workers.maxRestartsPerWorker": 9}, status).worker_indexes[0].gave_up
    ), "more restarts do not help it"


@pytest.mark.parametrize(
    ("coordinator", "attempt"),
    [
        pytest.param(make_pod(running_since=ago(55)), 1, id="by the current coordinator"),
        pytest.param(
            make_pod(running_since=ago(2)), 2, id="by an earlier one: the current one needs workers"
        ),
        pytest.param(
            make_pod(running_since=None),
            1,
            id="by an earlier one, and the current one does not run yet",
        ),
    ],
)
def test_a_worker_that_was_stopped(coordinator, attempt):
    status = after_workers(all_pods(c=coordinator, w3=make_pod(3, exit=make_exit(0, "stopped"))))
    assert max([entry.attempt for entry in status.worker_indexes], default=1) == attempt
