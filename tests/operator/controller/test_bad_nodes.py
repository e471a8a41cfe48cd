"""Nodes on which pods fail, and the size of the status when many do."""

import json

import pytest

from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore_operator.controller.reconcile import reconcile
from support.fedjob_objects import why
from support.operator_objects import (
    NOW,
    SETTINGS,
    make_exit,
    make_job,
    make_pod,
    observe,
    running_status,
)
from tests.operator.controller.test_queueing import Queue


def started(changes=None):
    job = Queue(changes, SETTINGS)
    job.cluster.start_all()
    job.settle()
    return job


def crash(job, name):
    job.cluster.exit_pod(job.pod(name), 1)
    job.settle(60)
    job.cluster.start_all()
    return job.pod(name)["spec"]["nodeName"]


@pytest.mark.parametrize("process", ["worker-1", "coordinator"])
def test_each_attempt_tries_another_node(process):
    job = started({"workers.maxRestartsPerWorker": 9, "coordinator.maxRestarts": 9})
    nodes = [crash(job, f"{process}-{attempt}") for attempt in range(1, 5)]
    assert len(set(nodes[:3])) == 3
    assert nodes[3] != nodes[2]
    assert "FailuresOnNode" not in str(job.settle().problems)


def test_why_names_the_node_on_which_failures_gather_even_after_the_end():
    job = started({"workers.maxRestartsPerWorker": 0})
    assert crash(job, "worker-0-1") == crash(job, "worker-3-1") == "node-2"
    assert job.settle(600).phase == "Failed"
    job.settle(600)
    job.cluster.complete_deletions()
    job.settle()
    text = why(take_snapshot(job.cluster.job), job.cluster.now)
    assert "2 of 2 failures were on node-2" in " ".join(text.split())


@pytest.mark.parametrize(
    ("end", "is_blamed"),
    [
        ({"exit": make_exit(137, kubernetes_reason="OOMKilled")}, False),
        ({"exit": 0, "disruption": "EvictionByEvictionAPI"}, False),
        ({"terminated": True, "reason": "UnexpectedAdmissionError"}, True),
    ],
)
def test_a_node_is_blamed_only_for_what_it_can_cause(end, is_blamed):
    observed = observe(make_pod(), make_pod(0, node="node-1", **end))
    status = reconcile(make_job(status=running_status()), observed, SETTINGS, NOW).status
    assert bool(status.node_failures) is is_blamed


@pytest.mark.parametrize(("code", "restarts"), [(0, 3), (1, 3), (1, 0), (2, 3)])
def test_the_status_of_500_lost_workers_stays_below_64_kib(code, restarts):
    end = make_exit(code, message="m" * 500)
    nodes = [f"ip-192-168-100-{index}.eu-central-1.compute.internal" for index in range(500)]
    pods = [make_pod(index, exit=end, node=node) for index, node in enumerate(nodes)]
    changes = {"workers.replicas": 500, "workers.maxRestartsPerWorker": restarts}
    job = make_job(changes, running_status(workers={"started": "0-499"}))
    status = reconcile(job, observe(make_pod(), *pods), SETTINGS, NOW).status
    assert len(status.worker_indexes) == 500
    size = len(json.dumps(status.to_api(), separators=(",", ":")))
    print(f"{size / 1024:.1f} KiB")
    assert size < 64 * 1024
