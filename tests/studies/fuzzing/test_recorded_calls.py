"""Every call that a site's worker makes, and the line of the audit log that must precede it."""

import base64
import inspect
import re

import pytest

from fedcore.client.transport.http import HttpClient
from fedcore.protocol.messages import Hello, UpdateReport
from fedcore.protocol.sums import pack_values
from fedcore_studies.federation.site.gate import gate
from support.json_lines import read_json_lines
from tests.studies.fuzzing.non_interference.histories import History
from tests.studies.fuzzing.non_interference.world import World, play
from tests.support.mutations import REPOSITORY

pytestmark = pytest.mark.fresh_process

_WORKER_CODE = [
    "fedcore/worker/**/*.py",
    "fedcore/client/**/*.py",
    "studies/fedcore_studies/federation/site/gate/download.py",
    "studies/fedcore_studies/federation/site/identity.py",
]
_SEEDS = (9, 10, 14, 15, 11_000, 11_001, 11_003)
"""Histories that together make each call, with and without masks."""
_KEYS = {"offer", "encrypted_shares", "shares_signature", "signature", "shares"}
_FREE_OF_RECORDS = _KEYS | {"unable", "complaints"}
"""The fields of a step of secure aggregation that are random, or that reply to random ones."""


def _last(lines, event, **fields):
    matches = [line for line in lines if line["event"] == event and fields.items() <= line.items()]
    return matches[-1] if matches else None


def _without(message, *names):
    return {
        name: value for name, value in message.items() if name not in {"call", "arguments", *names}
    }


def _has_no_content(count):
    """Return the check of a call whose arguments are the session, and a time limit or a model."""
    return lambda message, _lines: len(message["arguments"]) == count and not _without(message)


def _has_registration(message, lines):
    line = _last(lines, "registered")
    # The token is a secret, and the totals come from the coordinator.
    unrecorded = {name: message.get(name) for name in ("token", "totals", "index")}
    if line is None:
        return False
    recorded = Hello.model_validate(line | unrecorded).to_wire()
    sent = _without(message)
    has_same_tasks = set(recorded.pop("tasks")) == set(sent.pop("tasks"))  # in any order
    return has_same_tasks and recorded == sent


def _has_sum(message, lines):
    name = message["layout"]["name"]
    announced = _last(lines, "announced", name=name)
    parts = announced and [{"shape": shape} for shape in announced["shapes"]]
    if not announced or message["layout"] != {"name": name, "parts": parts}:
        return False
    if _without(message, "layout", "attempt", "values", "sum", "loading"):
        return False
    if not message.keys() & {"values", "sum"}:
        return True

    contributed = _last(lines, "contributed", name=name, masked="sum" in message)
    if "values" in message:
        return contributed and base64.b64decode(message["values"]) == pack_values(
            contributed["values"]
        )
    answer = {field: value for field, value in message["sum"].items() if value}
    if answer.pop("statistics", None) and not _last(lines, "summed", name=name):
        return False
    answer.pop("metric_weights", None)  # always that of the total
    return contributed and answer.keys() <= _KEYS


def _has_progress(message, lines):
    _session, number, done, _wait_seconds, *saved = message["arguments"]
    fields = {"round": number, "done": done, "saved": sum(saved)}
    return not (done or sum(saved)) or _last(lines, "progressed", **fields)


def _has_report(message, lines):
    sent = UpdateReport.model_validate(_without(message, "next", "body", "upload"))
    line = _last(lines, "sent")
    if line and UpdateReport.model_validate(line["report"]) == sent:
        return line.get("sha256") == message.get("body")

    # Otherwise it must be a step of secure aggregation, with at most masked metrics.
    fields = sent.model_dump(exclude_defaults=True)
    answer = fields.get("sum", {})
    masked = {*answer.pop("metrics", ()), *answer.pop("statistics", ())}
    is_named = not masked or masked == set((_last(lines, "summed") or {}).get("metrics", ()))
    is_step = fields.keys() == {"base", "sum"} and "body" not in message
    return is_step and is_named and answer.keys() <= _FREE_OF_RECORDS


def _has_reason(message, lines):
    _session, reason = message["arguments"]
    return _last(lines, "left", reason=reason)


CHECKS = {
    "register": _has_registration,
    "sum": _has_sum,
    "next_task": _has_no_content(2),
    "download": _has_no_content(2),
    "heartbeat": _has_progress,
    "submit": _has_report,
    "upload": _has_report,
    "leave": _has_reason,
}
"""Each returns whether the audit log has all that a message could say about the records."""
NOT_PLAYED = {
    "challenge": "has a random string",
    "status": "has the session",
    "keep_log": "is never made by a site's worker, as tests/worker/test_failure_log.py shows",
    "model": "has the site's token, the slot and a part's number",
    "upload_offset": "has the checksum of an upload",
    "upload_part": "has a part of an upload",
}


def find_unrecorded(monkeypatch):
    """Return the calls that are made, and those that the audit log lacks when they leave."""
    made, unrecorded = set(), set()
    record = World.record

    def check_and_record(world, message):
        made.add(message["call"])
        if not CHECKS[message["call"]](message, read_json_lines(world.audit)):
            unrecorded.add(message["call"])
        record(world, message)

    monkeypatch.setattr(World, "record", check_and_record)
    for seed in _SEEDS:
        history = History(seed)
        play(history, history.records[0])
    return made, unrecorded


@pytest.mark.integration
def test_every_call_is_listed():
    files = [file for pattern in _WORKER_CODE for file in REPOSITORY.glob(pattern)]
    source = "".join(file.read_text() for file in files)
    methods = set(re.findall(r'call\([^)"]*"fedcore\.(\w+)"', source))
    transfers = {
        name
        for name, method in inspect.getmembers(HttpClient, inspect.isfunction)
        if "session" in inspect.signature(method).parameters and not name.startswith("_")
    }
    assert methods | transfers == CHECKS.keys() | NOT_PLAYED.keys()


@pytest.mark.integration
def test_the_audit_log_has_the_content_of_each_call_before_it_leaves(monkeypatch):
    assert find_unrecorded(monkeypatch) == (CHECKS.keys(), set())


@pytest.mark.integration
@pytest.mark.parametrize(
    ("event", "calls"),
    [
        ("registered", {"register"}),
        ("announced", {"sum"}),
        ("contributed", {"sum"}),
        ("summed", {"sum", "submit"}),
        ("progressed", {"heartbeat"}),
        ("sent", {"submit", "upload"}),
        ("left", {"leave"}),
    ],
)
def test_it_fails_for_a_call_that_the_gate_does_not_record(monkeypatch, event, calls):
    write_audit = gate.write_audit

    def write_all_others(path, written, **fields):
        if written != event:
            write_audit(path, written, **fields)

    monkeypatch.setattr(gate, "write_audit", write_all_others)
    assert find_unrecorded(monkeypatch)[1] == calls
