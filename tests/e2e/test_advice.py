"""The commands that `kubectl fedjob why` advises are run as printed, and do what they promise.

The operator is real, and the test plays the kubelet. Commands that need real containers are run in
test_endings.py and test_faults.py.
"""

import json
from datetime import UTC, datetime

import pytest
import yaml

from fedcore.reporting.views.explanations import AdvisedCommand
from fedcore.spec.times import format_time
from support.advice import advised
from support.waiting import eventually
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import Job, apply_job
from tests.e2e.process import site

pytestmark = pytest.mark.long

SPEC = {
    "rounds": 5,
    "task": {"entrypoint": "task:make"},
    "coordinator": {"checkpoint": {"claimName": "runs"}},
    "workers": {"replicas": 1},
    "failurePolicy": {"restartBackoffSeconds": 600},
}
RUNS = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "runs"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}},
}


@pytest.fixture(scope="module")
def fedjob(apiserver, tmp_path_factory):
    """The plugin, in a namespace that an operator serves."""
    folder = tmp_path_factory.mktemp("advice")
    with (
        apiserver.namespace() as operator_namespace,
        apiserver.namespace() as namespace,
        site(apiserver, folder, operator_namespace) as place,
        place.operator("advice") as operator,
    ):
        operator.wait_ready()
        apiserver.apply(RUNS, namespace=namespace)
        yield Fedjob.installed(apiserver, namespace, folder)
        apiserver.kubectl("delete", "fj", "--all", f"--namespace={namespace}")


def wait_for_pod(job, process):
    """Return a pod of the job, such as ``worker-0-1``, once it exists."""

    def pods():
        return {pod["metadata"]["name"]: pod for pod in job.pods()}

    name = f"{job.name}-{process}"
    eventually(lambda: name in pods(), name)
    return pods()[name]


def terminate(job, process, **state):
    """Let the container of a pod end."""
    pod = wait_for_pod(job, process)["metadata"]
    container = {
        "name": pod["labels"]["fedcore.dev/role"],
        "image": "i",
        "imageID": "i",
        "restartCount": 0,
        "ready": False,
        "state": {"terminated": {"finishedAt": format_time(datetime.now(UTC)), **state}},
    }
    status = {"phase": "Failed", "containerStatuses": [container]}
    patch = f"--patch={json.dumps({'status': status})}"
    job.kubectl("patch", "pod", pod["name"], "--subresource=status", "--type=merge", patch)


def end(job, attempt, reason, rounds):
    """Let a coordinator end the job."""
    result = {"schema": 1, "final": True, "reason": reason, "message": "m", "rounds": rounds}
    terminate(job, f"coordinator-{attempt}", exitCode=0, message=json.dumps(result))
    job.wait(reason, lambda status: status.reason == reason)


def resume(fedjob, job, command, attempt, rounds):
    """Run a command that follows the job, and let the coordinator that it starts complete that."""
    with fedjob.program(command) as process:
        try:
            name = f"{job.name}-coordinator-{attempt}"
            eventually(lambda: process.poll() is not None or name in str(job.pods()), name)
            assert process.poll() in {None, 0}, process.communicate()
            wait_for_pod(job, f"worker-0-{job.status().attempt_base}")
            end(job, attempt, "Completed", rounds)
        finally:
            # The command goes on to copy the run, for which this cluster has no node.
            process.kill()


def test_a_job_is_continued_after_a_failure_and_trains_further_after_success(fedjob):
    job = apply_job(fedjob.cluster, fedjob.namespace, "again", SPEC)
    end(job, 1, "CheckpointFailed", rounds=2)
    resume(fedjob, job, advised(fedjob("why", "again"), AdvisedCommand.RESUME), 2, rounds=5)
    assert job.status().continuation.completed_rounds == 2

    command = advised(fedjob("why", "again"), AdvisedCommand.RESUME_WITH_ROUNDS)
    resume(fedjob, job, command, 3, rounds=10)
    assert job.status().continuation.rounds == 10


@pytest.mark.parametrize("has_failed", [False, True], ids=["running", "failed"])
def test_a_worker_that_has_run_out_of_memory_gets_more(fedjob, has_failed):
    container = {"name": "worker", "resources": {"limits": {"memory": "1.5Gi"}}}
    workers = {
        "replicas": 1,
        "maxRestartsPerWorker": 0 if has_failed else 3,
        "template": {"spec": {"containers": [container]}},
    }
    name = "starved" if has_failed else "hungry"
    job = apply_job(fedjob.cluster, fedjob.namespace, name, SPEC | {"workers": workers})
    terminate(job, "worker-0-1", exitCode=137, reason="OOMKilled")
    job.wait("the exit", lambda status: status.ended_attempts)
    text = fedjob("why", name)
    if has_failed:
        assert "fedjob stop" not in text
    else:
        assert text.index("fedjob stop") < text.index("fedjob resume")
        fedjob.ended(fedjob.program(advised(text, AdvisedCommand.STOP)))
        assert job.status().phase == "Suspended"
        assert all(pod["status"]["phase"] == "Failed" for pod in job.pods())

    resume(fedjob, job, advised(text, AdvisedCommand.RESUME_WITH_MEMORY), 2, rounds=5)
    worker = wait_for_pod(job, f"worker-0-{job.status().attempt_base}")
    assert worker["spec"]["containers"][0]["resources"]["limits"]["memory"] == "3Gi"


def test_a_corrected_project_is_shipped(fedjob, tmp_path, monkeypatch):
    manifest = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "shipped"},
        "spec": SPEC,
    }
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(manifest))
    (tmp_path / "task.py").write_text("def make(context):\n    raise KeyError\n")
    fedjob("submit", str(tmp_path), "--detach")
    job = Job(fedjob.cluster, fedjob.namespace, "shipped")
    end(job, 1, "TaskFailed", rounds=2)
    old_project = job.get("fj", "shipped")["spec"]["project"]["sha256"]

    (tmp_path / "task.py").write_text("def make(context):\n    return context\n")
    monkeypatch.chdir(tmp_path)
    command = advised(fedjob("why", "shipped"), AdvisedCommand.RESUME_WITH_PROJECT)
    resume(fedjob, job, command, 2, rounds=5)
    new_project = job.get("fj", "shipped")["spec"]["project"]["sha256"]
    assert new_project != old_project
    assert new_project in json.dumps(wait_for_pod(job, "worker-0-2"))
