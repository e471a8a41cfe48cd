"""Jobs in Kueue's queues and behind scheduling gates, in the cluster model."""

import json

import pytest

from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.jobs.kubernetes.status_summary import summarize_status
from fedcore_operator.api.kueue import PRIORITY_LABEL, QUEUE_LABEL
from fedcore_operator.api.names import JOB_INPUT_ANNOTATION
from support.fedjob_objects import why
from support.operator_objects import SETTINGS
from tests.operator.controller.test_queueing import Queue

DAY = 86_400
GPU = {"limits": {"nvidia.com/gpu": 1, "cpu": 0.5}}


def queued(changes=None, labels=None):
    return Queue(changes, labels={QUEUE_LABEL: "team", **(labels or {})})


def admitted(changes=None):
    job = queued(changes)
    job.cluster.kueue.admit()
    job.settle()
    job.cluster.start_all()
    job.settle()
    return job


def test_a_job_waits_without_pods_or_deadlines():
    job = queued({"activeDeadlineSeconds": 60})
    status = job.settle(DAY)
    assert (status.phase, status.reason, status.deadline) == ("Queued", "WaitingForKueue", None)
    assert job.pods == []
    job.cluster.kueue.admit()
    assert job.settle().phase == "Starting"
    assert "schedulerName" not in job.pod("worker-0-1")["spec"]


def test_workers_with_the_same_needs_share_a_pod_set_and_get_its_flavor():
    data = [
        {"indexes": "1,3", "resources": GPU},
        {"indexes": "0-1", "claimName": "data", "mountPath": "/data"},
    ]
    job = queued({"workers.data": data})
    (workload,) = job.cluster.kueue.workloads
    pod_sets = workload["spec"]["podSets"]
    assert [pod_set["count"] for pod_set in pod_sets] == [1, 2, 2]
    limits = pod_sets[2]["template"]["spec"]["containers"][0]["resources"]["limits"]
    assert limits == {"nvidia.com/gpu": "1", "cpu": "0.5"}

    job.cluster.kueue.admit()
    update = {"name": pod_sets[2]["name"], "annotations": {"request": "r"}}
    workload["status"]["admissionChecks"] = [{"state": "Ready", "podSetUpdates": [update]}]
    job.settle()
    updated = [name for name in job.pods if "request" in job.pod(name)["metadata"]["annotations"]]
    assert updated == ["worker-1-1", "worker-3-1"]


@pytest.mark.parametrize(("reason", "requeued"), [("Preempted", "True"), ("Deactivated", "False")])
def test_an_eviction_returns_the_quota_after_the_pods_and_uses_no_restart(reason, requeued):
    job = admitted({"workers.maxRestartsPerWorker": 0})
    kueue = job.cluster.kueue
    kueue.evict(reason)
    assert reason in job.settle().message
    (workload,) = kueue.holding_quota
    job.cluster.complete_deletions()
    job.settle()
    assert not kueue.holding_quota
    states = {item["type"]: item["status"] for item in workload["status"]["conditions"]}
    assert (states["Requeued"], states["PodsReady"]) == (requeued, "False")

    kueue.admit("on-demand")
    status = job.settle()
    assert (len(job.pods), status.restarts, status.workers.disruptions) == (5, 0, 0)
    assert json.loads(status.reader)["pod"]["nodeSelector"] == {"capacity": "on-demand"}


def test_a_failed_job_returns_its_quota_even_if_its_nodes_are_lost():
    job = admitted({"coordinator.maxRestarts": 0})
    job.cluster.exit_pod(job.pod("coordinator-1"), 1)
    assert job.settle().phase == "Failed"
    while job.operator.requeue_at is not None:
        job.cluster.now = job.operator.requeue_at
        job.settle()
    assert job.cluster.kueue.workloads == []


