"""When the operator asks the coordinator to end a job, and when it fails the job itself."""

import pytest

from fedcore_operator.api.conditions import condition
from fedcore_operator.controller.deadlines import deadlines, fail_overdue_job, request_end
from fedcore_operator.controller.observation import FinalRefusal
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


def given_up(*indexes):
    return {"workerIndexes": [{"index": index, "gaveUp": True} for index in indexes]}


@pytest.mark.parametrize(
    ("percent", "masks", "seconds_ago", "named"),
    [
        pytest.param(100, "off", {"a": 0}, "a", id="a site that is needed"),
        pytest.param(100, "off", {"a": 1}, "", id="not repeated a minute after the start"),
        pytest.param(100, "off", {"a": 0, "b": 60}, "ab", id="all reasons are given"),
        pytest.param(100, "off", {"x": 0}, "", id="not a site of this job"),
        pytest.param(50, "off", {"a": 0, "b": 0}, "", id="the job's own worker counts"),
        pytest.param(50, "off", {"a": 0, "b": 0, "c": 0}, "abc", id="too few are left"),
        pytest.param(75, "required", {"a": 0}, "a", id="masks need all of a few sites"),
    ],
)
def test_a_job_ends_if_sites_that_it_needs_have_refused_it(percent, masks, seconds_ago, named):
    sites = [{"name": name, "indexes": str(index)} for index, name in enumerate("abc")]
    spec = {
        "workers": {"replicas": 4, "sites": sites},
        "quorum": {"percent": percent},
        "security": {"secureAggregation": {"mode": masks}},
    }
    job = make_job(spec, running_status())
    refusals = [FinalRefusal(site, "few", ago(seconds)) for site, seconds in seconds_ago.items()]
    ending = request_end(job.status, job, observe(site_refusals=tuple(refusals)), NOW).ending
    if named:
        assert ending.reason == "SiteRefused"
        assert ending.message == ". ".join(f"{site} refuses the job: few" for site in named)
    else:
        assert ending is None


def test_workers_that_cannot_work_end_the_job_by_their_cause():
    ended = {"reason": "invalid", "exitCode": 2, "message": "no samples", "time": ago(3)}
    last = {"index": 3, "gaveUp": True, "fatal": True, "lastExit": ended}
    job = make_job({}, running_status(workerIndexes=[{"index": 0, "gaveUp": True}, last]))
    ending = request_end(job.status, job, observe(), NOW).ending
    assert ending.reason == "NonRetryableExit"
    assert ending.message.endswith(
        "worker-0, worker-3; worker-3 ended with exit code 2 (invalid): no samples"
    )


@pytest.mark.parametrize(
    ("changes", "fields", "reason"),
    [
        pytest.param({}, {}, None, id="running"),
        pytest.param(
            {"startupDeadlineSeconds": 60},
            {"quorumFirstMetTime": None},
            "StartupDeadlineExceeded",
            id="no quorum in time",
        ),
        pytest.param(
            {"startupDeadlineSeconds": 61},
            {"quorumFirstMetTime": None},
            None,
            id="one second left for a quorum",
        ),
        pytest.param({"startupDeadlineSeconds": 60}, {}, None, id="quorum in time"),
        pytest.param(
            {"startupDeadlineSeconds": 0},
            {"quorumFirstMetTime": None},
            None,
            id="no startup deadline",
        ),
        pytest.param({"activeDeadlineSeconds": 60}, {}, "DeadlineExceeded", id="ran too long"),
        pytest.param({"activeDeadlineSeconds": 61}, {}, None, id="one second left to run"),
        pytest.param({}, given_up(0), None, id="three of four workers left, three required"),
        pytest.param({}, given_up(0, 3), "QuorumUnreachable", id="two of four workers left"),
        pytest.param(
            {"workers.evaluators": 1}, given_up(3), None, id="an evaluator is not required"
        ),
        pytest.param(
            {"workers.evaluators": 1},
            given_up(0),
            "QuorumUnreachable",
            id="an evaluator replaces no worker",
        ),
        pytest.param(
            {"workers.replicas": 3},
            given_up(1, 3),
            "QuorumUnreachable",
            id="removed workers do not count",
        ),
    ],
)
def test_request_end(changes, fields, reason):
    job = make_job(changes, running_status(**fields))
    ending = request_end(job.status, job, observe(), NOW).ending
    assert (ending and (ending.reason, ending.since)) == (reason and (reason, NOW))


