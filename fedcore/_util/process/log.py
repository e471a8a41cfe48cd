"""Write log events to stderr, one line each.

A line is ``HH:MM:SS event key=value ...``, or a JSON object with ``FEDCORE_LOG_FORMAT=json``.
``FEDCORE_LOG_LEVEL`` is the lowest level that is written: debug, info, warning or error. The
standard library's logging is left to the libraries that tasks use.
"""

from __future__ import annotations

import json
import os
import re
import sys
import time
import traceback
from collections import Counter
from datetime import UTC, datetime
from typing import Any, Literal

Level = Literal["debug", "info", "warning", "error"]
_RANKS = {"debug": 0, "info": 1, "warning": 2, "error": 3}

_PLAIN = re.compile(r"[^\s\"'=\x00-\x1f\x7f]+")


def log_event(event: str, *, at: Level = "info", **fields: Any) -> None:
    """Write an event, if its level is high enough. Fields that are None are left out."""
    if _is_wanted(at):
        _write(_line(event, {key: value for key, value in fields.items() if value is not None}))


_repeats: Counter[tuple[str, str]] = Counter()
_ALL_OF = 64


def log_repeated(event: str, worker: str, **fields: Any) -> None:
    """Log an event that a worker can trigger at will: the first 64 of each kind, then increasingly
    rarely, with a count.
    """
    _repeats[event, worker] += 1
    times = _repeats[event, worker]
    if times <= _ALL_OF or times.bit_count() == 1:
        log_event(event, at="warning", worker=worker or None, **fields, times=times)


def log_failure(event: str, error: BaseException, **fields: Any) -> None:
    """Write an unexpected error with its traceback, at level error."""
    trace = "".join(traceback.format_exception(error))
    message = "".join(traceback.format_exception_only(error)).strip()
    if _json_wanted():
        log_event(event, at="error", error=message, traceback=trace, **fields)
    else:
        log_event(event, at="error", error=message, **fields)
        _write(trace)


def _is_wanted(level: Level) -> bool:
    return _RANKS[level] >= _RANKS.get(os.environ.get("FEDCORE_LOG_LEVEL", ""), _RANKS["info"])


def _json_wanted() -> bool:
    return os.environ.get("FEDCORE_LOG_FORMAT", "text") == "json"


def _line(event: str, fields: dict[str, Any]) -> str:
    if _json_wanted():
        stamp = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        return (
            json.dumps({"time": stamp, "event": event, **fields}, default=str, ensure_ascii=False)
            + "\n"
        )
    return (
        " ".join(
            [
                time.strftime("%H:%M:%S"),
                event,
                *(f"{key}={_text(value)}" for key, value in fields.items()),
            ]
        )
        + "\n"
    )


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return f"{value:.6g}"
    text = str(value)
    return text if _PLAIN.fullmatch(text) else json.dumps(text, ensure_ascii=False)


def _write(text: str) -> None:
    # One call per line, so that lines of several threads do not mix. A closed stderr must not stop
    # a worker.
    try:
        sys.stderr.write(text)
        sys.stderr.flush()
    except (OSError, ValueError):
        pass
