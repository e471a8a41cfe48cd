"""An exception that the coordinator keeps raising reaches the user."""

import pytest

from fedcore.coordinator.repeated_errors import MAX_REPORTS, REPEATS, RepeatedErrors
from fedcore.reporting.views.live_state import LiveState
from support.events import START, make_event
from support.runs import TASK, Runs

_FAULT = """
from fedcore.http_server import connection, server

def fail(*_):
    raise AttributeError("this Python lacks something")

{function} = fail
"""


def test_reports_an_error_once_it_repeats_and_never_again():
    events = []
    errors = RepeatedErrors(events.append)
    for _ in range(REPEATS - 1):
        errors.count(KeyError("w"))
    assert events == []
    for _ in range(100):
        errors.count(KeyError("w"))
    assert [event.error for event in events] == ["KeyError: 'w'"]


def test_a_client_cannot_flood_the_event_log():
    events = []
    errors = RepeatedErrors(events.append)
    for number in range(100):
        kind = type(f"Error{number}", (Exception,), {})
        for attempt in range(10):
            errors.count(kind(f"{attempt}\n" * 1000))
    assert len(events) == MAX_REPORTS
    assert all(event.error.isprintable() and len(event.error) <= 300 for event in events)


def test_the_live_views_show_it():
    state = LiveState(rounds=3, required=2, workers={})
    state.feed(make_event("error_repeated", error="KeyError: 'w'"))
    [problem] = state.problems(START)
    assert "KeyError: 'w'" in problem


@pytest.mark.long
@pytest.mark.parametrize(
    "function",
    ["connection.ClientConnection.connection_made", "server._check_framing"],
    ids=["in a callback", "in a route"],
)
def test_a_run_prints_it_while_no_worker_can_register(function, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(_FAULT.format(function=function))
    (tmp_path / TASK.name).write_text(TASK.read_text())
    runs = Runs(tmp_path, environment={"PYTHONPATH": str(tmp_path)})
    try:
        line = runs.wait_for(runs.start(), "error_repeated")
    finally:
        runs.kill()
    assert "AttributeError: this Python lacks something" in line
