"""A long round in the live view."""

from datetime import timedelta

import pytest
from rich.console import Console

from fedcore.reporting.views.live_state import LiveState
from fedcore.reporting.views.live_view import render
from fedcore.spec import Quorum
from support.events import START, make_event

NOW = START + timedelta(seconds=7200)


@pytest.fixture
def state():
    """Two hours into the first of two rounds. The site clinic is lost, and worker-2 trains."""
    state = LiveState.begin(2, 3, Quorum())
    state.feed(make_event("run_started", sites={"worker-1": "clinic"}))
    state.feed(make_event("round_opened", round=1, required=3))
    for index in range(3):
        state.feed(make_event("worker_registered", worker=f"worker-{index}"))
        state.feed(make_event("task_sent", round=1, worker=f"worker-{index}"))
    state.feed(make_event("update", 5400, round=1, worker="worker-0", round_trip_s=5400))
    state.feed(make_event("worker_lost", 6000, worker="worker-1", silent_s=15))
    workers = [
        {"worker": "worker-1", "done": 0.4, "lost": True},
        {"worker": "worker-2", "done": 0.7, "left_s": 3600},
    ]
    report = {"done": 0.7, "left_s": 3600, "awaited": 2, "workers": workers}
    state.feed(make_event("round_progressed", 7200, round=1, **report))
    return state


def drawn(state):
    console = Console(width=95, color_system=None)
    with console.capture() as capture:
        console.print(render(state, "header", NOW, 95))
    return " ".join(capture.get().split())


def test_each_worker_that_the_round_waits_for_has_a_bar(state):
    text = drawn(state)
    assert "worker-0 ● done 1 h 30 min" in text
    assert "clinic ✕ lost ████░░░░░░ 40 % silent for 15 s" in text
    assert "worker-2 ◐ training ███████░░░ 70 % 1 h left" in text
    assert "it waits for clinic (lost at 40 %), worker-2 (70 %, 1 h left)" in text


def test_the_first_round_stands_for_the_others(state):
    assert state.seconds_left(NOW + timedelta(seconds=30)) == 3570 + 10_800
    assert state.remaining(NOW) == "about 4 h left"


def test_a_worker_that_has_answered_is_no_longer_awaited(state):
    state.feed(make_event("update", 7200, round=1, worker="worker-2"))
    assert state.outlook().endswith("it waits for clinic (lost at 40 %)")
    assert "███████" not in drawn(state)


@pytest.mark.parametrize("event", ["round_closed", "round_opened"])
def test_the_bars_end_with_their_round(state, event):
    state.feed(make_event(event, 7200, round=2))
    assert "%" not in drawn(state)
