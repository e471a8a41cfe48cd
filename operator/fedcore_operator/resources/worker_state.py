"""The volume in which a worker keeps the state of its task and its privacy ledger.

`fedcore_operator.api.profile_defaults` fills in ``workers.stateClaimTemplate`` for jobs that get
one, unless they name their own in ``workers.stateClaimName``.

A claim belongs to an index, not to a pod: each attempt mounts it again, even after scaling down and
up. An earlier attempt may still run on the same node; the worker waits until that has released its
folder (`fedcore.client.state_dir`).
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING

from fedcore.spec.retained_claim import describe_reader
from fedcore.spec.state_claims import state_claim_name
from fedcore_operator.api.names import run_name
from fedcore_operator.resources.volume_claims import new_claim

if TYPE_CHECKING:
    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.resources.metadata import Manifest


def mounted_state_claim(job: Job, status: Status, index: int) -> str | None:
    """Return the name of the claim that a worker mounts; None if its state ends with its pod."""
    workers = job.spec.workers
    if workers.state_claim_name is None and workers.state_claim_template is None:
        return None
    # An evaluator has no training to keep, but it may spend a privacy budget.
    needs_no_state = index >= workers.trainers and job.spec.privacy is None
    if needs_no_state and has_optional_volumes(job):
        return None
    return state_claim_name(job.name, status, index, workers.state_claim_name)


def has_optional_volumes(job: Job) -> bool:
    """Return whether the workers get volumes that neither the job nor its profile has asked for."""
    return job.profile_defaults is not None and bool(job.profile_defaults.state_volume_optional)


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
    name = mounted_state_claim(job, job.status, index)
    return None if template is None or name is None else new_claim(job, name, template)


def probe_claim(job: Job) -> Manifest:
    """Return a claim for a dry run, which shows whether the job's workers could have volumes."""
    # An earlier job of the same name may still have the name of a worker's claim.
    return new_claim(job, f"{run_name(job)}-state", job.spec.workers.state_claim_template or {})


def describe_log_reader(coordinator: Manifest, worker: Manifest) -> str:
    """Return, as `describe_reader` does, a pod that can read the logs on a worker's volume.

    It has the coordinator's small container and the worker's user. Its volume chooses the node,
    which need not have a GPU, but may have the taints of the workers' nodes.
    """
    placement = {"affinity", "nodeSelector"}
    spec = {name: value for name, value in coordinator["spec"].items() if name not in placement}
    spec |= {name: worker["spec"][name] for name in ("securityContext", "tolerations")}
    return describe_reader(coordinator | {"spec": spec})
