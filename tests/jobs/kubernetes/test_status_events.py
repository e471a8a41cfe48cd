"""What happened between two looks at a job, in the events of a local run; and what the views make
of it.
"""

from __future__ import annotations

from datetime import timedelta

import pytest

from fedcore.jobs.kubernetes.status_events import events_between
from fedcore.protocol.events import QuorumLost
from fedcore.protocol.reasons import EXIT_CODE, EndReason
from fedcore.reporting.views.live_state import LiveState
from fedcore.reporting.views.worker_status import WorkerState, WorkerStatus
from fedcore.spec import Quorum
from support.fedjob_objects import (
    NOW,
    VALID,
    ago,
    ended_attempt,
    job,
    last_exit,
    problem,
    running,
    snapshot,
    up,
    waiting,
    why,
)

ROUNDS = [
    {"round": number, "seconds": "1.5", "accepted": 4, "required": 3, "late": 4 - number}
    for number in (3, 4)
]


def progress(number, accepted=0, at=1, **more):
    return {
        "round": number,
        "accepted": accepted,
        "observedTime": ago(at),
        "recentRounds": ROUNDS,
        **more,
    }


def story(before, after):
    """Names and fields of what is told, without the time."""
    return [
        {key: value for key, value in one.to_json().items() if key != "time"}
        for one in events_between(before, after, NOW)
    ]


def names(before, after):
    return [one["event"] for one in story(before, after)]


def test_the_first_look_tells_what_is_and_not_how_it_came():
    entries = [{"index": 1, "attempt": 2, "restarts": 1, "lastExit": last_exit("OOMKilled", 137)}]
    ended = [ended_attempt(1, "Restarted", entries[0]["lastExit"])]
    raw = running(workerIndexes=entries, endedAttempts=ended, progress=progress(5, 2))
    told = names(None, snapshot(raw, [up(), up(0), up(1, 2)]))
    assert told[0] == "run_started"
    assert "worker_exited" not in told
    assert "job_event" not in told
    assert told.count("worker_registered") == 2
    assert told.count("worker_starting") == 0
    assert told[-4:] == ["round_closed", "round_opened", "progress", "job_status"]


def test_nothing_new_is_told_of_two_equal_looks():
    after = snapshot(running(progress=progress(5, 2)), [up(), up(0)])
    assert names(after, after) == ["progress"]


def test_rounds_and_the_accuracy_of_their_versions():
    before = snapshot(running(progress=progress(5) | {"recentRounds": ROUNDS[:1]}))
    metrics = {"metrics": [{"name": "accuracy", "value": "0.9"}], "metricsVersion": 3}
    metrics["best"] = {"round": 2, "metric": "accuracy", "value": "0.95"}
    told = story(before, snapshot(running(progress=progress(5, 1, **metrics))))
    assert [one["event"] for one in told] == ["evaluated", "round_closed", "progress"]
    assert told[0] == {
        "event": "evaluated",
        "version": 3,
        "metrics": {"accuracy": 0.9},
        "main_metric": "accuracy",
        "best_version": 2,
    }
    assert told[1] == {
        "event": "round_closed",
        "round": 4,
        "outcome": "full",
        "accepted": 4,
        "required": 3,
        "stragglers": 0,
        "duration_s": 1.5,
    }


def test_a_restarted_coordinator_opens_its_round_anew_when_it_speaks():
    before = snapshot(running(progress=progress(5, 2, at=30)))
    gone = {
        "attempt": 2,
        "restarts": 1,
        "ready": False,
        "notBefore": ago(10),
        "lastExit": last_exit("Error", 1, at=20),
    }
    ended = [ended_attempt(None, "Restarted", gone["lastExit"], delaySeconds=10)]
    between = snapshot(
        running(coordinator=gone, endedAttempts=ended, progress=progress(5, 2, at=30))
    )
    back = snapshot(running(coordinator=gone | {"ready": True}, progress=progress(5, 0, at=1)))
    told = story(before, between)
    assert told[0] == {
        "event": "coordinator_exited",
        "attempt": 1,
        "exit_code": 1,
        "reason": "Error",
        "message": None,
        "restart": 1,
        "of": 3,
        "in_s": 10.0,
    }
    assert "round_opened" not in names(before, between)
    assert "round_opened" in names(between, back)


