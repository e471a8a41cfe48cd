"""An operator killed after any write of a scenario brings the job to the same end as one that is
not.
"""

import json
from datetime import timedelta

import pytest

from support.cluster_model import Cluster, KilledError, Operator


def play(cluster, reconcile):
    """Play a job with crashes, an eviction, scaling, suspension, a lost node and completion.

    ``reconcile`` lets the operator act.
    """

    def pod(name):
        return cluster.pods[f"mnist-{name}"]

    def start_pods():
        cluster.start_all()
        reconcile()

    def wait(seconds):
        cluster.now += timedelta(seconds=seconds)
        reconcile()

    def edit(change):
        cluster.edit(change)
        reconcile()

    reconcile()
    start_pods()
    cluster.exit_pod(pod("worker-0-1"), 1, "Traceback")
    cluster.evict_pod(pod("worker-1-1"))
    reconcile()
    wait(10)
    cluster.start_all()
    cluster.exit_pod(pod("coordinator-1"), 137)
    reconcile()
    wait(11)
    start_pods()
    edit(lambda spec: spec["workers"].update(replicas=4))
    start_pods()
    edit(lambda spec: spec["workers"].update(replicas=2))
    cluster.complete_deletions()
    wait(5)
    cluster.lose_node(pod("worker-0-2"))
    reconcile()
    wait(61)
    start_pods()
    edit(lambda spec: spec.update(suspend=True))
    cluster.complete_deletions()
    reconcile()
    edit(lambda spec: spec.update(suspend=False))
    start_pods()
    (coordinator,) = [
        one for one in cluster.pods_of("coordinator") if one["status"]["phase"] == "Running"
    ]
    result = {
        "schema": 1,
        "final": True,
        "reason": "Completed",
        "message": "20 rounds",
        "rounds": 20,
        "metrics": {"accuracy": 0.9},
    }
    cluster.exit_pod(coordinator, 0, json.dumps(result))
    reconcile()
    for one in cluster.pods_of("worker"):
        if one["status"]["phase"] == "Running":
            cluster.exit_pod(one, 0, json.dumps({"schema": 1, "reason": "stopped"}))
    wait(20)
    wait(300)


def run(kill_after=None):
    """Return the cluster after the scenario, and how often the operator was killed: once in each
    step, after this many writes.
    """
    volume = {
        "checkpoint": {
            "volumeClaimTemplate": {"spec": {"resources": {"requests": {"storage": "1Gi"}}}}
        }
    }
    workers = {"replicas": 2, "stateClaimTemplate": {"spec": {}}}
    spec = {"rounds": 20, "task": {"entrypoint": "a:b"}, "workers": workers, "coordinator": volume}
    cluster = Cluster({**spec, "ttlSecondsAfterFinished": 300})
    operator, kills = Operator(cluster), 0

    def reconcile():
        nonlocal operator, kills
        if kill_after is not None:
            try:
                operator.reconcile(kill_after=kill_after)
            except KilledError:
                kills += 1
                operator = Operator(cluster)
        operator.settle()

    play(cluster, reconcile)
    return cluster, kills


@pytest.fixture(scope="module")
def undisturbed():
    cluster, _ = run()
    assert cluster.status.phase == "Succeeded"
    return cluster


def test_counts(undisturbed):
    status = undisturbed.status
    assert (status.workers.restarts, status.workers.disruptions) == (1, 2)
    assert (status.coordinator.restarts, status.coordinator.disruptions, status.restarts) == (
        1,
        0,
        2,
    )
    assert [(one.index, one.restarts, one.disruptions) for one in status.worker_indexes] == [
        (0, 1, 1),
        (1, 0, 1),
        (2, 0, 0),
        (3, 0, 0),
    ]
    assert (undisturbed.pods, undisturbed.secrets) == ({}, {}), (
        "the job was deleted after its time to live"
    )


@pytest.mark.long
@pytest.mark.parametrize("kill_after", range(1, 12))
def test_kills_change_nothing(undisturbed, kill_after):
    cluster, kills = run(kill_after)
    assert kills
    assert cluster.status == undisturbed.status
    assert cluster.objects == undisturbed.objects
    assert cluster.pods == undisturbed.pods
