"""A problem at a site pauses only that site, and the engine says who is missing."""

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.causes import Departure
from fedcore.protocol.reasons import EndReason, Rejection

KEY = "ed25519:PUAXw+hDiVqStwqnTRt+vJyYLM8uxJaMwM1V8Sr0Zgw="


@pytest.fixture
def job(bottle):
    workers = {"replicas": 3, "sites": [{"name": "clinic", "indexes": "1", "publicKey": KEY}]}
    quorum = {"percent": 100, "lossGracePeriodSeconds": 60}
    return bottle(workers=workers, quorum=quorum, security={"secureAggregation": {"mode": "off"}})


def missing(job):
    return [one.sentence for one in job.engine.missing]


def leave(job, index, reason):
    job.call(lambda ticket: msg.LeaveJob(f"s{index}.1", ticket, Departure.from_wire(reason)))


@pytest.mark.parametrize(
    "reason",
    [
        "invalid: its audit log cannot be written",
        "crashed: it failed",
        "disk_full: its disk is full",
    ],
)
def test_the_job_waits_for_a_site_that_fails(job, reason):
    job.begin()
    for _ in range(5):
        job.register(1)
        leave(job, 1, reason)
    assert job.engine.end is None
    assert missing(job) == [
        f"Missing clinic: {reason.partition(': ')[2]}",
        "Missing worker-0, worker-2: each is still training",
    ]
    job.register(1)
    for index in range(3):
        job.submit(index, 1)
    assert job.engine.version == 1


def test_the_end_of_a_job_that_has_waited_too_long_has_the_cause(job):
    job.begin()
    leave(job, 1, "disk_full: its disk is full")
    job.wait(61)
    assert job.engine.end.reason is EndReason.QUORUM_LOST
    assert job.engine.end.message.endswith(
        ". Missing worker-0, worker-2: each has stopped responding. Missing clinic: its disk is "
        "full"
    )


def test_a_site_says_that_it_has_yet_to_approve(job):
    job.register(0, samples=0)
    for _ in range(2):
        job.send(msg.ReportSite("clinic", "it is waiting for approval"))
    assert missing(job) == [
        "Missing worker-0: it is loading its task and data",
        "Missing clinic: it is waiting for approval",
        "Missing worker-2: it has not connected yet",
    ]
    job.send(msg.ReportSite("clinic", ""))
    assert missing(job)[1] == "Missing clinic, worker-2: none has connected yet"
    assert [one["reason"] for one in job.events("site_reported")] == [
        "it is waiting for approval",
        "",
    ]


def test_a_site_whose_updates_were_rejected_is_asked_again_after_its_repair(job):
    job.begin()
    for _ in range(2):
        job.submit(1, 1, rejection=Rejection.NON_FINITE)
    assert job.engine.end is None
    assert job.task(1) is None
    job.register(1)
    assert job.task(1).round == 1


def test_stall_seconds_can_be_changed_while_the_job_runs(job):
    job.begin()
    assert job.task(0).stall_seconds is None
    job.send(
        msg.ChangeSpec(
            job.spec.model_copy(
                update={"task": job.spec.task.model_copy(update={"stall_seconds": 7})}
            )
        )
    )
    assert job.task(0).stall_seconds == 7
