"""The first welcome is a contract: the coordinator cannot change the job for a worker that has joined it, even across restarts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.files.sync import write_atomically
from fedcore.protocol.messages import Welcome

if TYPE_CHECKING:
    from pathlib import Path


def find_breach(first: Welcome, later: Welcome, advice: str = "") -> ExitStatus | None:
    """Return how the worker ends if the terms of a welcome differ from those of an earlier one. Only the rounds may increase."""
    terms = later.terms
    changed = [name for name, value in first.terms.items() if terms.get(name) != value]
    if first.privacy is not None and later.privacy is not None and later.privacy.rounds < first.privacy.rounds:
        changed.append("rounds")
    if not changed:
        return None
    if later.run_id != first.run_id:
        return ExitStatus(ExitReason.LEFT, "the coordinator has started a different run")
    return ExitStatus(ExitReason.INVALID, f"{PublicCause.CHANGED_TERMS}: {', '.join(changed)}{advice}", cause=PublicCause.CHANGED_TERMS)


def keep_contract(state_dir: Path, welcome: Welcome, *, has_demands: bool) -> None:
    """Compare a welcome with the one that an earlier process has stored, and store it.

    A new run may have other terms, unless the worker ``has_demands`` and has used secure aggregation: the coordinator names the runs.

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
                if breach := find_breach(first.model_copy(update={"run_id": welcome.run_id}), welcome, advice):
                    raise WorkerExitError(breach)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomically(path, welcome.model_copy(update={"session": ""}).model_dump_json(), mode=0o600)
    except (OSError, ValueError) as error:
        problem = error.strerror if isinstance(error, OSError) else "it is damaged"
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, f"--state-dir: cannot use {path}: {problem}")) from error
