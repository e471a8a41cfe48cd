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

from fedcore._util.text import printable_lines

Level = Literal["debug", "info", "warning", "error"]
_RANKS = {"debug": 0, "info": 1, "warning": 2, "error": 3}

_NEEDS_NO_QUOTES = re.compile(r"[^ \"'=]+")


def log_event(event: str, *, at: Level = "info", **fields: Any) -> None:
    """Write an event, if its level is high enough. Fields that are None are left out."""
    if _is_enabled(at):
        present = {key: value for key, value in fields.items() if value is not None}
        _write(_format_line(event, present) + "\n")


_repeats: Counter[tuple[str, str]] = Counter()
_ALWAYS_LOGGED_REPEATS = 64


def log_repeated(event: str, worker: str, **fields: Any) -> None:
    """Log an event that a worker can trigger at will, without letting it flood the log.

    The first 64 of each kind and worker are written, then the 128th, the 256th and so on.
    """
    _repeats[event, worker] += 1
    times = _repeats[event, worker]
    is_power_of_two = times.bit_count() == 1
    if times <= _ALWAYS_LOGGED_REPEATS or is_power_of_two:
        log_event(event, at="warning", worker=worker or None, **fields, times=times)


def log_failure(event: str, error: BaseException, **fields: Any) -> None:
    """Write an unexpected error with its traceback, at level error."""
    trace = "".join(traceback.format_exception(error))
    message = "".join(traceback.format_exception_only(error)).strip()
    if _uses_json():
        log_event(event, at="error", error=message, traceback=trace, **fields)
    else:
        log_event(event, at="error", error=message, **fields)
        _write("".join(f"{line}\n" for line in printable_lines(trace)))


def _is_enabled(level: Level) -> bool:
    lowest = os.environ.get("FEDCORE_LOG_LEVEL", "")
    return _RANKS[level] >= _RANKS.get(lowest, _RANKS["info"])


def _uses_json() -> bool:
    return os.environ.get("FEDCORE_LOG_FORMAT", "text") == "json"


def _format_line(event: str, fields: dict[str, Any]) -> str:
    if _uses_json():
        stamp = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        return _to_json({"time": stamp, "event": event, **fields})
    words = [time.strftime("%H:%M:%S"), event]
    words += [f"{key}={_format_value(value)}" for key, value in fields.items()]
    return " ".join(words)


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return f"{value:.6g}"
    text = str(value)
    is_plain = text.isprintable() and _NEEDS_NO_QUOTES.fullmatch(text)
    return text if is_plain else _to_json(text)


def _to_json(value: Any) -> str:
    """Return JSON that is safe to print. `json` itself escapes only ASCII's control characters."""
    text = json.dumps(value, default=str, ensure_ascii=False)
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in text)


def _write(text: str) -> None:
    # One call per line, so that lines of several threads do not mix. A closed stderr must not stop
    # a worker.
    try:
        sys.stderr.write(text)
        sys.stderr.flush()
    except (OSError, ValueError):
        pass
