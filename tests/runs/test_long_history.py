"""Reading a long run takes little memory, however many workers and metrics it has."""

from __future__ import annotations

import tracemalloc
from collections import deque

import pytest

from fedcore.jobs.interface import LogSelection
from fedcore.jobs.local.backend import LocalJob
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.run_files import EVENTS, LOGS
from fedcore.reporting.write_report import read_history, read_summary
from fedcore.runs.csv_files import rebuild_tables
from fedcore.runs.event_tail import EventTail
from support.long_runs import BYTES_PER_ROUND, WORKERS, measure_growth, write_rounds


def follow(run_dir):
    deque(LocalJob(run_dir, TerminalMessenger()).events(follow=False), maxlen=0)


@pytest.mark.integration
@pytest.mark.parametrize("read", [EventTail, follow, read_summary, rebuild_tables, read_history])
def test_memory_grows_little_with_each_round(tmp_path, read):
    assert measure_growth(tmp_path, read) <= BYTES_PER_ROUND


def test_nothing_is_lost_for_that(tmp_path):
    write_rounds(tmp_path / EVENTS, 30)
    history = read_history(tmp_path)
    assert [totals.accepted for totals in history.worker_totals()] == [30] * WORKERS
    assert history.curve("loss") == {number: 1 / number for number in range(1, 31)}
    assert history.confidence_bands()["loss"][4] == (0, 0.5)
    assert history.interval(4, "loss").method == "Wald"
    assert history.detailed.version == 30


@pytest.mark.parametrize(("tail", "lines"), [(None, 2000), (3, 3), (0, 0)])
def test_a_long_log_of_a_process_is_read_line_by_line(tmp_path, tail, lines):
    (tmp_path / LOGS).mkdir()
    (tmp_path / LOGS / "coordinator.log").write_text(("x" * 1000 + "\n") * 2000)
    job = LocalJob(tmp_path, TerminalMessenger())
    tracemalloc.start()
    try:
        assert sum(1 for _ in job.logs(LogSelection(tail=tail))) == lines
        assert tracemalloc.get_traced_memory()[1] < 1e6
    finally:
        tracemalloc.stop()
