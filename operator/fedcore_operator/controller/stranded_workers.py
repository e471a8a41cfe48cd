"""Workers whose state volume can be mounted by no node that has room for them.

A volume ties a worker to its zone, or even to its node. A worker that can do without its disk gets
a new claim, and rejoins the job elsewhere:

1. Its pod has waited for `PATIENCE`, in which a node may return or be started.
2. The job input tells the coordinator to refuse the worker's earlier attempts. One of them may
   still run on a node that is cut off, and send an update that depends on the old disk.
3. The coordinator confirms that, and still says that the worker does not need its disk.
4. The worker's next attempt gets a claim of another name. The old one is deleted with the job.

Any other worker waits for its volume, and the job's problems say why.
"""

from __future__ import annotations

import json
import re
from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore.spec.state_claims import find_move
from fedcore.spec.status import WORKER_EXIT_CHARS, LastExit, MovedWorker
from fedcore_operator.api.conditions import Reason
from fedcore_operator.controller.progress import fresh_poll
from fedcore_operator.controller.restarts import current_workers, replace_worker
from fedcore_operator.resources.worker_data import data_claims
from fedcore_operator.resources.worker_state import mounted_state_claim

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore.spec.status import WorkerIndex
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import JobPod, Observation

PATIENCE = timedelta(seconds=90)
"""A move costs the worker's optimizer state and its checkpoint, so a node gets time to come back.
With the three minutes in which a lost node's pod is given up, the worker is away for under five."""
_CLAIM_PATIENCE = timedelta(seconds=30)
"""The scheduler may learn of a new pod before it learns of the pod's claim."""
_VOLUME_CONFLICT = re.compile(
    "volume node affinity conflict|PersistentVolume's node affinity|no available volume zone"
    r"|satisfy plugin\(s\) \[[^]]*VolumeBinding"
)
"""The scheduler has no code for this cause, and its words differ between versions."""


def is_stranded(pod: JobPod | None) -> bool:
    """Return whether a node would take a pod, if it were not for one of its volumes."""
    return bool(_VOLUME_CONFLICT.search(_why_unschedulable(pod)))


def describe_stranding(
    status: Status, job: Job, entry: WorkerIndex, observed: Observation, now: datetime
) -> str:
    """Return whether a stranded worker keeps its claim, and why."""
    claim = f"its state claim {mounted_state_claim(job, status, entry.index)}"
    obstacle = _obstacle(status, job, entry, observed, now)
    if obstacle:
        return f"it waits for {claim}, because {obstacle}"
    return f"it gets a new one in place of {claim} after {PATIENCE.seconds} s"


def first_attempts(
    status: Status, job: Job, observed: Observation, now: datetime
) -> dict[int, int]:
    """Return, by index, the attempt before which the coordinator must refuse a worker."""
    attempts = {moved.index: moved.attempt for moved in status.moved_workers}
    for entry in _due_to_move(status, job, observed, now):
        attempts[entry.index] = entry.attempt
    return attempts


def move_stranded_workers(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with a new attempt and a new claim for each worker that can move now."""
    poll = fresh_poll(status, observed, now)
    if poll is None or status.ending is not None:
        return status
    for entry in list(_due_to_move(status, job, observed, now)):
        if poll.progress.first_attempts.get(entry.index, 0) < entry.attempt:
            continue
        claim = mounted_state_claim(job, status, entry.index)
        message = f"no node could mount the claim {claim}, which is kept until the job is deleted"
        status = replace_worker(status, job, entry, _exit(Reason.CLAIM_REPLACED, message, now))
        others = [moved for moved in status.moved_workers if moved.index != entry.index]
        moved = MovedWorker(index=entry.index, attempt=entry.attempt + 1)
        status = status.model_copy(update={"moved_workers": (*others, moved)})
    return status


def replace_deleted_claims(
    status: Status, job: Job, observed: Observation, now: datetime
) -> Status:
    """Return the status with a new attempt for each worker whose pod waits for a deleted claim.

    A claim is created only together with a pod.
    """
    if status.ending is not None or job.spec.workers.state_claim_template is None:
        return status
    for entry, pod in list(current_workers(status, job, observed)):
        claim = mounted_state_claim(job, status, entry.index)
        is_missing = f'"{claim}" not found' in _why_unschedulable(pod)
        if pod is not None and is_missing and now >= pod.created_at + _CLAIM_PATIENCE:
            message = f"the claim {claim} was deleted"
            status = replace_worker(status, job, entry, _exit(Reason.CLAIM_REPLACED, message, now))
    return status


def _exit(reason: Reason, message: str, now: datetime) -> LastExit:
    return LastExit(reason=str(reason), message=message[:WORKER_EXIT_CHARS], time=now)


def _why_unschedulable(pod: JobPod | None) -> str:
    if pod is None or not pod.is_live or pod.pending is None:
        return ""
    return pod.pending.message if pod.pending.reason == Reason.UNSCHEDULABLE else ""


def _due_to_move(
    status: Status, job: Job, observed: Observation, now: datetime
) -> Iterator[WorkerIndex]:
    """Yield the stranded workers that have waited long enough, and can do without their disks."""
    for entry, pod in current_workers(status, job, observed):
        if pod is None or not is_stranded(pod) or now < pod.created_at + PATIENCE:
            continue
        has_claim = mounted_state_claim(job, status, entry.index) is not None
        if has_claim and not _obstacle(status, job, entry, observed, now):
            yield entry


def _obstacle(
    status: Status, job: Job, entry: WorkerIndex, observed: Observation, now: datetime
) -> str:
    """Return why a worker must keep its claim; empty if it may get another."""
    if obstacle := _obstacle_of_job(job):
        return obstacle
    # The scheduler does not say which volume holds a pod, and a move would lose the state in vain.
    if tied := data_claims(job, entry.index) - observed.shared_claims:
        return f"its data is on the claim {min(tied)}, which cannot move either"
    # With a StorageClass that binds at once, a third claim would fare no better.
    if find_move(status, entry.index) == entry.attempt:
        return "a new claim has not helped"
    poll = fresh_poll(status, observed, now)
    if poll is None or poll.progress.workers_needing_disk is None:
        return "the coordinator has not said whether the worker could go on without it"
    if entry.index in poll.progress.workers_needing_disk:
        return "the worker cannot go on without what it keeps there, such as personal layers"
    return ""


def _obstacle_of_job(job: Job) -> str:
    spec = job.spec
    if spec.workers.state_claim_name is not None:
        return "the job names it in workers.stateClaimName"
    # A worker without its history could be made to take part in a second, revealing sum.
    if spec.masking is not None:
        return "the job uses secure aggregation, and the volume has the history of its sums"
    if spec.privacy is not None:
        return "the job uses differential privacy, and the volume may have its ledger"
    script = spec.task.script
    if script is not None and any("{state}" in argument for argument in script.args):
        return "the script keeps files of its own there"
    # Such a worker tells the coordinator nothing about its disk, and may have logged a request.
    settings = json.dumps([spec.workers.template, spec.workers.container_settings])
    if "FEDCORE_POLICY" in settings or "--policy" in settings:
        return "the worker has a site's policy, and the volume has its audit log"
    return ""
