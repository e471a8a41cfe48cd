"""Hold the coordinator to its terms: it cannot change the job for a worker that has joined, even if
either of them restarts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.files.sync import write_atomically
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.protocol.messages import Welcome

if TYPE_CHECKING:
    from pathlib import Path


def find_breach(first: Welcome, later: Welcome, advice: str = "") -> ExitStatus | None:
    """Return the worker's exit status if a later welcome changes the terms of the first, else None.

    Adding rounds is allowed.
    """
    terms = later.terms
    changed = [name for name, value in first.terms.items() if terms.get(name) != value]
    if (
        first.privacy is not None
        and later.privacy is not None
        and later.privacy.rounds < first.privacy.rounds
    ):
        changed.append("rounds")
    if not changed:
        return None
    if later.run_id != first.run_id:
        return ExitStatus(ExitReason.LEFT, "the coordinator has started a different run")
    return ExitStatus(
        ExitReason.INVALID,
        f"{PublicCause.CHANGED_TERMS}: {', '.join(changed)}{advice}",
        cause=PublicCause.CHANGED_TERMS,
    )


def keep_contract(state_dir: Path, welcome: Welcome, *, has_demands: bool) -> None:
    """Check a welcome against the one that an earlier process of this worker stored, and then store
    the new one.

    A new run may have different terms, unless the worker ``has_demands`` and has used secure
    aggregation. The coordinator chooses the run's ID, so such a worker cannot trust a claim that
    the run is new.

    Raises
    ------
    WorkerExitError
        The terms differ, or the file cannot be used.
    """
    path = state_dir / ".fedcore" / "contract.json"
    try:
        if path.exists():
            first = Welcome.model_validate_json(path.read_bytes())
            if first.run_id == welcome.run_id or (has_demands and first.masking is not None):
                advice = "; to join a different job, use a new --state-dir"
                if breach := find_breach(
                    first.model_copy(update={"run_id": welcome.run_id}), welcome, advice
                ):
                    raise WorkerExitError(breach)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomically(
            path, welcome.model_copy(update={"session": ""}).model_dump_json(), mode=0o600
        )
    except (OSError, ValueError) as error:
        problem = error.strerror if isinstance(error, OSError) else "it is damaged"
        raise WorkerExitError(
            ExitStatus(ExitReason.INVALID, f"--state-dir: cannot use {path}: {problem}")
        ) from error