def test_ends_of_workers_are_told_with_their_count():
    before = snapshot(running())
    ended = [
        ended_attempt(0, "Restarted", last_exit("OOMKilled", 137), delaySeconds=10),
        ended_attempt(1, "Disrupted", last_exit("Deleted")),
        ended_attempt(2, "GaveUp", last_exit("Error", 1), attempt=4, count=3),
        ended_attempt(0, "Restarted", last_exit("Error", 1), attempt=2, count=2),
    ]
    after = snapshot(running(endedAttempts=ended))
    assert story(after, after) == []
    told = story(before, after)
    assert (told[3]["attempt"], told[3]["restart"]) == (2, 2), "also two between two looks"
    assert [(one["event"], one["worker"]) for one in told[:2]] == [
        ("worker_exited", "worker-0"),
        ("worker_exited", "worker-1"),
    ]
    assert (told[0]["restart"], told[0]["of"], told[0]["in_s"]) == (1, 3, 10.0)
    assert (told[1]["disruption"], told[1]["exit_code"]) == (1, None)
    assert told[2] == {
        "event": "worker_gave_up",
        "worker": "worker-2",
        "attempt": 4,
        "exit_code": 1,
        "reason": "Error",
        "message": None,
    }


def test_workers_that_wait_are_told_once_and_together():
    def waiting_for(message):
        problems = [problem("ImagePullFailed", "0-2", message), problem("Unschedulable", "3")]
        return snapshot(running(problems=problems))

    told = story(snapshot(running()), waiting_for("no such image"))
    groups = [one for one in told if one["event"] == "workers_waiting"]
    assert [(group["count"], group["reason"]) for group in groups] == [
        (3, "ImagePullFailed"),
        (1, "Unschedulable"),
    ]
    assert groups[0]["workers"] == "worker-0, worker-1, worker-2"
    assert names(waiting_for("no such image"), waiting_for("again")) == []


