"""Numbers of workers, the QuorumMet condition, and since when the quorum is lost."""

import pytest

from fedcore_operator.api.conditions import condition, set_condition
from fedcore_operator.controller.quorum import count_workers, set_quorum
from support.operator_objects import (
    NOW,
    ago,
    all_pods,
    make_exit,
    make_job,
    make_pod,
    make_poll,
    observe,
    running_status,
)


def after(pods, status=None, **observed):
    job = make_job(status=running_status() if status is None else status)
    observation = observe(*pods, **observed)
    return set_quorum(count_workers(job.status, job, observation, NOW), job, observation, NOW)


def test_a_quorum_is_not_claimed_for_a_coordinator_that_is_not_created_again():
    status = after(all_pods(), running_status(progress={"observedTime": ago(1)}), poll=make_poll())
    workers = [pod for pod in all_pods() if pod.index is not None]
    assert condition(after(workers, status), "QuorumMet").status == "True"
    forbidden = set_condition(
        status, "Accepted", "False", "JobForbidden", "", generation=1, now=NOW
    )
    assert condition(after(workers, forbidden), "QuorumMet").status == "Unknown"


def test_count_workers():
    pods = all_pods(
        w0=make_pod(0, ready=False),
        w1=make_pod(1, exit=make_exit(0, "stopped")),
        w2=make_pod(2, attempt=2),
    )
    entries = [
        {"index": 2, "attempt": 2, "restarts": 1, "disruptions": 3},
        {"index": 3, "restarts": 1, "gaveUp": True},
        {"index": 9, "restarts": 1, "gaveUp": True},
    ]
    job = make_job(status=running_status(workerIndexes=entries, coordinator={"restarts": 2}))
    status = count_workers(job.status, job, observe(*pods), NOW)
    assert status.workers.model_dump(exclude={"selector", "started"}) == {
        "desired": 4,
        "active": 3,
        "ready": 2,
        "finished": 1,
        "failed": 1,
        "restarts": 3,
        "disruptions": 3,
        "display": "2/4",
    }
    assert status.restarts == 5
    assert status.workers.selector == "fedcore.dev/job=mnist,fedcore.dev/role=worker"


@pytest.mark.parametrize(
    ("progress", "poll", "ready"),
    [
        pytest.param({}, make_poll(sites=[2]), 3, id="one has come"),
        pytest.param({}, make_poll(sites=[0, 2, 3]), 4, id="slots of others do not count"),
        pytest.param(
            {"sites": "2-3", "observedTime": ago(25)}, None, 4, id="the operator has restarted"
        ),
        pytest.param(
            {"sites": "2-3", "observedTime": ago(35)}, None, 2, id="the coordinator is silent"
        ),
    ],
)
def test_workers_of_sites_count_as_the_coordinator_hears_them(progress, poll, ready):
    job = make_job(
        {
            "security.secureAggregation.mode": "off",
            "workers.sites": [{"name": "hospital", "indexes": "2-3"}],
        },
        running_status(progress=progress),
    )
    workers = count_workers(job.status, job, observe(*all_pods(2), poll=poll), NOW).workers
    assert (workers.ready, workers.active, workers.display) == (ready, 2, f"{ready}/4")


TOO_FEW = all_pods(w0=None, w1=None)


@pytest.mark.parametrize(
    ("pods", "poll", "state", "reason"),
    [
        pytest.param(all_pods(), make_poll(), "True", "Enough", id="the coordinator has a quorum"),
        pytest.param(
            TOO_FEW,
            make_poll(),
            "True",
            "Enough",
            id="the coordinator has a quorum, although pods are not ready",
        ),
        pytest.param(
            all_pods(),
            make_poll(quorum_met=False),
            "False",
            "BelowQuorum",
            id="the coordinator waits for updates",
        ),
        pytest.param(
            all_pods(),
            make_poll(phase="Starting"),
            "False",
            "BelowQuorum",
            id="the coordinator waits for workers",
        ),
        pytest.param(
            all_pods(), make_poll(age=31), "Unknown", "CoordinatorUnreachable", id="poll too old"
        ),
        pytest.param(
            all_pods(),
            make_poll(attempt=2),
            "Unknown",
            "CoordinatorUnreachable",
            id="poll of another attempt",
        ),
        pytest.param(all_pods(), None, "Unknown", "CoordinatorUnreachable", id="no poll"),
        pytest.param(TOO_FEW, None, "False", "BelowQuorum", id="no poll, and pods are missing"),
    ],
)
def test_quorum_met(pods, poll, state, reason):
    quorum = condition(after(pods, poll=poll), "QuorumMet")
    assert (quorum.status, quorum.reason) == (state, reason)


