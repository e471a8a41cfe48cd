"""Jobs that are left alone, jobs with an invalid spec, the phase, and when to reconcile again."""

import pytest

from fedcore_operator.api.conditions import condition, is_true
from fedcore_operator.controller.observation import CreateFailure
from fedcore_operator.controller.reconcile import Decision, phase, reconcile, requeue_at
from support.operator_objects import (
    NOW,
    SETTINGS,
    ago,
    all_pods,
    later,
    make_job,
    make_pod,
    make_rejected_job,
    make_status,
    observe,
    running_status,
)


def test_a_job_that_is_being_deleted_is_left_alone():
    job = make_job(status=running_status(), deleting=True)
    assert reconcile(job, observe(make_pod(exit=1)), SETTINGS, NOW) == Decision(job.status)


def test_an_invalid_job_without_an_accepted_spec_is_left_alone():
    job = make_rejected_job(running_status(phase="Running"))
    decision = reconcile(job, observe(*all_pods(w0=make_pod(0, exit=1))), SETTINGS, NOW)
    assert (decision.actions, decision.requeue_at, decision.status.phase) == ((), None, "Running")
    accepted = condition(decision.status, "Accepted")
    assert (accepted.reason, accepted.message, decision.status.observed_generation) == (
        "InvalidJob",
        "spec.quorum: no",
        3,
    )
    assert [event.reason for event in decision.events] == ["NotAccepted"]


@pytest.mark.parametrize(
    ("make", "reason", "words"),
    [
        (make_job, "Finished", "increase spec.rounds"),
        (make_rejected_job, "InvalidJob", "spec.quorum"),
    ],
)
def test_a_change_of_a_finished_job_is_observed_and_has_no_effect(make, reason, words):
    job = make(
        status=make_status(
            ("Complete", "True", "Completed"), observedGeneration=2, phase="Succeeded"
        )
    )
    decision = reconcile(job, observe(), SETTINGS, NOW)
    accepted = condition(decision.status, "Accepted")
    assert (decision.status.observed_generation, accepted.status, accepted.reason) == (
        3,
        "False",
        reason,
    )
    assert words in accepted.message
    assert is_true(decision.status, "Stalled") is (reason != "Finished")
    assert (
        [event.reason for event in decision.events],
        decision.actions,
        decision.status.phase,
    ) == (["NotAccepted"], (), "Succeeded")
    assert reconcile(make(status=decision.status), observe(), SETTINGS, NOW) == Decision(
        decision.status
    )


def test_times_have_whole_seconds():
    decision = reconcile(make_job(), observe(), SETTINGS, NOW.replace(microsecond=999_999))
    assert {one.last_transition_time for one in decision.status.conditions} == {NOW}


SUSPENDED = ("Suspended", "True", "Suspended")


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        pytest.param(make_status(), "Pending", id="new"),
        pytest.param(running_status(coordinator={}, workers={}), "Pending", id="no pod yet"),
        pytest.param(running_status(quorumFirstMetTime=None), "Starting", id="no quorum yet"),
        pytest.param(running_status(("QuorumMet", "True", "Enough")), "Running", id="quorum"),
        pytest.param(
            running_status(("QuorumMet", "False", "BelowQuorum"), phase="Starting"),
            "Starting",
            id="only the pods are ready",
        ),
        pytest.param(
            running_status(("QuorumMet", "False", "BelowQuorum"), phase="Running"),
            "Degraded",
            id="no quorum any more",
        ),
        pytest.param(
            running_status(coordinator={}, workers={}, phase="Running"),
            "Degraded",
            id="all pods are replaced",
        ),
        pytest.param(
            running_status(("QuorumMet", "Unknown", "CoordinatorUnreachable"), phase="Running"),
            "Degraded",
            id="quorum unknown",
        ),
        pytest.param(running_status(SUSPENDED), "Suspended", id="suspended"),
        pytest.param(
            running_status(("Suspended", "False", "Resumed"), ("QuorumMet", "True", "Enough")),
            "Running",
            id="resumed",
        ),
        pytest.param(
            running_status(SUSPENDED, ("Failed", "True", "QuorumLost")), "Failed", id="failed"
        ),
        pytest.param(
            running_status(("Complete", "True", "Completed")), "Succeeded", id="completed"
        ),
    ],
)
def test_phase(status, expected):
    assert phase(status) == expected


def backoff(until):
    return running_status(
        workerIndexes=[{"index": 1, "attempt": 2, "notBefore": until}], workers={"started": "0,2-3"}
    )


def refused(at):
    return (CreateFailure(1, 1, "quota", at),)


@pytest.mark.parametrize(
    ("pods", "status", "changes", "failures", "expected"),
    [
        pytest.param(all_pods(), running_status(), {}, (), later(10), id="next poll"),
        pytest.param(
            all_pods(), running_status(), {"activeDeadlineSeconds": 63}, (), later(3), id="deadline"
        ),
        pytest.param(
            all_pods(w0=make_pod(0, deletion_deadline=ago(28))),
            running_status(),
            {},
            (),
            later(2),
            id="lost node",
        ),
        pytest.param(all_pods(w1=None), backoff(later(4)), {}, (), later(4), id="backoff"),
        pytest.param(
            all_pods(w1=None), running_status(), {}, refused(ago(24)), later(6), id="refused pod"
        ),
        pytest.param([], make_status(), {}, (), later(30), id="not accepted"),
        pytest.param(
            all_pods(), make_status(), {"suspend": True}, (), later(30), id="suspended, with pods"
        ),
        pytest.param([], make_status(), {"suspend": True}, (), None, id="suspended"),
    ],
)
def test_requeue_at(pods, status, changes, failures, expected):
    assert (
        requeue_at(
            status,
            make_job(changes, status),
            observe(*pods, create_failures=failures),
            SETTINGS,
            NOW,
        )
        == expected
    )
