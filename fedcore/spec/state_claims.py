"""The claim with a worker's state, as the operator and its clients both name it."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.spec.status import Status

LOGS_SUFFIX = "-logs"
"""With this after the name of a run, the folder on that claim in which a failed worker keeps its
log. It lies beside the worker's state, so that a reader can mount it without keys and updates."""


def find_move(status: Status, index: int) -> int | None:
    """Return the attempt with which a worker has last got a new claim; None if it has its first."""
    return next((moved.attempt for moved in status.moved_workers if moved.index == index), None)


def state_claim_name(job_name: str, status: Status, index: int, own_claim: str | None) -> str:
    """Return the name of a worker's current claim; ``own_claim`` is ``workers.stateClaimName``."""
    if own_claim is not None:
        return own_claim.replace("{index}", str(index))
    name = f"{job_name}-worker-{index}-state"
    attempt = find_move(status, index)
    return name if attempt is None else f"{name}-{attempt}"
