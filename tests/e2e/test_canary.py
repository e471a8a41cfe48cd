"""What a task's errors say is in the log of its own pod, and in no object of the cluster."""

import json

import pytest

from support.canary_task import CANARY, FAILURES
from support.waiting import eventually
from tests.e2e.jobs import apply_slow_job

pytestmark = pytest.mark.e2e


@pytest.mark.long
def test_the_text_of_an_error_is_in_the_log_of_its_pod_only(operator, cluster, namespace):
    spec = {
        "task": {"entrypoint": "canary_task:Canary", "parameters": {}},
        "rounds": 1,
        "quorum": {"percent": 1, "graceSeconds": 10, "roundTimeoutSeconds": 10},
        "workers": {"replicas": len(FAILURES), "maxRestartsPerWorker": 0},
        "cleanPodPolicy": "None",
    }
    job = apply_slow_job(cluster, namespace, "canary", spec)
    assert job.wait_end() == "Completed", operator.log()
    eventually(
        lambda: all(pod["status"]["phase"] != "Pending" for pod in job.pods()),
        "the start of all pods",
    )
    objects = [
        job.get(kind) for kind in ("fj", "pods", "events", "configmaps", "secrets", "leases")
    ]
    # The task's source has no such text, see there.
    assert CANARY not in json.dumps(objects)
    assert CANARY not in operator.log()
    pods = {pod["metadata"]["name"]: pod["status"]["phase"] for pod in job.pods()}
    told = {name for name in pods if CANARY in job.kubectl("logs", name)}
    # The job may end before the last workers have begun.
    failed = {name for name, phase in pods.items() if phase == "Failed"}
    assert failed
    assert failed <= told <= {f"canary-worker-{index}-1" for index in range(len(FAILURES))}
