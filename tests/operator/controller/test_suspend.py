"""Start, suspend and resume."""

import pytest

from fedcore_operator.api.conditions import condition
from fedcore_operator.controller.suspend import start, suspend_or_resume
from support.operator_objects import (
    NOW,
    make_job,
    make_pod,
    make_status,
    observe,
    running_status,
)

ACCEPTED = ("Accepted", "True", "Valid")


@pytest.mark.parametrize(
    ("status", "changes", "generation", "starts"),
    [
        pytest.param(make_status(ACCEPTED), {}, 3, True, id="accepted"),
        pytest.param(make_status(), {}, 3, False, id="not tried yet"),
        pytest.param(
            make_status(("Accepted", "False", "PodForbidden")), {}, 3, False, id="not accepted"
        ),
        pytest.param(make_status(ACCEPTED), {}, 4, False, id="changed since"),
        pytest.param(make_status(ACCEPTED), {"suspend": True}, 3, False, id="suspended"),
        pytest.param(running_status(), {}, 3, False, id="started before"),
    ],
)
def test_start(status, changes, generation, starts):
    job = make_job(changes, status, generation=generation)
    started = start(status, job, NOW)
    assert (started.start_time == NOW) is starts


def test_suspending_moves_to_attempts_without_pods():
    entries = [
        {"index": 0, "attempt": 3, "restarts": 2, "notBefore": "2026-11-25T12:00:30Z"},
        {"index": 9, "attempt": 2},
    ]
    ending = {"reason": "DeadlineExceeded", "since": "2026-11-25T12:00:00Z"}
    status = running_status(
        workerIndexes=entries, ending=ending, quorum={"lostSince": "2026-11-25T12:00:00Z"}
    )
    job = make_job({"suspend": True}, status)
    observed = observe(
        make_pod(), make_pod(attempt=2), *(make_pod(index, attempt=4) for index in range(2))
    )
    status = suspend_or_resume(job.status, job, observed, NOW)
    assert (
        status.attempt_base,
        [entry.attempt for entry in status.worker_indexes],
        status.coordinator.attempt,
    ) == (5, [5, 5], 3)
    assert (status.worker_indexes[0].restarts, status.worker_indexes[0].not_before) == (2, None)
    assert (
        status.workers.started,
        status.coordinator.started,
        status.quorum_first_met_time,
        status.ending,
    ) == ("", False, None, None)
    assert status.quorum.lost_since is None
    assert suspend_or_resume(status, job, observed, NOW) == status, "only once"


def test_suspending_before_the_start_keeps_the_attempts():
    job = make_job({"suspend": True}, make_status(ACCEPTED))
    status = suspend_or_resume(job.status, job, observe(), NOW)
    assert (
        status.attempt_base,
        status.coordinator.attempt,
        condition(status, "Suspended").status,
    ) == (1, 1, "True")


def test_resuming_resets_the_start_time():
    job = make_job(
        status=running_status(("Suspended", "True", "Suspended"), quorumFirstMetTime=None)
    )
    status = suspend_or_resume(job.status, job, observe(), NOW)
    assert (status.start_time, condition(status, "Suspended").reason) == (NOW, "Resumed")
