"""The run directory: names, torn lines, and CSV text to the letter."""

from __future__ import annotations

import csv
from datetime import UTC, datetime

import pytest

from fedcore.protocol import run_files
from fedcore.runs.continuation import reopen_run
from fedcore.runs.csv_files import TableFiles, rebuild_tables
from fedcore.runs.directory import new_run_dir, write_json
from fedcore.runs.event_reader import read_end, read_events
from fedcore.runs.model_files import publish_newest_version
from fedcore.runs.state import RunState
from fedcore.runs.summary import summarize, summarize_state
from support.checkpoints import write_checkpoint
from support.events import event_line

ROUNDS_CSV = """\
round,resume,outcome,opened_at,duration_s,overhead_s,participants,required,accepted,late,duplicate,rejected,stragglers,lost,\
deadlines_missed,quorum_wait_s,round_trip_p50_s,round_trip_p95_s,round_trip_max_s,slowest_worker,aggregation_s,checkpoint_s,samples,\
epochs_min,epochs_median,epochs_max,bytes_sent,bytes_received,train_loss,accuracy,loss,epsilon,f1
1,0,full,2026-11-24T09:11:04.000Z,1.0,0.25,2,2,2,0,1,1,0,0,0,0.25,0.875,0.9875,1.0,worker-1,0.02,0.01,200,0.5,0.75,1.0,810,1220,0.5,0.625,1.25,,
2,0,full,2026-11-24T09:11:05.125Z,1.375,,2,2,2,1,0,0,0,1,0,0.5,0.625,0.7375,0.75,worker-1,0.02,0.01,200,0.25,0.625,1.0,800,800,0.5,0.875,0.5,,0.8
"""
UPDATES_CSV = """\
time,resume,round,worker,attempt,result,reason,round_trip_s,train_s,epochs,samples,bytes,staleness_rounds,base_version,train_loss,\
eval_accuracy,eval_loss,epsilon,norm
2026-11-24T09:11:04.750Z,0,1,worker-0,1,accepted,,0.75,0.5,1.0,100,400,0,0,0.5,,,,
2026-11-24T09:11:04.800Z,0,1,worker-1,1,rejected,non_finite,,,1.0,100,400,0,0,0.5,,,,
2026-11-24T09:11:05.000Z,0,1,worker-1,1,accepted,,1.0,0.875,0.5,100,400,0,0,0.5,,,,
2026-11-24T09:11:05.010Z,0,1,worker-1,1,duplicate,,,,1.0,100,400,0,0,0.5,,,,
2026-11-24T09:11:05.200Z,0,1,worker-1,1,stale,,1.2,,1.0,100,400,1,0,0.5,,,,
2026-11-24T09:11:06.000Z,0,2,worker-0,1,accepted,,0.5,0.25,1.0,100,400,0,1,0.5,0.5,1.5,,
2026-11-24T09:11:06.500Z,0,2,worker-1,1,accepted,,0.75,0.5,0.25,100,400,0,1,0.5,0.75,1.0,,
"""


def write_events(path, events):
    path.write_bytes(b"".join(event.to_line() for event in events))


def read(run_dir):
    return (run_dir / run_files.ROUNDS).read_text("utf-8"), (run_dir / run_files.UPDATES).read_text(
        "utf-8"
    )


def test_tables_of_a_run_to_the_letter(tmp_path, two_rounds):
    write_events(tmp_path / run_files.EVENTS, two_rounds)
    rebuild_tables(tmp_path)
    assert read(tmp_path) == (ROUNDS_CSV, UPDATES_CSV)


@pytest.mark.parametrize("cut", range(0, 27, 3))
def test_a_resume_at_any_event_gives_the_same_files(tmp_path, two_rounds, cut):
    with TableFiles(tmp_path) as files:
        for event in two_rounds[:cut]:
            files.feed(event)
    with (tmp_path / run_files.ROUNDS).open("a") as file:
        file.write("1,0,fu")  # killed half-way through a row
    with TableFiles(tmp_path, two_rounds[:cut]) as files:
        for event in two_rounds[cut:]:
            files.feed(event)
    assert read(tmp_path) == (ROUNDS_CSV, UPDATES_CSV)


def test_no_name_of_a_metric_damages_a_table(tmp_path, log):
    names = [
        "round",
        "train_loss",
        "train_f1",
        "=1+1",
        "a;=1+1",
        'a,"b"',
        "a\nb",
        "x" * 200,
        "s",
        *(f"z{number:03}" for number in range(200)),
    ]
    for number, metrics in enumerate(
        ({}, dict.fromkeys(names[:9], 7.0), dict.fromkeys(names, 7.0), {"~main": 7.0}), 1
    ):
        trained = {"f1": 8.0, "s": 9.0} if metrics else None
        log.add(number, "round_opened", round=number)
        log.update(number, number, "worker-0", train_s=0.25, metrics=metrics, train_metrics=trained)
        log.closed(number, number, train_metrics=trained)
        log.add(number, "evaluated", version=number, metrics=metrics, main_metric="~main")
    log.add(5, "run_finished")
    with TableFiles(tmp_path) as files:
        for event in log:
            files.feed(event)
    written = read(tmp_path)
    rounds, updates = (list(csv.DictReader(text.splitlines())) for text in written)
    assert (
        [row["round"] for row in rounds]
        == [row["round"] for row in updates]
        == ["1", "2", "3", "4"]
    )
    assert all(
        None not in (*row, *row.values()) and len(row) < 140 for row in (*rounds, *updates)
    ), "rows as long as the header"
    wanted = {
        "train_loss": "0.5",
        "train_f1": "8.0",
        "eval_round": "7.0",
        "eval_train_loss": "7.0",
        "eval_train_f1": "7.0",
    }
    assert (wanted | {"eval_=1+1": "7.0", "a;'=1+1": "7.0", 'a,"b"': "7.0"}).items() <= rounds[
        1
    ].items()
    assert (wanted | {"train_s": "0.25", "train_s_": "9.0", "eval_s": "7.0"}).items() <= updates[
        1
    ].items()
    assert [row["eval_~main"] for row in rounds] == ["", "", "", "7.0"], (
        "the main metric has a column in a full table"
    )
    TableFiles(tmp_path, log).close()
    assert read(tmp_path) == written
    assert {path.name for path in tmp_path.iterdir()} == {run_files.ROUNDS, run_files.UPDATES}


