"""Scale down: remove workers above ``replicas``, and those whose slot now belongs to a site."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.status import WorkerIndex
from fedcore_operator.controller.restarts import started_workers, with_workers, worker_entries

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import Observation


def remove_workers(status: Status, job: Job, observed: Observation, _now: datetime) -> Status:
    """Return the status with each removed worker at its next attempt.

    Its pods then belong to earlier attempts, and are deleted. If a later scale-up brings the worker
    back, it starts as that new attempt.
    """
    entries = worker_entries(status)
    started = started_workers(status)
    with_pods = {index for index in observed.pods.by_index if index is not None}
    removed = (started | with_pods) - set(job.spec.workers.own_slots)
    for index in removed:
        entry = entries.get(index) or WorkerIndex(index=index, attempt=status.attempt_base)
        highest = max((pod.attempt for pod in observed.pods.attempts(index)), default=0)
        # Advance only once: an attempt that has never had a pod is still fresh.
        if index in started or highest >= entry.attempt:
            entries[index] = entry.model_copy(
                update={"attempt": max(highest, entry.attempt) + 1, "not_before": None}
            )
            started.discard(index)
    return with_workers(status, entries.values(), started)
