"""Tell ``fedcore run`` that simulated clients were rejected.

With client-level privacy, no event may depend on single clients. So a worker leaves a mark in its
state directory, which is as private as the clients' state, and the command looks for it afterwards.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

_MARK = ".fedcore/has-rejections"
_WARNING = (
    "some simulated clients were rejected. Each counts as a delta of zero, so the model may be "
    "mostly noise; search the workers' logs for update_rejected and client_refused"
)


def mark_rejection(state_dir: Path) -> None:
    """Note that a client, or an update of one, was left out of the sum."""
    # A lost warning must not end the training, and the worker's log has the same fact.
    with suppress(OSError):
        mark = state_dir / _MARK
        mark.parent.mkdir(parents=True, exist_ok=True)
        mark.touch()


def describe_rejections(state_dir: Path) -> list[str]:
    """Return a warning if the workers of a local run have rejected any client."""
    with suppress(OSError):
        if (state_dir / _MARK).exists():
            return [_WARNING]
    return []