def test_message():
    status = running_status(
        progress={"round": 7, "display": "7/20", "accepted": 2, "registered": 4}
    )
    assert condition(after(all_pods(), status, poll=make_poll()), "QuorumMet").message == (
        "4 of 4 workers are ready, 3 are required; round 7/20 has 2 updates, 4 workers are "
        "registered"
    )
    assert condition(after(all_pods()), "QuorumMet").message == (
        "4 of 4 workers are ready, 3 are required; the coordinator does not answer the operator"
    )


def test_the_quorum_stays_met_while_workers_leave_after_the_run():
    ended = make_poll(quorum_met=False, phase="Succeeded")
    assert (
        condition(
            after(TOO_FEW, running_status(("QuorumMet", "True", "Enough")), poll=ended), "QuorumMet"
        ).status
        == "True"
    )
    assert condition(after(TOO_FEW, poll=ended), "QuorumMet").status == "True", (
        "no run succeeds without one"
    )


@pytest.mark.parametrize(("age", "state"), [(25, "True"), (35, "Unknown")])
def test_the_condition_outlives_a_restart_of_the_operator(age, state):
    status = running_status(("QuorumMet", "True", "Enough"), progress={"observedTime": ago(age)})
    assert condition(after(all_pods(), status), "QuorumMet").status == state


@pytest.mark.parametrize(
    ("pods", "poll", "fields", "since"),
    [
        pytest.param(all_pods(), None, {}, None, id="enough"),
        pytest.param(TOO_FEW, None, {}, NOW, id="too few from now on"),
        pytest.param(
            TOO_FEW, None, {"quorum": {"lostSince": ago(30)}}, ago(30), id="still too few"
        ),
        pytest.param(all_pods(), None, {"quorum": {"lostSince": ago(30)}}, None, id="enough again"),
        pytest.param(
            TOO_FEW, make_poll(), {}, None, id="too few ready, but the coordinator has a quorum"
        ),
        pytest.param(
            all_pods(),
            make_poll(quorum_met=False),
            {},
            None,
            id="enough ready, although the coordinator has no quorum",
        ),
        pytest.param(TOO_FEW, None, {"quorumFirstMetTime": None}, None, id="never met"),
    ],
)
def test_lost_since(pods, poll, fields, since):
    assert after(pods, running_status(**fields), poll=poll).quorum.lost_since == since


@pytest.mark.parametrize(
    ("pods", "poll", "expected"),
    [
        pytest.param(TOO_FEW, None, None, id="too few"),
        pytest.param(all_pods(), None, NOW, id="enough ready"),
        pytest.param(TOO_FEW, make_poll(), NOW, id="the coordinator has started"),
        pytest.param(
            TOO_FEW, make_poll(phase="Starting"), None, id="the coordinator has not started"
        ),
    ],
)
def test_first_met(pods, poll, expected):
    assert (
        after(pods, running_status(quorumFirstMetTime=None), poll=poll).quorum_first_met_time
        == expected
    )


@pytest.mark.parametrize(
    ("missing", "present"),
    [pytest.param(3, 3, id="the evaluator"), pytest.param(0, 2, id="a worker that trains")],
)
def test_an_evaluator_neither_counts_towards_the_quorum_nor_endangers_it(missing, present):
    job = make_job({"workers.evaluators": 1, "quorum.percent": 100}, status=running_status())
    observation = observe(*all_pods(**{f"w{missing}": make_pod(missing, ready=False)}))
    status = set_quorum(count_workers(job.status, job, observation, NOW), job, observation, NOW)
    assert (status.workers.display, status.quorum.required, status.quorum.present) == (
        "3/4",
        3,
        present,
    )
    assert (status.quorum.lost_since is None) == (present == 3)
