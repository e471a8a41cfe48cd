"""Following events.jsonl past torn lines and restarts of its writer."""

from __future__ import annotations

import resource
import signal
from datetime import UTC, datetime

import pytest

from fedcore.protocol.events import WorkerLeft
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events
from fedcore.runs.event_tail import EventTail
from support.events import event_line


def line(name):
    return event_line("worker_left", worker=name)


def names(events):
    return [event.worker for event in events]


def test_skips_earlier_events(tmp_path):
    (tmp_path / EVENTS).write_bytes(line("old"))
    tail = EventTail(tmp_path)
    with (tmp_path / EVENTS).open("ab") as file:
        file.write(line("new"))
    assert names(tail.read()) == ["new"]
    assert names(tail.read()) == []


def test_a_line_is_taken_when_it_is_complete(tmp_path):
    tail = EventTail(tmp_path)
    assert names(tail.read()) == []
    whole = line("a") + line("b")
    (tmp_path / EVENTS).write_bytes(whole[:-5])
    assert names(tail.read()) == ["a"]
    (tmp_path / EVENTS).write_bytes(whole)
    assert names(tail.read()) == ["b"]


def test_a_torn_line_that_the_next_coordinator_cuts_off_is_never_seen(tmp_path):
    tail = EventTail(tmp_path)
    (tmp_path / EVENTS).write_bytes(line("a") + line("torn")[:4])
    assert names(tail.read()) == ["a"]
    (tmp_path / EVENTS).write_bytes(line("a") + line("after"))
    assert names(tail.read()) == ["after"]


def test_append_after_takes_the_place_of_a_torn_line(tmp_path):
    (tmp_path / EVENTS).write_bytes(line("a") + b'{"event": "to')
    tail = EventTail(tmp_path)
    tail.append_after(line("end"))
    assert names(read_events(tmp_path / EVENTS)) == ["a", "end"]


def test_append_after_writes_all_or_nothing(tmp_path):
    (tmp_path / EVENTS).write_bytes(line("a") + b'{"event": "to')
    tail = EventTail(tmp_path)
    limits, handler = (
        resource.getrlimit(resource.RLIMIT_FSIZE),
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN),
    )
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(line("a")) + 5, limits[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            tail.append_after(line("end"))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
    assert (tmp_path / EVENTS).read_bytes() == line("a")


def test_a_log_that_is_restored_without_its_last_events_is_followed_further(tmp_path):
    def at(second, name):
        return WorkerLeft(
            time=datetime(2026, 1, 1, 0, 0, second, tzinfo=UTC), worker=name, attempt=1
        ).to_line()

    tail = EventTail(tmp_path)
    (tmp_path / EVENTS).write_bytes(at(1, "committed") + at(2, "lost") + at(3, "lost too"))
    assert len(names(tail.read())) == 3
    (tmp_path / EVENTS).write_bytes(at(1, "committed") + at(4, "next"))
    assert names(tail.read()) == ["next"]
    assert names(tail.read()) == []


def test_a_read_ends_although_events_keep_coming(tmp_path):
    tail = EventTail(tmp_path)
    (tmp_path / EVENTS).write_bytes(line("a"))
    events = tail.read()
    assert next(events).worker == "a"
    with (tmp_path / EVENTS).open("ab") as file:
        file.write(line("b"))
    assert names(events) == []
    assert names(tail.read()) == ["b"]
