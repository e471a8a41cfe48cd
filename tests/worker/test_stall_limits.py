"""When a training counts as stalled.

The clock is a number; tests/faults/test_stalls.py has real processes.
"""

import subprocess
from threading import Event

import pytest

from fedcore.worker import busy_check
from fedcore.worker.stalls import StallRecord, StallTimer
from support.waiting import eventually

STEP = 0.5


def wait(timer, seconds):
    return next(filter(None, (timer.advance(STEP) for _ in range(int(seconds / STEP)))), "")


def train(timer, seconds, stall_seconds=None, action="training", superseded=None):
    """Return the message of the kill, or an empty string if the training returns."""
    try:
        with timer.watching(action, stall_seconds, superseded or Event()):
            if stalled := wait(timer, seconds):
                raise TimeoutError(stalled)  # noqa: TRY301 - a kill does not let the block end
    except TimeoutError as error:
        timer.note_kill(str(error))
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("record", "stall_seconds", "limit"),
    [
        (StallRecord(), None, 3600),
        (StallRecord(0.0), None, 60),
        (StallRecord(7.0), None, 70),
        (StallRecord(7.0, kills=2), None, 280),
        (StallRecord(), 2, 2),
        (StallRecord(7.0, kills=1), 2, 4),
    ],
)
def test_limit(record, stall_seconds, limit):
    assert record.limit(stall_seconds) == limit


@pytest.mark.parametrize(("deadline", "limit"), [(600, 3600), (4000, 4000)])
def test_a_first_training_may_be_silent_for_an_hour_or_until_its_deadline(deadline, limit):
    timer = StallTimer()
    with timer.watching("training", None, Event(), deadline):
        assert wait(timer, 5000) == f"its training made no progress for {limit} s"


def test_the_longest_training_and_the_doubling_survive_a_restart(tmp_path):
    timer = StallTimer(tmp_path / "stalls")
    assert [train(timer, seconds) for seconds in (20, 5, 1000)] == [
        "",
        "",
        "its training made no progress for 200 s",
    ]
    assert train(timer, 1000).endswith(" 400 s")
    assert train(StallTimer(tmp_path / "stalls"), 1000).endswith(" 400 s"), (
        "the process has ended before it could save the last kill"
    )


@pytest.mark.parametrize(("run_id", "is_killed"), [("short", True), ("long", False)])
def test_the_short_trainings_of_one_run_set_no_limit_for_another(tmp_path, run_id, is_killed):
    timer = StallTimer(tmp_path / "stalls")
    timer.follow_run("short")
    train(timer, 1)
    timer = StallTimer(tmp_path / "stalls")
    timer.follow_run(run_id)
    assert bool(train(timer, 1000)) is is_killed


def test_records_survive_a_kill_without_a_disk(tmp_path):
    timer = StallTimer(tmp_path / "gone/stalls")
    assert [train(timer, seconds)[-5:] for seconds in (10, 1000, 1000)] == ["", "100 s", "200 s"]


@pytest.mark.parametrize("content", ["", "[]", '{"training": ["x", 1]}', '{"training": []}'])
def test_damaged_records_are_ignored(tmp_path, content):
    (tmp_path / "stalls").write_text(content)
    assert train(StallTimer(tmp_path / "stalls"), 100) == ""


def test_a_doubling_stays_only_while_trainings_need_it():
    timer = StallTimer()
    assert [bool(train(timer, 7, 2)) for _ in range(4)] == [True, True, False, False]
    assert train(timer, 0.5, 2) == ""
    assert train(timer, 7, 2).endswith(" 2 s")


def test_progress_restarts_the_limit_and_a_suspension_does_not_count():
    timer = StallTimer()
    with timer.watching("training", 2, Event()):
        for _ in range(10):
            assert not wait(timer, 1.5)
            assert not timer.advance(8 * 3600)
            timer.progress()
        assert wait(timer, 3)
    assert not wait(timer, 100), "an idle worker"


def test_neither_other_work_nor_a_training_that_was_cut_short_sets_the_limit():
    timer, superseded = StallTimer(), Event()
    superseded.set()
    assert [
        train(timer, 1, action="evaluation"),
        train(timer, 1, superseded=superseded),
        train(timer, 100),
    ] == ["", "", ""]


@pytest.mark.parametrize(
    ("cpu_share", "bytes_per_second", "busy_seconds", "stall_seconds", "killed_after"),
    [
        pytest.param(0.01, 0, 9999, None, 60, id="blocked"),
        pytest.param(1, 0, 9999, None, 3600, id="computing"),
        pytest.param(0, 1, 9999, None, 3600, id="printing"),
        pytest.param(1, 0, 100, None, 160, id="computing, and then blocked"),
        pytest.param(1, 1, 9999, 90, 90, id="with the job's limit"),
    ],
)
def test_a_busy_task_gets_an_hour_by_default(
    monkeypatch, cpu_share, bytes_per_second, busy_seconds, stall_seconds, killed_after
):
    def measure(_pid):
        seconds = min(timer.silence, busy_seconds)
        return busy_check._Usage(cpu_share * seconds, bytes_per_second * seconds)

    monkeypatch.setattr(busy_check, "_measure", measure)
    timer, check = StallTimer(), busy_check.BusyCheck(0)
    train(timer, 1)
    with timer.watching("training", stall_seconds, Event()):
        while not timer.advance(STEP, was_busy=check.has_been_busy(timer.silence)):
            pass
        assert timer.silence == killed_after + 2 * STEP


@pytest.mark.linux
def test_the_output_of_a_child_process_counts_but_not_the_workers_own():
    # The shell stands for the worker, and `cat` for its script.
    command = ["sh", "-c", "echo worker; cat; true"]
    with subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdin.write(b"hi\n")
        eventually(lambda: busy_check._measure(worker.pid).written_bytes == 3, "the output")
        worker.communicate()
