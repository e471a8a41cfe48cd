"""PodDisruptionBudget of the workers. The coordinator has none, so that its node can be drained."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.quorum import required
from fedcore_operator.api.names import INDEX_LABEL, Role
from fedcore_operator.resources.metadata import Manifest, child_metadata, selector

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job


def worker_budget(job: Job) -> Manifest:
    """Return a budget that lets a drain evict workers as long as a quorum remains, but always at
    least one, so that drains finish.

    It does not cover workers that only evaluate, which are no part of the quorum.
    """
    workers = job.spec.workers
    needed, pods = (
        required(job.spec.quorum, workers.trainers),
        sum(index < workers.trainers for index in workers.own_slots),
    )
    evaluators = [str(index) for index in range(workers.trainers, workers.replicas)]
    without = (
        {"matchExpressions": [{"key": INDEX_LABEL, "operator": "NotIn", "values": evaluators}]}
        if evaluators
        else {}
    )
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": child_metadata(job, f"{job.name}-workers"),
        "spec": {
            # Not a percentage: that needs a scale subresource of the owner which every version of
            # the disruption controller finds.
            "minAvailable": max(0, min(needed, pods - 1)),
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
            "selector": {"matchLabels": selector(job, Role.WORKER), **without},
        },
    }
