"""The supervisor's decisions, with no process in sight."""

from __future__ import annotations

from signal import SIGKILL, SIGTERM

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore.protocol.events import WorkerExited, WorkerGaveUp
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.runs.summary import End
from fedcore.supervision.restart_backoff import Cause, RestartPolicy
from fedcore.supervision.supervisor import (
    COORDINATOR_ALONE_SECONDS,
    DISMISSAL_SECONDS,
    DRAIN_SECONDS,
    WORKERS_ALONE_SECONDS,
    Exited,
    JobFinished,
    SendSignal,
    StartProcess,
    StartsPaused,
    StopRequested,
    Supervisor,
    TimePassed,
    WorkersWanted,
    WriteJobInput,
    worker_cause,
)

NON_RETRYABLE = frozenset({2})
EVERYONE = {"coordinator", "worker-0", "worker-1"}


def supervisor(workers=1, coordinator=1, attempts=None):
    made = Supervisor(
        2, RestartPolicy(workers, 10), RestartPolicy(coordinator, 10), NON_RETRYABLE, attempts
    )
    assert {action.name for action in made.start(0)} == EVERYONE
    return made


def of(kind, actions):
    return [action for action in actions if isinstance(action, kind)]


@pytest.mark.parametrize(
    ("code", "reason", "cause"),
    [
        (0, "stopped", Cause.FINISHED),
        (3, "stopped", Cause.FINISHED),
        (0, "retired", Cause.FINISHED),
        (0, "left", Cause.DISRUPTED),
        (0, "", Cause.DISRUPTED),
        (3, "", Cause.DISRUPTED),
        (4, "unreachable", Cause.DISRUPTED),
        (2, "invalid", Cause.FATAL),
        (1, "crashed", Cause.FAILED),
        (137, "", Cause.FAILED),
        (143, "", Cause.FAILED),
    ],
)
def test_worker_cause(code, reason, cause):
    assert worker_cause(Exited("worker-0", code, reason), NON_RETRYABLE) is cause


def test_the_coordinator_starts_first():
    made = Supervisor(
        2,
        RestartPolicy(0, 1),
        RestartPolicy(0, 1),
        NON_RETRYABLE,
        {"worker-1": 3, "coordinator": 1},
    )
    assert made.start(0) == [
        StartProcess("coordinator", 2),
        StartProcess("worker-0", 1),
        StartProcess("worker-1", 4),
    ]


def test_a_killed_worker_starts_again_at_once_and_then_after_its_backoff():
    made = supervisor(workers=2)
    assert StartProcess("worker-1", 2) in made.handle(Exited("worker-1", 137), 1)
    assert made.handle(Exited("worker-1", 137), 5) == [
        WorkerExited(worker="worker-1", attempt=2, exit_code=137, restart=2, of=2, in_s=10.0),
    ]
    assert made.next_deadline() == 15
    assert made.handle(TimePassed(), 14.9) == []
    assert made.handle(TimePassed(), 15) == [StartProcess("worker-1", 3)]
    assert made.worker_restarts == 2


def test_a_worker_over_budget_is_gone_and_the_coordinator_told():
    made = supervisor(workers=0)
    actions = made.handle(Exited("worker-1", 1, "crashed", "boom"), 5)
    message = "worker-1 ended with exit code 1: boom; 0 of 0 restarts are used up"
    assert of(WriteJobInput, actions) == [
        WriteJobInput((1,), End(Phase.FAILED, EndReason.QUORUM_UNREACHABLE, message))
    ]
    assert len(of(WorkerGaveUp, actions)) == 1
    assert not made.done
    assert made.worker_restarts == 0


def test_a_worker_that_cannot_work_costs_only_its_slot():
    made = supervisor()
    (told,) = of(WriteJobInput, made.handle(Exited("worker-0", 2, "invalid", "no samples"), 5))
    assert (told.gone, told.cause.reason) == ((0,), EndReason.NON_RETRYABLE_EXIT)
    assert told.cause.message == "worker-0 ended with exit code 2: no samples"
    assert made.handle(TimePassed(), 500) == []
    assert not made.done


