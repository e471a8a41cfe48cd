"""Hold the coordinator to the terms under which a worker has joined, even if either restarts."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.sync import write_atomically
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import OTHER_RUN, ExitReason, ExitStatus, PublicCause
from fedcore.protocol.messages import Welcome

if TYPE_CHECKING:
    from pathlib import Path


def find_breach(first: Welcome, later: Welcome, advice: str = "") -> ExitStatus | None:
    """Return the worker's exit status if a later welcome changes the terms of the first, else None.

    Adding rounds is allowed.
    """
    first_terms = first.terms
    later_terms = later.terms
    # A term at its default may be left out, so either welcome can lack a name.
    names = first_terms | later_terms
    changed = [name for name in names if first_terms.get(name) != later_terms.get(name)]
    if _has_fewer_private_rounds(first, later):
        changed.append("rounds")
    if not changed:
        return None
    # If the run's ID differs too, the coordinator has not broken its terms: another run is being
    # served at the same address.
    if later.run_id != first.run_id:
        return OTHER_RUN
    specifics = ", ".join(changed) + advice
    return ExitStatus(
        ExitReason.INVALID,
        f"{PublicCause.CHANGED_TERMS}: {specifics}",
        cause=PublicCause.CHANGED_TERMS,
        specifics=specifics,
    )


def _has_fewer_private_rounds(first: Welcome, later: Welcome) -> bool:
    """Return whether the privacy budget would be spread over fewer rounds, each with less noise."""
    if first.privacy is None or later.privacy is None:
        return False
    return later.privacy.rounds < first.privacy.rounds


def keep_contract(
    state_dir: Path, welcome: Welcome, seed_file: Path | None = None, *, has_demands: bool
) -> None:
    """Check a welcome against the one that an earlier process has stored, and then store it.

    A new run may have different terms, unless the worker ``has_demands`` and has used secure
    aggregation. The coordinator chooses the run's ID, so such a worker cannot trust a claim that
    the run is new.

    Within a run, ``seed_file`` must not change either: the task would split its data anew.

    Raises
    ------
    WorkerExitError
        The terms or the seed differ, or the file cannot be used.
    """
    path = state_dir / ".fedcore" / "contract.json"
    try:
        seed = hash_file(seed_file) if seed_file is not None and seed_file.exists() else None
        if path.exists():
            stored = load_checked(path.read_bytes())
            first = Welcome.model_validate_json(stored["welcome"])
            is_same_run = first.run_id == welcome.run_id
            binds_later_runs = has_demands and first.masking is not None
            if is_same_run or binds_later_runs:
                _refuse_breach(first, welcome, path)
            if is_same_run and stored["seed"] not in {None, seed}:
                raise WorkerExitError.invalid(
                    f"--state-dir: {seed_file} is not the one with which this run has begun; "
                    "restore it, or use a new --state-dir"
                )
        path.parent.mkdir(mode=0o700, exist_ok=True)
        without_secret = welcome.model_copy(update={"session": ""})
        contract = {"welcome": without_secret.model_dump_json(), "seed": seed}
        write_atomically(path, dump_checked(contract), mode=0o600)
    except (OSError, ValueError) as error:
        problem = error.strerror if isinstance(error, OSError) else "it is damaged"
        raise WorkerExitError.invalid(f"--state-dir: cannot use {path}: {problem}") from error


def _refuse_breach(first: Welcome, later: Welcome, path: Path) -> None:
    """Raise `WorkerExitError` if the terms differ in anything but the run's ID."""
    first = first.model_copy(update={"run_id": later.run_id})
    breach = find_breach(first, later, advice="; to join a different job, use a new --state-dir")
    if breach is not None:
        raise WorkerExitError(replace(breach, detail=f"the first terms are in {path}"))
