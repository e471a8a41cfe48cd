from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from fedcore.protocol.run_files import EVENTS
from fedcore.reporting.write_report import read_history, read_summary
from fedcore.runs.state import RunState
from support.events import make_event

BEGAN = datetime(2026, 1, 31, 23, 59, tzinfo=UTC)
DAY = 86_400.0


def log(*lines):
    """Lines of (resume, seconds since the beginning, event)."""
    return [
        make_event(event, time=BEGAN + timedelta(seconds=seconds), resume=resume, seq=seq)
        for seq, (resume, seconds, event) in enumerate(lines)
    ]


@pytest.mark.parametrize(
    ("lines", "active"),
    [
        pytest.param([], 0.0, id="nothing has happened"),
        pytest.param([(0, 0, "run_started")], 0.0, id="one line"),
        pytest.param(
            [(0, 0, "run_started"), (0, 3, "listening"), (0, 40.5, "update")],
            40.5,
            id="one coordinator",
        ),
        pytest.param(
            [
                (0, 0, "run_started"),
                (0, 40, "update"),
                (1, DAY, "coordinator_resumed"),
                (1, DAY + 7, "update"),
            ],
            47.0,
            id="the day between two does not count",
        ),
        pytest.param(
            [
                (0, 0, "run_started"),
                (0, 40, "update"),
                (1, DAY, "coordinator_resumed"),
                (2, 2 * DAY, "coordinator_resumed"),
            ],
            40.0,
            id="coordinators that died at once",
        ),
        pytest.param(
            [
                (0, 0, "run_started"),
                (0, 40, "update"),
                (0, 40, "round_closed"),
                (1, DAY, "coordinator_resumed"),
            ],
            40.0,
            id="a line that was completed later",
        ),
        pytest.param(
            [(0, 0, "run_started"), (0, -50, "update")], 0.0, id="a clock that was set back"
        ),
    ],
)
def test_only_the_time_of_running_coordinators_counts(lines, active):
    assert RunState.of(log(*lines)).active_seconds == pytest.approx(active)


@pytest.mark.parametrize(
    ("lines", "lost"),
    [
        pytest.param([(0, 0, "run_started"), (0, 40, "update")], 0.0, id="never lost"),
        pytest.param(
            [(0, 0, "quorum_lost"), (0, 40, "quorum_regained"), (0, 50, "update")],
            0.0,
            id="regained",
        ),
        pytest.param(
            [(0, 0, "run_started"), (0, 40, "quorum_lost")], 0.001, id="lost in the last line"
        ),
        pytest.param(
            [(0, 0, "run_started"), (0, 40, "quorum_lost"), (0, 52, "round_deadline_missed")],
            12.0,
            id="lost for a while",
        ),
        pytest.param(
            [
                (0, 0, "quorum_lost"),
                (0, 9, "quorum_regained"),
                (0, 40, "quorum_lost"),
                (0, 52, "update"),
            ],
            12.0,
            id="lost once more",
        ),
        pytest.param(
            [
                (0, 40, "quorum_lost"),
                (0, 52, "update"),
                (1, DAY, "coordinator_resumed"),
                (1, DAY + 5, "round_deadline_missed"),
            ],
            17.0,
            id="lost over a restart, the day between does not count",
        ),
    ],
)
def test_loss_clock_stands_while_nobody_runs_the_job(lines, lost):
    assert RunState.of(log(*lines)).lost_seconds == pytest.approx(lost)


def test_the_summary_and_the_report_both_forget_the_evaluations_that_a_rollback_has_undone(
    tmp_path,
):
    events = [
        make_event(
            "evaluated", version=version, metrics={"loss": 1.0 + version}, best_version=version
        )
        for version in range(3)
    ]
    events.append(make_event("rolled_back", version=1, problem="damaged"))
    (tmp_path / EVENTS).write_bytes(b"".join(event.to_line() for event in events))
    history = read_history(tmp_path)
    assert history.curve("loss") == {0: 1.0, 1: 2.0}
    assert history.best_round == read_summary(tmp_path).best.round == 1