@pytest.mark.parametrize(
    ("raw", "reason"),
    [(job(), "NotSeen"), (running(reason="Unschedulable"), "Unschedulable"), (running(), "Enough")],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_derives_the_reason_from_the_status(raw, reason):
    assert story(None, snapshot(raw))[-1]["reason"] == reason


def test_a_new_matter_is_a_line_and_new_words_for_it_are_not():
    before = snapshot(running(("QuorumMet", "False", "BelowQuorum", "2 of 4")))
    assert names(before, snapshot(running(("QuorumMet", "False", "BelowQuorum", "1 of 4")))) == [
        "job_message"
    ]
    assert names(before, snapshot(running())) == ["job_status"]


def test_quorum_is_lost_since_the_time_in_the_status_until_it_is_back():
    lost = snapshot(
        running(
            ("QuorumMet", "False", "BelowQuorum", "2 of 4"),
            quorum={"required": 3, "present": 2, "lostSince": ago(60)},
        )
    )
    event = next(
        one for one in events_between(snapshot(running()), lost, NOW) if isinstance(one, QuorumLost)
    )
    assert (event.live, event.required, event.time) == (2, 3, NOW - timedelta(seconds=60))
    state = LiveState(10, 3, {}, loss_grace_seconds=900)
    state.feed(event)
    assert (
        state.warning(NOW) == "no quorum: 2 of 3 required workers are live; the job fails in 14 min"
    )
    assert "quorum_regained" in names(lost, snapshot(running()))


def test_a_problem_that_the_state_omits_is_told_once():
    after = snapshot(running(problems=[problem("RestartedFromRoundOne", None, "m")]))
    assert story(snapshot(running()), after) == [
        {"event": "job_event", "type": "Warning", "reason": "RestartedFromRoundOne", "message": "m"}
    ]
    assert story(after, after) == []


def test_the_end_comes_last_with_the_metrics_of_the_final_model():
    result = {
        "reason": "Completed",
        "rounds": 20,
        "metrics": [{"name": "accuracy", "value": "0.97"}],
    }
    raw = job(
        VALID,
        ("Complete", "True", "Completed", "20 rounds"),
        startTime=ago(60),
        completionTime=ago(5),
        result=result,
    )
    told = story(snapshot(running()), snapshot(raw))
    assert told[-2:] == [
        {
            "event": "evaluated",
            "version": 20,
            "metrics": {"accuracy": 0.97},
            "main_metric": "accuracy",
        },
        {
            "event": "run_finished",
            "phase": "Succeeded",
            "reason": "Completed",
            "message": "20 rounds",
        },
    ]
    assert names(snapshot(raw), snapshot(raw)) == []


@pytest.mark.parametrize("reason", EndReason)
def test_exit_codes_are_those_of_a_local_run(reason):
    kind = "Complete" if reason is EndReason.COMPLETED else "Failed"
    assert snapshot(job((kind, "True", reason, ""))).result.exit_code == EXIT_CODE[reason]


def test_the_board_of_a_job_on_a_cluster():
    board = LiveState(
        20,
        3,
        {f"worker-{index}": WorkerStatus(f"worker-{index}") for index in range(4)},
        registered=WorkerState.READY,
    )
    slow = [{"worker": "worker-1", "round": 4, "seconds": "2.5"}]
    first = snapshot(
        running(
            progress=progress(5, 2, slowestWorkers=slow),
            problems=[problem("ImagePullFailed", "2", "no")],
        ),
        [up(), up(0), up(1), waiting(2, reason="ErrImagePull", message="no")],
    )
    for one in events_between(None, first, NOW):
        board.feed(one)
    assert (board.round, board.accepted, board.completed) == (5, 2, 4)
    assert [worker.state for worker in board.workers.values()][:3] == [
        WorkerState.READY,
        WorkerState.READY,
        WorkerState.WAITING,
    ]
    assert board.workers["worker-2"].note == "ImagePullFailed: no"
    assert board.workers["worker-1"].round_trip_s == 2.5
    second = snapshot(
        running(
            reason="Restarting",
            message="it starts",
            coordinator={"ready": False},
            spec={"workers": {"replicas": 2}},
        )
    )
    for one in events_between(first, second, NOW):
        board.feed(one)
    assert (board.opened, board.status, list(board.workers)) == (
        None,
        "Restarting: it starts",
        ["worker-0", "worker-1"],
    )


def test_sites_are_shown_by_name_with_their_reports():
    workers = {
        "replicas": 2,
        "sites": [{"name": "clinic", "indexes": "0"}, {"name": "bank", "indexes": "1"}],
    }
    reports = [{"site": "bank", "reason": "it is waiting for approval", "note": "next week"}]
    now = snapshot(
        running(spec={"workers": workers}, progress={"sites": "0", "siteReports": reports}), [up()]
    )
    state = LiveState.begin(now.rounds, now.replicas, Quorum())
    for one in events_between(None, now, NOW):
        state.feed(one)
    assert list(state.problems(NOW)) == [
        "bank is missing: it is waiting for approval",
        'bank says: "next week"',
    ]
    assert 'bank says: "next week"' in why(now, NOW)


OPEN_ROUND = {
    "seconds": 7200,
    "percent": 70,
    "secondsLeft": 3600,
    "awaited": 5,
    "workers": [
        {"worker": "worker-1", "percent": 40, "lost": True},
        {"worker": "worker-2", "percent": 70, "secondsLeft": 3600},
    ],
}
OUTLOOK = (
    "Round 5 is 70 % done, with about 1 h left; it waits for worker-1 (lost at 40 %), "
    "worker-2 (70 %, 1 h left) and 3 more"
)


def test_a_view_that_begins_within_a_long_round_shows_its_age_and_its_outlook():
    raw = running(progress=progress(5, 2, at=0, openRound=OPEN_ROUND))
    state = LiveState.begin(20, 4, Quorum(), WorkerState.READY)
    for event in events_between(None, snapshot(raw), NOW):
        state.feed(event)
    assert state.opened == NOW - timedelta(hours=2)
    assert state.outlook() == OUTLOOK
    assert state.workers["worker-2"].progress.done == 0.7


@pytest.mark.parametrize(("age", "is_told"), [(1, True), (600, False)])
def test_why_has_the_outlook_unless_it_is_out_of_date(age, is_told):
    report = progress(5, 2, at=age, openRound=OPEN_ROUND, secondsLeft=90_000)
    told = " ".join(why(snapshot(running(progress=report)), NOW).split())
    assert (OUTLOOK in told) is is_told
    assert ("ends in about 1 d 1 h" in told) is is_told
