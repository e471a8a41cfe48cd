"""Cleanup after the end of a job."""

import pytest

from fedcore_operator.controller.actions import Delete
from fedcore_operator.controller.cleanup import next_cleanup
from fedcore_operator.controller.reconcile import reconcile
from support.operator_objects import (
    NOW,
    SETTINGS,
    UID,
    ago,
    later,
    make_job,
    make_pod,
    make_status,
    observe,
)

PODS = [make_pod(exit=0), make_pod(0, exit=0), make_pod(1), make_pod(2, deletion_deadline=later(3))]


def deletions(job, *pods):
    actions = reconcile(job, observe(*pods), SETTINGS, NOW).actions
    return [action for action in actions if isinstance(action, Delete)]


@pytest.mark.parametrize(
    ("policy", "seconds", "deleted"),
    [
        pytest.param("Running", 14, [], id="pods may exit by themselves"),
        pytest.param("Running", 15, ["worker-1-1"], id="running pods"),
        pytest.param("All", 15, ["coordinator-1", "worker-0-1", "worker-1-1"], id="all pods"),
        pytest.param("None", 15, [], id="no pods"),
    ],
)
def test_clean_pod_policy(policy, seconds, deleted):
    job = make_job(
        {"cleanPodPolicy": policy},
        make_status(
            ("Complete", "True", "Completed"), startTime=ago(9999), completionTime=ago(seconds)
        ),
    )
    actions = deletions(job, *PODS)
    assert [action.name.removeprefix("mnist-") for action in actions] == deleted


@pytest.mark.parametrize(
    ("ttl", "seconds", "is_due"),
    [(0, 0, True), (60, 59, False), (60, 60, True), (None, 9999, False)],
)
def test_ttl(ttl, seconds, is_due):
    job = make_job(
        {"ttlSecondsAfterFinished": ttl},
        make_status(
            ("Failed", "True", "QuorumLost"), startTime=ago(9999), completionTime=ago(seconds)
        ),
    )
    assert (deletions(job) == [Delete("FederatedJob", "mnist", UID)]) is is_due
    assert next_cleanup(job.status, job, observe(), NOW) == (
        None if is_due or ttl is None else ago(seconds - ttl)
    )
