"""Read what only the logs of local workers record: dropped metrics, warnings and errors of tasks.

These may contain data, so workers do not send them to the coordinator, and they are not events.
`_read_records` is the one place that knows the two formats of `fedcore._util.process.log`.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

# A task's libraries write to the same file, so a record may start in the middle of a line.
_JSON_RECORD = re.compile(r'\{"time": .*')
_TEXT_RECORD = re.compile(r"\d\d:\d\d:\d\d (?P<event>\w+) (?P<fields>.*)")
_TEXT_FIELD = re.compile(r'(\w+)=("(?:[^"\\]|\\.)*"|\S+)')
_WARNING_PREFIX = "warning: "
"""A task marks a line of its log as a warning by starting it like this."""
_FATAL_REASONS = {"crashed", "invalid"}


class WorkerText(NamedTuple):
    """A warning or an error, and the worker that has logged it."""

    worker: str
    text: str


def find_dropped_metrics(logs: Path) -> dict[str, set[str]]:
    """Return the metrics that each worker has left out, for example because they were None."""
    dropped: dict[str, set[str]] = {}
    for log in _worker_logs(logs):
        for record in _read_records(log, "metric_dropped"):
            if "name" in record:
                dropped.setdefault(log.stem, set()).add(record["name"])
    return dropped


def find_untrained_evaluators(logs: Path) -> list[str]:
    """Return the workers that only evaluate a model with personal layers, which they lack."""
    return [log.stem for log in _worker_logs(logs) if any(_read_records(log, "personal_untrained"))]


def find_task_warnings(logs: Path) -> list[WorkerText]:
    """Return the distinct warnings of each worker's task, such as those about left-out rows."""
    warnings: dict[WorkerText, None] = {}
    for log in _worker_logs(logs):
        for record in _read_records(log, "task"):
            message = record.get("message", "")
            if message.startswith(_WARNING_PREFIX):
                warnings[WorkerText(log.stem, message.removeprefix(_WARNING_PREFIX))] = None
    return list(warnings)


def find_fatal_error(logs: Path) -> WorkerText | None:
    """Return the error of the first worker whose last attempt has ended with one."""
    for log in _worker_logs(logs):
        exits = list(_read_records(log, "worker_ended"))
        if exits and exits[-1].get("reason") in _FATAL_REASONS and "message" in exits[-1]:
            return WorkerText(log.stem, exits[-1]["message"])
    return None


def _worker_logs(logs: Path) -> list[Path]:
    return sorted(logs.glob("worker-*.log"))


def _read_records(log: Path, event: str) -> Iterator[dict[str, Any]]:
    """Yield the fields of a log's records of one kind. An unreadable log has none."""
    with suppress(OSError), log.open(encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if event not in line:  # much cheaper than parsing it
                continue
            try:
                record = _parse_record(line)
            except ValueError:
                continue
            if record.get("event") == event:
                yield record


def _parse_record(line: str) -> dict[str, Any]:
    """Return the fields of a record. Raise ValueError if the line has none, or a torn one."""
    text_record = _TEXT_RECORD.search(line)
    json_record = _JSON_RECORD.search(line)
    # A message may quote a record of the other format, so the one that starts first counts.
    if json_record and (text_record is None or json_record.start() < text_record.start()):
        return dict(json.loads(json_record[0]))
    if text_record is None:
        raise ValueError("not a log record")
    fields = {"event": text_record["event"]}
    for key, value in _TEXT_FIELD.findall(text_record["fields"]):
        fields[key] = json.loads(value) if value.startswith('"') else value
    return fields
