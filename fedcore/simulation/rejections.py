"""Search the workers' logs for simulated clients that were rejected or could not be batched.

With client-level privacy the logs are the only source, because no event may mention single clients.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from fedcore._util.text import count, printable

if TYPE_CHECKING:
    from pathlib import Path

_REJECTION = re.compile(
    r'(\d\d:\d\d:\d\d |\{"time": "[^"]*", "event": ")(update_rejected|client_refused)\b'
)
_UNBATCHED = re.compile(r'(\d\d:\d\d:\d\d |\{"time": "[^"]*", "event": ")clients_unbatched\b')


def describe_rejections(logs: Path) -> str:
    """Return a warning about the rejections in a local run's folder of logs, or an empty string if
    there are none.
    """
    total, example = _find(logs, _REJECTION)
    if not total:
        return ""
    return (
        f"the workers logged {count(total, 'rejection')} of simulated clients. Each counts as a "
        f"delta of zero, so the model may be mostly noise. For example, in {printable(example)}"
    )


def describe_unbatched(logs: Path) -> str:
    """Return a warning if some clients of a batched run could not be batched, else ""."""
    total, example = _find(logs, _UNBATCHED)
    return (
        f"simulated clients trained in turn, not in batches. For example, in {printable(example)}"
        if total
        else ""
    )


def _find(logs: Path, record: re.Pattern[str]) -> tuple[int, str]:
    """Return the number of matching lines, and the first one with its file."""
    total, example = 0, ""
    for path in sorted(logs.glob("worker-*.log")):
        with suppress(OSError), path.open(encoding="utf-8", errors="replace") as lines:
            for line in filter(record.match, lines):
                total, example = total + 1, example or f"{path}: {line.strip()}"
    return total, example
