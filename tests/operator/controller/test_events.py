"""Kubernetes events for changes of a job's status."""

import pytest

from fedcore_operator.controller.events import create_failure_event, job_events
from fedcore_operator.controller.observation import CreateFailure
from support.operator_objects import NOW, ago, make_job, make_status, running_status

EXIT = {"reason": "OOMKilled", "exitCode": 137, "time": "2026-11-25T11:59:00Z"}
SUSPENDED = ("Suspended", "True", "Suspended")
ENOUGH, BELOW_QUORUM = ("QuorumMet", "True", "Enough"), ("QuorumMet", "False", "BelowQuorum")
REFUSED = make_status(("Accepted", "False", "PodForbidden"))
FIRST, SECOND = (
    {"round": number, "seconds": "1", "accepted": 4, "required": 3, "late": 0} for number in (1, 2)
)


def ended(outcome, **fields):
    record = {"attempt": 1, "exit": EXIT, "outcome": outcome, "count": 1, "limit": 3, **fields}
    return running_status(endedAttempts=[record])


def rounds(*closed, at):
    return running_status(progress={"recentRounds": closed, "observedTime": at, "totalRounds": 20})


def events(before, after, changes=None):
    return [
        (event.type, event.reason, event.message)
        for event in job_events(make_job(changes), before, after)
    ]


@pytest.mark.parametrize(
    ("before", "after", "reasons"),
    [
        pytest.param(make_status(), running_status(), ["Started"], id="started"),
        pytest.param(make_status(), REFUSED, ["NotAccepted"], id="not accepted"),
        pytest.param(REFUSED, REFUSED, [], id="still not accepted"),
        pytest.param(running_status(), running_status(SUSPENDED), ["Suspended"], id="suspended"),
        pytest.param(
            running_status(SUSPENDED),
            running_status(("Suspended", "False", "Resumed")),
            ["Resumed"],
            id="resumed",
        ),
        pytest.param(
            running_status(),
            ended("Restarted", index=2),
            ["WorkerRestarted"],
            id="worker restarted",
        ),
        pytest.param(
            running_status(),
            ended("Disrupted", index=2),
            ["WorkerDisrupted"],
            id="worker disrupted",
        ),
        pytest.param(
            running_status(), ended("GaveUp", index=2), ["WorkerGaveUp"], id="worker given up"
        ),
        pytest.param(
            running_status(ENOUGH, phase="Running"),
            running_status(BELOW_QUORUM),
            ["BelowQuorum"],
            id="quorum lost",
        ),
        pytest.param(
            running_status(BELOW_QUORUM, phase="Degraded"),
            running_status(ENOUGH),
            ["QuorumRegained"],
            id="quorum regained",
        ),
        pytest.param(
            running_status(BELOW_QUORUM, phase="Starting"),
            running_status(ENOUGH),
            [],
            id="first quorum",
        ),
        pytest.param(
            running_status(quorumFirstMetTime=None),
            running_status(BELOW_QUORUM, quorumFirstMetTime=None),
            [],
            id="no quorum yet",
        ),
        pytest.param(
            rounds(FIRST, at=ago(30)), rounds(FIRST, SECOND, at=NOW), ["RoundCompleted"], id="round"
        ),
        pytest.param(
            rounds(FIRST, at=ago(30)),
            rounds(FIRST, SECOND, at=ago(20)),
            [],
            id="another round in the same minute",
        ),
        pytest.param(
            running_status(),
            running_status(("Failed", "True", "QuorumLost")),
            ["QuorumLost"],
            id="failed",
        ),
        pytest.param(
            running_status(),
            running_status(("Complete", "True", "Completed")),
            ["Completed"],
            id="completed",
        ),
    ],
)
def test_reasons(before, after, reasons):
    assert [reason for _, reason, _ in events(before, after)] == reasons
    assert events(after, after) == []


@pytest.mark.parametrize(
    ("changes", "reason", "outcome"),
    [
        pytest.param(
            {"coordinator.checkpoint.url": "s3://bucket/a"},
            "CoordinatorRestarted",
            "the job continues from its latest checkpoint",
            id="bucket",
        ),
        pytest.param(
            {"coordinator.checkpoint.ephemeral": True},
            "RestartedFromRoundOne",
            "the job has no checkpoint volume and starts again at round 1",
            id="without volume",
        ),
        pytest.param(
            {"coordinator.checkpoint.claimName": "c"},
            "CoordinatorRestarted",
            "the job continues from its latest checkpoint",
            id="volume",
        ),
    ],
)
def test_a_restarted_coordinator(changes, reason, outcome):
    message = f"mnist-coordinator-1 ended with exit code 137 (OOMKilled); restart 1 of 3; {outcome}"
    assert events(running_status(), ended("Restarted"), changes) == [("Warning", reason, message)]


def test_a_refused_pod():
    event = create_failure_event(make_job(), CreateFailure(0, 1, "exceeded quota", NOW))
    assert (event.reason, event.message) == ("PodCreateFailed", "mnist-worker-0-1: exceeded quota")
