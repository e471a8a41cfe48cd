"""A job whose checkpoint claim was deleted or replaced.

It never starts over: it gets no new claim, and no coordinator on another claim of that name. A job
that is stopped or has ended stays so (`fedcore_operator.controller.admission`). One that is active
fails as soon as it needs a new coordinator. Both can go on once the claim has been restored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.reasons import EndReason
from fedcore.spec.retained_claim import describe_loss, has_used_claim, is_another_claim
from fedcore_operator.controller.completion import fail
from fedcore_operator.controller.suspend import is_active

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import Observation


def note_volume(status: Status, job: Job, observed: Observation) -> Status:
    """Return the status with the volume of its claim, once a coordinator has run on that."""
    claim = job.claim
    if claim is None or not claim.volume or is_another_claim(status, claim):
        return status
    # A coordinator may train for long before the operator hears from it.
    has_started = any(pod.running_since or pod.exit for pod in observed.pods.attempts(None))
    has_run = has_started or observed.poll is not None
    if not has_run and not has_used_claim(status):
        return status
    return status.model_copy(update={"checkpoint_volume": claim.volume})


def fail_without_claim(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status of an active job as failed if its claim is lost and no coordinator runs."""
    if not is_active(status, job):
        return status
    loss = describe_loss(status, job.claim)
    # Kubernetes keeps a deleted claim for a coordinator that runs, which may yet finish the job.
    is_mounted = any(
        pod.running_since and not pod.terminated for pod in observed.pods.attempts(None)
    )
    if not loss or is_mounted:
        return status
    return fail(status, job, EndReason.CHECKPOINT_FAILED, loss, now)