def test_the_first_reason_to_end_stays():
    job = make_job(
        {"activeDeadlineSeconds": 1},
        running_status(ending={"reason": "NonRetryableExit", "since": ago(1)}),
    )
    assert request_end(job.status, job, observe(), NOW) == job.status


def requested(seconds):
    return {"ending": {"reason": "DeadlineExceeded", "message": "m", "since": ago(seconds)}}


def lost(seconds):
    return {"quorum": {"lostSince": ago(seconds)}}


@pytest.mark.parametrize(
    ("pods", "fields", "changes", "reason"),
    [
        pytest.param(all_pods(), {}, {}, None, id="running"),
        pytest.param(
            all_pods(), requested(59), {}, None, id="the coordinator has a second left to end it"
        ),
        pytest.param(
            all_pods(),
            requested(61),
            {},
            "DeadlineExceeded",
            id="the coordinator did not end it in time",
        ),
        pytest.param(
            all_pods(c=make_pod(deletion_deadline=later(5))),
            requested(1),
            {},
            None,
            id="the coordinator is being deleted",
        ),
        pytest.param(
            all_pods(c=make_pod(deletion_deadline=ago(31))),
            requested(1),
            {},
            "DeadlineExceeded",
            id="its node is lost",
        ),
        pytest.param(all_pods(c=None), requested(1), {}, "DeadlineExceeded", id="no coordinator"),
        pytest.param(
            all_pods(c=make_pod(attempt=2)),
            requested(1),
            {},
            "DeadlineExceeded",
            id="only another attempt",
        ),
        pytest.param(
            all_pods(c=make_pod(exit=1)),
            requested(1),
            {},
            "DeadlineExceeded",
            id="the coordinator crashed",
        ),
        pytest.param(
            all_pods(c=make_pod(running_since=None)),
            requested(1),
            {},
            "DeadlineExceeded",
            id="the coordinator never ran",
        ),
        pytest.param(
            [], lost(119), {"quorum.lossGracePeriodSeconds": 60}, None, id="quorum lost for 119 s"
        ),
        pytest.param(
            [],
            lost(120),
            {"quorum.lossGracePeriodSeconds": 60},
            "QuorumLost",
            id="quorum lost for 120 s",
        ),
        pytest.param(
            [],
            lost(99999),
            {"quorum.lossGracePeriodSeconds": 0},
            None,
            id="no limit for a lost quorum",
        ),
        pytest.param(
            [],
            lost(3600) | {"progress": {"lossGraceSeconds": 3600}},
            {},
            None,
            id="long rounds extend the default",
        ),
        pytest.param(
            [],
            lost(3660) | {"progress": {"lossGraceSeconds": 3600}},
            {},
            "QuorumLost",
            id="but only by a round",
        ),
    ],
)
def test_fail_overdue_job(pods, fields, changes, reason):
    job = make_job(changes, running_status(**fields))
    failed = condition(fail_overdue_job(job.status, job, observe(*pods), NOW), "Failed")
    assert (failed and failed.reason) == reason


@pytest.mark.parametrize(
    ("phase", "seconds", "reason"),
    [
        pytest.param("Succeeded", 104, None, id="succeeded, waits for its last scrape"),
        pytest.param("Failed", 104, None, id="failed, waits for its last scrape"),
        pytest.param("Succeeded", 106, "DeadlineExceeded", id="waits too long"),
        pytest.param("Running", 61, "DeadlineExceeded", id="still runs"),
    ],
)
def test_a_run_that_has_ended_may_wait_for_its_last_scrape(phase, seconds, reason):
    job = make_job({"metrics.lingerSeconds": 45}, running_status(**requested(seconds)))
    failed = condition(
        fail_overdue_job(job.status, job, observe(*all_pods(), poll=make_poll(phase=phase)), NOW),
        "Failed",
    )
    assert (failed and failed.reason) == reason


def test_deadlines():
    changes = {
        "activeDeadlineSeconds": 100,
        "startupDeadlineSeconds": 200,
        "quorum.lossGracePeriodSeconds": 300,
    }
    job = make_job(changes, running_status(quorumFirstMetTime=None, **lost(0), **requested(1)))
    assert sorted((time - NOW).total_seconds() for time in deadlines(job.status, job)) == [
        40,
        59,
        104,
        140,
        360,
    ]