def test_a_killed_coordinator_starts_again_and_its_workers_stay():
    made = supervisor()
    actions = made.handle(Exited("coordinator", 137), 5)
    assert of(SendSignal, actions) == []
    assert of(StartProcess, actions) == [StartProcess("coordinator", 2)]
    assert made.coordinator_restarts == 1


def test_a_coordinator_over_budget_ends_the_job():
    made = supervisor(coordinator=0)
    actions = made.handle(Exited("coordinator", 1, "", "disk on fire"), 5)
    assert of(SendSignal, actions) == [
        SendSignal("worker-0", SIGTERM),
        SendSignal("worker-1", SIGTERM),
    ]
    assert (made.end.phase, made.end.reason, made.end.exit_code) == (
        Phase.FAILED,
        EndReason.COORDINATOR_FAILED,
        1,
    )
    assert "disk on fire" in made.end.message
    made.handle(Exited("worker-0", 0), 6)
    assert not made.done
    made.handle(Exited("worker-1", 0), 6)
    assert made.done


def test_a_coordinators_last_word_counts_without_its_log():
    made = supervisor()
    said = End(Phase.FAILED, EndReason.CHECKPOINT_FAILED, "No space left on device")
    actions = made.handle(Exited("coordinator", 1, "CheckpointFailed", said.message, said), 5)
    assert made.end is said
    assert {action.name for action in of(SendSignal, actions)} == {"worker-0", "worker-1"}
    assert of(StartProcess, made.handle(TimePassed(), 100)) == []


@pytest.mark.parametrize(
    ("reason", "expected"),
    [("", EndReason.NON_RETRYABLE_EXIT), ("RunDirectoryLocked", None)],
    ids=["invalid job", "predecessor's lock"],
)
def test_a_coordinators_exit_2(reason, expected):
    made = supervisor()
    made.handle(Exited("coordinator", 2, reason), 5)
    assert (made.end.reason if made.end else None) is expected


def test_a_finished_job_is_left_to_end_by_itself():
    made = supervisor()
    assert made.handle(JobFinished(), 100) == []
    assert made.handle(Exited("worker-0", 0, "stopped"), 100.1) == []
    assert made.handle(Exited("coordinator", 0), 101) == []
    assert made.next_deadline() == 101 + WORKERS_ALONE_SECONDS
    assert made.handle(TimePassed(), 101 + WORKERS_ALONE_SECONDS) == [
        SendSignal("worker-1", SIGTERM)
    ]
    assert made.handle(TimePassed(), 100 + DISMISSAL_SECONDS + DRAIN_SECONDS) == [
        SendSignal("worker-1", SIGKILL)
    ]
    made.handle(Exited("worker-1", 137), 131)
    assert made.done
    assert made.end is None


def test_a_coordinator_whose_workers_are_all_gone_need_not_wait_for_them():
    made = supervisor(workers=0)
    made.handle(Exited("worker-0", 137), 5)
    made.handle(JobFinished(), 100)
    made.handle(Exited("worker-1", 0, "stopped"), 100.5)
    assert made.next_deadline() == 100.5 + COORDINATOR_ALONE_SECONDS
    assert made.handle(TimePassed(), 100.5 + COORDINATOR_ALONE_SECONDS) == [
        SendSignal("coordinator", SIGTERM)
    ]


def test_a_coordinator_that_waits_for_its_last_scrape_is_given_the_time():
    made = supervisor(workers=0)
    made.handle(JobFinished(linger_seconds=45), 100)
    made.handle(Exited("worker-0", 0, "stopped"), 100.5)
    made.handle(Exited("worker-1", 0, "stopped"), 100.5)
    assert made.next_deadline() == 145 + COORDINATOR_ALONE_SECONDS
    assert len(of(SendSignal, made.handle(StopRequested(), 101))) == 1


def test_nothing_starts_after_the_end():
    made = supervisor()
    made.handle(Exited("worker-0", 137), 5)
    made.handle(JobFinished(), 6)
    assert of(StartProcess, made.handle(TimePassed(), 1000)) == []


