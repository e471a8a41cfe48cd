"""PodDisruptionBudget of the workers. The coordinator has none, so that its node can be drained."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.quorum import required
from fedcore_operator.api.names import INDEX_LABEL, Role
from fedcore_operator.resources.metadata import Manifest, child_metadata, selector

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job


def worker_budget(job: Job) -> Manifest:
    """Return a budget that lets a drain evict workers as long as a quorum remains.

    One worker can always be evicted, so that drains finish.
    It does not cover workers that only evaluate, which are no part of the quorum.
    """
    workers = job.spec.workers
    needed = required(job.spec.quorum, workers.trainers)
    pods = sum(index < workers.trainers for index in workers.own_slots)
    trainers: Manifest = {"matchLabels": selector(job, Role.WORKER)}
    if workers.evaluators:
        indexes = [str(index) for index in range(workers.trainers, workers.replicas)]
        trainers["matchExpressions"] = [
            {"key": INDEX_LABEL, "operator": "NotIn", "values": indexes}
        ]
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": child_metadata(job, f"{job.name}-workers"),
        "spec": {
            # Not a percentage: that needs a scale subresource of the owner which every version of
            # the disruption controller finds.
            "minAvailable": max(0, min(needed, pods - 1)),
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
            "selector": trainers,
        },
    }
