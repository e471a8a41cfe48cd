"""The live view's looks."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from rich.console import Console

from fedcore.reporting.views.live_state import LiveState, describe_size
from fedcore.reporting.views.live_view import LiveView, render, sparkline
from fedcore.reporting.views.worker_status import WorkerState, WorkerStatus
from fedcore.spec import Quorum, Spec
from support.events import make_event

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def drawn(board, width=120):
    console = Console(width=width, color_system=None)
    with console.capture() as capture:
        console.print(render(board, "fedcore 0.1.0 · mnist", NOW, width))
    return capture.get()


def a_board(workers=3):
    board = LiveState(
        rounds=10,
        required=2,
        workers={f"worker-{i}": WorkerStatus(f"worker-{i}") for i in range(workers)},
    )
    board.round, board.opened, board.accepted, board.completed = (
        7,
        NOW - timedelta(seconds=1.4),
        1,
        6,
    )
    for version, value in ((5, 0.95), (6, 0.934)):
        board.feed(
            make_event(
                "evaluated",
                version=version,
                metrics={"loss": 0.25, "dice": value},
                main_metric="dice",
                best_version=5,
            )
        )
    return board


def test_render_shows_round_and_workers():
    board = a_board()
    (
        board.workers["worker-0"].state,
        board.workers["worker-0"].round_trip_s,
        board.workers["worker-0"].epochs,
    ) = WorkerState.IN, 0.41, 6.0
    board.workers["worker-2"].state, board.workers["worker-2"].note = (
        WorkerState.EXITED,
        "exit 137, restart 1 of 3 in 8 s",
    )
    text = drawn(board)
    assert "Round 7/10" in text
    assert "1.4 s, 1 update (2 needed)" in text
    assert "dice 0.934 (round 6)" in text
    assert "best 0.950 (round 5) · loss 0.250" in text
    assert "worker-0    ● done" in text
    assert "0.41 s  6.00 epochs" in text
    assert "worker-2    ✕ lost      exit 137, restart 1 of 3 in 8 s" in text


def test_render_shows_at_most_twenty_workers_worst_first():
    board = a_board(1000)
    board.workers["worker-999"].state = WorkerState.LOST
    text = drawn(board)
    assert "and 980 more" in text
    assert text.index("worker-999") < text.index("worker-0 ")


def test_render_fits_a_narrow_terminal():
    assert all(len(line) <= 60 for line in drawn(a_board(), width=60).splitlines())


def test_the_view_draws_what_it_was_told(capsys):
    console = Console(width=120, force_terminal=True, color_system=None)
    with LiveView(console, a_board(), "header") as view:
        view.event(make_event("fault", kill="worker-1", round=7))
        view.refresh()
    shown = capsys.readouterr().out
    assert "killed worker-1 in round 7, as requested" in shown
    assert "Round 7/10" in shown


def test_workers_on_a_cluster_are_ready_or_wait_for_something():
    board = a_board()
    board.workers["worker-0"].state = WorkerState.READY
    board.workers["worker-1"].state, board.workers["worker-1"].note = (
        WorkerState.WAITING,
        "ImagePullFailed: no such image",
    )
    shown = drawn(board)
    assert "worker-0    ● ready" in shown
    assert "worker-1    ◌ waiting   ImagePullFailed: no such image" in shown


def test_sparkline():
    assert sparkline([]) == ""
    assert sparkline([0.5]) == "▄"
    assert sparkline([0.0, 0.5, 1.0]) == "▂▅█"
    assert len(sparkline([float(i) for i in range(100)])) == 24


def test_evaluators_are_no_part_of_the_quorum():
    spec = Spec.model_validate(
        {
            "rounds": 4,
            "task": {"entrypoint": "task:task"},
            "workers": {"replicas": 5, "evaluators": 2},
            "quorum": {"percent": 60},
        }
    )
    assert describe_size(spec) == ["3 workers and 2 evaluators", "a round needs 2 of 3", "4 rounds"]
    state = LiveState.begin(4, 5, spec.quorum, evaluators=2)
    state.feed(make_event("worker_registered", worker="worker-3", attempt=1, kind="new"))
    assert "only evaluates" in drawn(state)


def test_sites_are_named_with_what_they_wait_for_and_what_they_say():
    state = LiveState.begin(4, 3, Quorum())
    state.feed(make_event("run_started", sites={"worker-0": "riverside", "worker-1": "hill"}))
    state.feed(make_event("site_reported", site="riverside", reason="it waits", note="next week"))
    assert list(state.problems(NOW)) == [
        "riverside is missing: it waits",
        "hill is missing: it has not connected yet",
        'riverside says: "next week"',
    ]
    state.feed(make_event("site_reported", site="riverside", reason=""))
    assert len(list(state.problems(NOW))) == 1