def test_the_first_signal_drains_and_the_second_kills():
    made = supervisor()
    assert {(action.name, action.signal) for action in made.handle(StopRequested(), 5)} == {
        (name, SIGTERM) for name in EVERYONE
    }
    assert made.next_deadline() == 5 + DRAIN_SECONDS
    made.handle(Exited("coordinator", 143), 6)
    assert {(action.name, action.signal) for action in made.handle(StopRequested(), 7)} == {
        ("worker-0", SIGKILL),
        ("worker-1", SIGKILL),
    }
    assert made.end.reason is EndReason.INTERRUPTED
    assert made.end.exit_code == 130


def test_a_signal_after_the_end_hurries_and_keeps_the_end():
    made = supervisor()
    made.handle(JobFinished(), 5)
    assert len(of(SendSignal, made.handle(StopRequested(), 6))) == 3
    assert made.end is None


NAMES = st.sampled_from(sorted(EVERYONE))
EVENTS = st.one_of(
    st.builds(
        Exited,
        NAMES,
        st.sampled_from([0, 1, 2, 3, 4, 137, 143]),
        st.sampled_from(["", "stopped", "left", "RunDirectoryLocked"]),
    ),
    st.just(JobFinished()),
    st.just(StopRequested()),
    st.just(TimePassed()),
)


@given(history=st.lists(st.tuples(EVENTS, st.floats(0, 60)), max_size=60), budget=st.integers(0, 3))
def test_any_history_comes_to_an_end(history, budget):
    made = supervisor(workers=budget, coordinator=budget)
    running, attempts, now = set(EVERYONE), dict.fromkeys(EVERYONE, 1), 0.0

    def follow(actions):
        for action in actions:
            if isinstance(action, StartProcess):
                assert action.name not in running
                assert action.attempt > attempts[action.name]
                running.add(action.name)
                attempts[action.name] = action.attempt
            elif isinstance(action, SendSignal):
                assert action.name in running

    for event, passed in history:
        now += passed
        if isinstance(event, Exited):
            if event.name not in running:
                continue
            running.discard(event.name)
        follow(made.handle(event, now))
    follow(made.handle(JobFinished(), now))
    for name in sorted(running):  # whoever is left is killed in the end
        while made.next_deadline() is not None:
            now = max(now, made.next_deadline())
            follow(made.handle(TimePassed(), now))
        running.discard(name)
        follow(made.handle(Exited(name, 137), now))
    assert made.done


def test_a_site_starts_only_the_workers_that_are_wanted():
    site = Supervisor(0, RestartPolicy(9, 10), None, frozenset(), drain_seconds=25)
    assert site.handle(WorkersWanted((2, 5)), 0) == [
        StartProcess("worker-2", 1),
        StartProcess("worker-5", 1),
    ]
    assert site.handle(StartsPaused(), 1) == []
    assert of(StartProcess, site.handle(Exited("worker-2", 1), 2)) == []
    assert (site.handle(TimePassed(), 20), site.next_deadline(), site.running_workers) == (
        [],
        None,
        {5: 0},
    )
    assert site.handle(WorkersWanted((2, 5)), 21) == [StartProcess("worker-2", 2)]
    site.handle(Exited("worker-5", 0, "retired"), 22)
    assert site.handle(WorkersWanted((2, 5)), 23) == site.handle(WorkersWanted((2,)), 24) == []
    assert site.handle(WorkersWanted((2, 5)), 25) == [StartProcess("worker-5", 1)], (
        "the job has grown again"
    )
    assert site.handle(StopRequested(), 30) == [
        SendSignal("worker-2", SIGTERM),
        SendSignal("worker-5", SIGTERM),
    ]
    site.handle(Exited("worker-2", 0), 31)
    assert site.handle(WorkersWanted((2, 5)), 54) == []
    assert site.handle(TimePassed(), 55) == [SendSignal("worker-5", SIGKILL)]
