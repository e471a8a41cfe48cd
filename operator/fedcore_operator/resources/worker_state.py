"""The volume in which a worker keeps the state of its task and its privacy ledger.

A job asks for it with ``workers.stateClaimTemplate`` or ``workers.stateClaimName``.

A claim belongs to an index, not to a pod: each attempt mounts it again, even after scaling down and
up. An earlier attempt may still run on the same node; the worker waits until that has released its
folder (`fedcore.client.state_dir`).
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING

from fedcore_operator.api.names import run_name, state_claim_name
from fedcore_operator.resources.volume_claims import new_claim

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.resources.metadata import Manifest


def mounted_state_claim(job: Job, index: int) -> str | None:
    """Return the name of the claim that a worker mounts; None if its state ends with its pod."""
    workers = job.spec.workers
    if workers.state_claim_name is not None:
        return workers.state_claim_name.replace("{index}", str(index))
    return None if workers.state_claim_template is None else state_claim_name(job, index)


def state_folder(job: Job) -> str:
    """Return the name of the folder on that volume, which belongs to one run."""
    url = job.spec.coordinator.checkpoint.url
    if url is None:
        return run_name(job)
    # A run in a bucket outlives its job. A restored job has a new uid, and must find the state and
    # the spent privacy budget again.
    digest = sha256(url.rstrip("/").encode()).hexdigest()
    return f"{job.name}-{digest[:8]}"


def state_claim(job: Job, index: int) -> Manifest | None:
    """Return the claim for ``stateClaimTemplate``, which is deleted with the job, if any."""
    template = job.spec.workers.state_claim_template
    return None if template is None else new_claim(job, state_claim_name(job, index), template)