def test_rows_are_on_disk_as_soon_as_they_are_complete(tmp_path, two_rounds):
    files = TableFiles(tmp_path)
    for event in two_rounds[:8]:
        files.feed(event)
    assert read(tmp_path)[1] == "".join(UPDATES_CSV.splitlines(keepends=True)[:3])
    files.close()


def test_read_events_drops_torn_lines(tmp_path):
    path = tmp_path / run_files.EVENTS
    a, b, c, d = (event_line("worker_left", worker=name) for name in "abcd")
    path.write_bytes(a + b[:20] + b + c + d[:-1])
    assert [event.worker for event in read_events(path)] == ["a", "c"]


def test_read_events_of_no_file_is_empty(tmp_path):
    assert list(read_events(tmp_path / run_files.EVENTS)) == []


def test_new_run_dir_is_named_by_time_and_job_and_never_shared(tmp_path):
    now = datetime(2026, 11, 24, 9, 11, 3, tzinfo=UTC)
    names = [new_run_dir(tmp_path / "runs", "mnist", now).name for _ in range(3)]
    assert names == ["20261124-091103-mnist", "20261124-091103-mnist-2", "20261124-091103-mnist-3"]


@pytest.mark.parametrize(
    ("phase", "finished"),
    [("Succeeded", True), ("Failed", True), ("Interrupted", False)],
)
def test_the_end_is_read_from_its_summary(tmp_path, phase, finished):
    write_json(tmp_path / run_files.SUMMARY, {"phase": phase, "reason": "any"})
    assert (read_end(tmp_path) is not None) is finished


def test_the_end_is_read_from_its_events(tmp_path, two_rounds):
    write_events(tmp_path / run_files.EVENTS, two_rounds[:-1])
    assert read_end(tmp_path) is None
    write_events(tmp_path / run_files.EVENTS, two_rounds)
    assert read_end(tmp_path) == two_rounds[-1]


def test_publish_newest_version_takes_the_last_complete_pair(tmp_path):
    versions = tmp_path / run_files.VERSIONS
    for number in (1, 2, 3):
        write_checkpoint(versions, number, str(number).encode())
    (versions / "000003.json").unlink()
    publish_newest_version(tmp_path)
    publish_newest_version(tmp_path)
    assert (tmp_path / run_files.MODEL).read_text() == "2"
    assert not (tmp_path / f".{run_files.MODEL}.part").exists()


def test_publish_newest_version_without_any_leaves_nothing(tmp_path):
    publish_newest_version(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_continuing_a_run_keeps_the_bytes_of_its_last_round(tmp_path, two_rounds):
    write_events(tmp_path / run_files.EVENTS, two_rounds)
    reopen_run(tmp_path)
    events = list(read_events(tmp_path / run_files.EVENTS))
    assert summarize(events, run_dir=tmp_path, job="job").to_json()["bytes"] == {
        "sent": 1610,
        "received": 2020,
    }
    end = two_rounds[-1].model_copy(update={"resume": 1, "bytes_sent": 0, "bytes_received": 0})
    write_events(tmp_path / run_files.EVENTS, [*events, end])
    rebuild_tables(tmp_path)
    assert read(tmp_path)[0] == ROUNDS_CSV


def test_attempts_that_a_continuation_skips_are_not_restarts(tmp_path, two_rounds):
    """The operator continues all workers with one attempt number, above the highest that any of
    them has had.
    """
    write_events(tmp_path / run_files.EVENTS, two_rounds)
    reopen_run(tmp_path)
    workers = {event.worker: event for event in two_rounds if event.event == "worker_registered"}
    events = list(read_events(tmp_path / run_files.EVENTS))
    for attempt, restarts in (3, 1), (4, 3):
        events += [
            event.model_copy(update={"resume": 1, "attempt": attempt}) for event in workers.values()
        ]
        assert summarize(events, run_dir=tmp_path).to_json()["worker_restarts"] == restarts


@pytest.mark.parametrize("crashes", [0, 2])
@pytest.mark.parametrize("workers", [1, 2])
def test_starting_processes_to_continue_a_run_is_not_a_restart(
    tmp_path, two_rounds, workers, crashes
):
    """Only the first worker registers again.

    The second either fails before that, or is no longer part of the job.
    """
    two_rounds = [two_rounds[0].model_copy(update={"workers": workers}), *two_rounds[1:]]
    write_events(tmp_path / run_files.EVENTS, two_rounds)
    reopen_run(tmp_path)
    first = next(event for event in two_rounds if event.event == "worker_registered")
    events = [
        *read_events(tmp_path / run_files.EVENTS),
        first.model_copy(update={"resume": 1, "attempt": 9}),
    ]
    summary = summarize_state(
        RunState.of(events),
        run_dir=tmp_path,
        job="job",
        worker_restarts=workers + crashes,
        coordinator_restarts=1 + crashes,
    ).to_json()
    assert (summary["worker_restarts"], summary["coordinator_restarts"]) == (crashes, crashes)
