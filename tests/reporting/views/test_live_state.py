"""The board: what the live view knows after which events."""

from __future__ import annotations

from datetime import timedelta

import pytest

from fedcore.reporting.views.live_state import LiveState
from fedcore.reporting.views.worker_status import WorkerState, WorkerStatus
from support.events import START, make_event


@pytest.fixture
def board():
    return LiveState(
        rounds=3, required=2, workers={f"worker-{i}": WorkerStatus(f"worker-{i}") for i in range(3)}
    )


def feed(board, at, event, **fields):
    board.feed(make_event(event, at, **fields))


def open_round(board, at, number):
    feed(board, at, "round_opened", round=number, required=2, participants=3)
    for worker in board.workers:
        feed(board, at, "task_sent", round=number, worker=worker, epochs=2.0)


def accept(board, at, number, worker, trip=0.5):
    feed(
        board,
        at,
        "update",
        round=number,
        worker=worker,
        result="accepted",
        round_trip_s=trip,
        epochs=2.0,
    )


def close(board, at, number):
    feed(board, at, "round_closed", round=number, outcome="quorum", duration_s=1.5)


def test_a_round_from_opening_to_close(board):
    open_round(board, 0, 1)
    assert {worker.state for worker in board.workers.values()} == {WorkerState.TRAINING}
    accept(board, 1, 1, "worker-0")
    accept(board, 1, 1, "worker-2")
    assert (
        board.accepted,
        board.workers["worker-0"].state,
        board.workers["worker-0"].round_trip_s,
    ) == (
        2,
        WorkerState.IN,
        0.5,
    )
    close(board, 2, 1)
    assert (board.completed, board.opened) == (1, None)
    assert board.workers["worker-1"].last_late_round == 1
    assert board.workers["worker-0"].last_late_round is None


def test_a_killed_worker_until_it_is_back(board):
    open_round(board, 0, 1)
    feed(board, 1, "worker_exited", worker="worker-1", exit_code=137, restart=1, of=3, in_s=8.0)
    worker = board.workers["worker-1"]
    assert (worker.state, worker.note) == (
        WorkerState.EXITED,
        "killed (exit 137), restart 1 of 3 in 8 s",
    )
    feed(board, 2, "worker_lost", worker="worker-1", silent_s=15.0)
    assert worker.note.startswith("killed (exit 137)")
    feed(board, 9, "worker_registered", worker="worker-1", attempt=2, kind="restart")
    assert (worker.state, worker.note) == (WorkerState.IDLE, "")


def test_a_worker_that_nobody_starts_again_stays_gone(board):
    feed(board, 1, "worker_gave_up", worker="worker-1", exit_code=1)
    feed(board, 2, "worker_lost", worker="worker-1", silent_s=15.0)
    assert board.workers["worker-1"].state is WorkerState.GONE


def test_a_reopened_round_collects_anew(board):
    open_round(board, 0, 1)
    accept(board, 1, 1, "worker-0")
    feed(board, 2, "coordinator_exited", exit_code=137, restart=1, of=3, in_s=1.0)
    assert board.status == "coordinator ended: killed (exit 137), restart 1 of 3"
    open_round(board, 4, 1)
    assert (board.round, board.accepted) == (1, 0)


def test_seconds_left_follow_the_pace_of_the_last_rounds(board):
    open_round(board, 0, 1)
    assert board.seconds_left(START) is None
    open_round(board, 2, 2)
    assert board.seconds_left(START + timedelta(seconds=3)) == pytest.approx(3.0)


def test_accuracy_belongs_to_its_version(board):
    feed(board, 0, "evaluated", version=1, metrics={"accuracy": 0.5, "loss": 1.0})
    feed(board, 0, "evaluated", version=2, metrics={"loss": 0.5})
    assert (board.main_metric, board.main_values) == ("accuracy", {1: 0.5})


def test_events_it_does_not_know_change_nothing(board):
    feed(board, 0, "checkpoint_written", version=1)
    assert board.round == 0


def test_warning_tells_what_is_missing_and_when_the_job_fails(board):
    board.loss_grace_seconds = 60
    open_round(board, 0, 1)
    assert not board.warning(START)
    feed(board, 10, "quorum_lost", round=1, live=1, required=2)
    assert (
        board.warning(START + timedelta(seconds=25))
        == "no quorum: 1 of 2 required workers are live; the job fails in 45 s"
    )
    feed(board, 30, "quorum_regained", round=1, lost_s=20.0)
    accept(board, 31, 1, "worker-0")
    feed(board, 40, "round_deadline_missed", round=1, accepted=1, required=2)
    feed(board, 40, "quorum_lost", round=1, live=3, required=2)
    said = "no quorum: only 1 of 2 updates at the deadline, missed 1 time; the job fails in 60 s"
    assert board.warning(START + timedelta(seconds=40)) == said


def test_the_end_of_an_older_attempt_changes_nothing(board):
    feed(board, 1, "worker_registered", worker="worker-1", attempt=2, kind="restart")
    feed(board, 2, "worker_exited", worker="worker-1", attempt=1, exit_code=137, restart=1, of=3)
    assert (board.workers["worker-1"].state, board.workers["worker-1"].note) == (
        WorkerState.IDLE,
        "",
    )


def test_a_worker_may_be_removed_in_an_open_round(board):
    open_round(board, 0, 1)
    feed(board, 1, "spec_changed", rounds=3, workers=2, required=2)
    close(board, 2, 1)
    assert set(board.workers) == {"worker-0", "worker-1"}


def test_problems_name_the_cause_of_each(board):
    open_round(board, 0, 1)
    accept(board, 1, 1, "worker-0", trip=1.0)
    feed(board, 1, "worker_exited", worker="worker-2", exit_code=137, restart=1, of=3)
    close(board, 2, 1)
    feed(board, 4, "update", round=1, worker="worker-1", result="stale", round_trip_s=4.0)
    assert list(board.problems(START)) == [
        "worker-1 was late in round 1: its task takes 4.0 s, and the round closed after 1.5 s",
        "worker-2 is missing: killed (exit 137), restart 1 of 3",
    ]
    open_round(board, 5, 2)
    for worker in board.workers:
        accept(board, 6, 2, worker)
    close(board, 7, 2)
    assert list(board.problems(START)) == []
