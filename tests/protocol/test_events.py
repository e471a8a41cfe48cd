"""events.jsonl: what is written can be read again, by readers older and newer than the writer."""

from __future__ import annotations

import json
import runpy
from datetime import UTC, datetime
from pathlib import Path
from typing import get_args

import pytest

from fedcore.protocol.events import LogEvent, RoundOpened, RunFinished, parse_event
from support.events import make_event

ROOT = Path(__file__).parents[2]
NAMES = [kind.model_fields["event"].default for kind in get_args(LogEvent)]


@pytest.mark.parametrize("name", NAMES)
def test_a_line_can_be_read_again(name):
    event = make_event(name, 1.5, seq=3, resume=1)
    line = event.to_line()
    assert parse_event(line) == event
    assert json.loads(line) == event.to_json()
    assert list(json.loads(line))[:4] == ["time", "seq", "resume", "event"]


def test_unknown_keys_and_events_of_a_newer_version_are_ignored():
    line = json.loads(make_event("round_opened", round=2).to_line())
    assert isinstance(parse_event(line | {"color": "blue"}), RoundOpened)
    assert parse_event({"event": "round_painted"}) is None


@pytest.mark.parametrize("line", [b'{"event":"round_op', b"", b"\x00\x00\n", b"[1]\n", b"{}\n"])
def test_an_invalid_line_is_parsed_as_none(line):
    assert parse_event(line) is None


def test_a_known_event_that_lacks_a_key_is_an_error():
    with pytest.raises(ValueError, match="required"):
        parse_event({"event": "round_opened", "round": 1})


def test_unknown_values_are_omitted_or_null():
    assert "linger_s" not in make_event("run_finished").to_json()
    assert make_event("run_finished", linger_s=3).to_json()["linger_s"] == 3
    assert isinstance(parse_event(make_event("run_finished", seq=1).to_line()), RunFinished)
    assert make_event("update", seq=0).to_json()["train_loss"] is None


def test_the_reference_page_is_up_to_date():
    page = runpy.run_path(str(ROOT / "docs" / "site" / "events_page.py"))["page"]()
    assert (ROOT / "docs/reference/events.md").read_text("utf-8") == page, "run `make events`"


class Interrupting(datetime):
    """A time during whose formatting Ctrl-C arrives."""

    def astimezone(self, tz=None):
        raise KeyboardInterrupt


@pytest.mark.parametrize("seq", [-1, 3])
@pytest.mark.parametrize("method", ["to_json", "to_line"])
def test_an_interrupt_during_serialization_stays_an_interrupt(method, seq):
    event = make_event("round_opened", seq=seq).model_copy(
        update={"time": Interrupting(1999, 1, 1, tzinfo=UTC)}
    )
    with pytest.raises(KeyboardInterrupt):
        getattr(event, method)()
