"""Tell ``fedcore run`` about simulated clients that were rejected.

With client-level privacy, no event may mention single clients. So each worker keeps a tally in its
state directory, which is as private as the clients' state, and the command reads it after the run.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING

from pydantic import BaseModel

from fedcore._util.text import count, printable

if TYPE_CHECKING:
    from pathlib import Path

_FILE = ".fedcore/rejections-{worker}.json"


class _Tally(BaseModel):
    """The content of the file. A task can write there too, so it is validated."""

    rejections: int = 0
    first_client: int | None = None
    """The first client that was rejected."""
    first_reason: str = ""


class RejectionRecorder:
    """Keeps the tally of one worker, across its restarts."""

    def __init__(self, state_dir: Path, worker_index: int) -> None:
        self._file = state_dir / _FILE.format(worker=worker_index)
        self._tally = _read_tally(self._file)

    def record_rejection(self, client: int, reason: str) -> None:
        """Count a client, or an update of it, that is left out of the sum."""
        if self._tally.rejections == 0:
            self._tally.first_client = client
            self._tally.first_reason = reason
        self._tally.rejections += 1
        self._save()

    def _save(self) -> None:
        # A lost warning must not end the training, and the worker's log has the same facts.
        with suppress(OSError):
            self._file.parent.mkdir(parents=True, exist_ok=True)
            unfinished = self._file.with_suffix(".tmp")
            unfinished.write_text(json.dumps(self._tally.model_dump()), "ascii")
            unfinished.replace(self._file)


def describe_rejections(state_dir: Path) -> list[str]:
    """Return a warning if the tallies of a local run's workers have any rejections."""
    tallies = [_read_tally(file) for file in sorted(state_dir.glob(_FILE.format(worker="*")))]
    with_rejections = [tally for tally in tallies if tally.rejections]
    if not with_rejections:
        return []
    total = sum(tally.rejections for tally in with_rejections)
    example = with_rejections[0]
    warning = (
        f"the workers logged {count(total, 'rejection')} of simulated clients. Each counts as "
        "a delta of zero, so the model may be mostly noise. For example, client "
        f"{example.first_client}: {printable(example.first_reason)}"
    )
    return [warning]


def _read_tally(file: Path) -> _Tally:
    try:
        return _Tally.model_validate(json.loads(file.read_bytes()))
    except (OSError, ValueError):
        return _Tally()