def test_the_priority_comes_from_the_label_or_else_from_the_pods():
    template = {"workers.template": {"spec": {"priorityClassName": "batch"}}}
    labeled = queued(template, {PRIORITY_LABEL: "urgent"})
    assert labeled.cluster.kueue.workloads[0]["spec"]["priority"] == 100

    job = queued(template)
    assert "its PriorityClass cannot be read" in job.settle().message
    job.cluster.kueue.objects["PriorityClass", "batch"] = {"value": 7}
    job.settle()
    assert job.cluster.kueue.workloads[0]["spec"]["priority"] == 7


@pytest.mark.parametrize("labels", [{QUEUE_LABEL: "other"}, {}])
def test_the_queue_changes_only_while_the_job_has_no_pods(labels):
    waiting = queued()
    running = admitted()
    for job in (waiting, running):
        job.cluster.job["metadata"]["labels"] = labels
    assert running.settle().reason == "ChangeRefused"
    assert running.cluster.kueue.admitted
    running.edit(lambda spec: spec.update(suspend=True))
    running.cluster.complete_deletions()
    running.edit(lambda spec: spec.update(suspend=False))
    for job in (waiting, running):
        job.settle()
        queues = [workload["spec"]["queueName"] for workload in job.cluster.kueue.workloads]
        assert queues == list(labels.values())
        assert bool(job.pods) != bool(labels)


EIGHT_PLACES = [{"indexes": str(index), "nodeSelector": {"site": str(index)}} for index in range(8)]
TOPOLOGY = {"metadata": {"annotations": {"kueue.x-k8s.io/podset-required-topology": "rack"}}}


@pytest.mark.parametrize(
    ("changes", "labels", "message"),
    [
        ({}, {"kueue.x-k8s.io/max-exec-time-seconds": "9"}, "max-exec-time-seconds is not"),
        ({}, {QUEUE_LABEL: ""}, "queue-name is not supported"),
        ({"workers.template": TOPOLOGY}, {}, "podset-required-topology is not"),
        ({"coordinator.checkpoint.ephemeral": True}, {}, "start again at round 1"),
        ({"cleanPodPolicy": "None"}, {}, "hold quota after the end"),
        ({"workers.replicas": 8, "workers.data": EIGHT_PLACES}, {}, "but there are 8"),
    ],
)
def test_rejects_settings_that_would_not_be_honored(changes, labels, message):
    job = queued(changes, labels)
    assert message in job.settle().message
    assert (job.pods, job.cluster.objects) == ([], {})


@pytest.mark.parametrize("name", ["coordinator-1", "worker-2-1"])
def test_the_startup_deadline_begins_when_the_gates_open(name):
    job = Queue({"startupDeadlineSeconds": 20}, SETTINGS)
    gated = {"type": "PodScheduled", "status": "False", "reason": "SchedulingGated"}
    job.pod(name)["status"]["conditions"] = [gated]
    status = job.settle(DAY)
    assert (status.phase, status.reason, status.deadline) == ("Queued", "SchedulingGated", None)
    job.bind(name)
    job_input = job.pod("coordinator-1")["metadata"]["annotations"][JOB_INPUT_ANNOTATION]
    assert json.loads(job_input)["spec"]["startupDeadlineSeconds"] == 0
    assert job.settle(19).phase == "Starting"
    assert job.settle(1).reason == "StartupDeadlineExceeded"


def test_waiting_is_not_advised_where_it_cannot_help():
    wrong_priority = queued(labels={PRIORITY_LABEL: "typo"})
    wrong_queue = queued()
    missing = {"type": "QuotaReserved", "status": "False", "reason": "Inadmissible"}
    wrong_queue.cluster.kueue.workloads[0]["status"] = {"conditions": [missing]}
    deactivated = queued()
    deactivated.cluster.kueue.workloads[0]["spec"]["active"] = False
    for job in (wrong_priority, wrong_queue, deactivated):
        job.settle()
        snapshot = take_snapshot(job.cluster.job)
        listed = summarize_status(snapshot, job.cluster.now)
        assert (listed.phase, listed.reason) == ("Queued", "Inadmissible")
        assert "Wait for other jobs" not in why(snapshot, job.cluster.now)
