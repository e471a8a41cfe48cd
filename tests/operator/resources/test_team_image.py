"""Which pods get FedCore from an init container, and what the status says if an image is unfit."""

import json
from datetime import timedelta

import pytest

from fedcore.spec.pod_checks import find_pod_problems
from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.resources.pods import dry_run_manifests
from support.cluster_model import Cluster, Operator
from support.operator_objects import SETTINGS, make_job, make_settings

IMAGE = {"workers.image": "team/cuda:1"}
PROJECT = {"project": {"configMaps": ["a"], "sha256": "0" * 64}}
STRATEGY = {"strategy": {"entrypoint": "task:Median"}}
LAUNCHER = ["python3", "/srv/fedcore-runtime/launcher.py"]


def template(name="worker", **fields):
    return {"spec": {"containers": [{"name": name, **fields}]}}


def pods(changes, settings=SETTINGS):
    """Return the specs of the coordinator's pod and of a worker's."""
    manifests = dry_run_manifests(make_job(changes), settings)
    return [manifest["spec"] for manifest in manifests if manifest["kind"] == "Pod"]


@pytest.mark.parametrize(
    ("changes", "is_added"),
    [
        ({}, False),
        ({"workers.image": "worker:1"}, False),
        (IMAGE, True),
        ({"workers.template": template(image="team/cuda:1")}, True),
        ({"profile": "gpu"}, True),
        ({**IMAGE, "workers.template": template(command=["ruby", "worker.rb"])}, False),
    ],
)
def test_fedcore_is_added_to_every_image_but_its_own(changes, is_added):
    settings = make_settings(gpu={"namespaces": ["*"], "workers": {"image": "team/cuda:2"}})
    coordinator, worker = pods(changes, settings)
    assert "initContainers" not in coordinator
    assert [one["image"] for one in worker.get("initContainers", ())] == [
        "coordinator:1"
    ] * is_added
    assert (worker["containers"][0]["command"] == [*LAUNCHER, "worker"]) == is_added


def test_the_init_container_is_restricted_and_takes_no_more_room_than_the_worker():
    resources = {"limits": {"memory": "8Gi", "nvidia.com/gpu": 1}, "requests": {"cpu": "2"}}
    _, pod = pods({**IMAGE, "workers.resources": resources})
    (copier,), (worker,) = pod["initContainers"], pod["containers"]
    assert copier["securityContext"] == worker["securityContext"]
    assert copier["resources"] == {"requests": {"cpu": "2"}, "limits": {"memory": "8Gi"}}


def test_a_worker_can_pull_the_coordinators_image():
    secrets = {"spec": {"imagePullSecrets": [{"name": "platform"}]}}
    _, worker = pods(IMAGE, make_settings({"coordinator": {"template": secrets}}))
    assert worker["imagePullSecrets"] == [{"name": "platform"}]


def test_in_the_coordinators_pod_only_the_strategy_runs_the_teams_image():
    coordinator, _ = pods({**IMAGE, **PROJECT, **STRATEGY})
    containers = [*coordinator["initContainers"], *coordinator["containers"]]
    assert [(one["name"], one["image"]) for one in containers] == [
        ("fedcore-runtime", "coordinator:1"),
        ("strategy", "team/cuda:1"),
        ("coordinator", "coordinator:1"),
    ]
    assert containers[1]["command"][:3] == [*LAUNCHER, "unpack"]


@pytest.mark.parametrize(
    "changes",
    [
        {"workers.template": template(command=["sh"])},
        {
            "coordinator.template": template("coordinator", command=["sh"]),
            "task.initialWeights": "a",
        },
        {
            "coordinator.template": {
                "spec": {"initContainers": [{"name": "strategy", "command": ["sh"]}]}
            },
            **STRATEGY,
        },
    ],
)
def test_a_command_cannot_drop_the_project(changes):
    assert find_pod_problems(make_job(changes).spec) == []
    (problem,) = find_pod_problems(make_job({**changes, **PROJECT}).spec)
    assert "without the project's files" in problem.message


@pytest.mark.parametrize("source", ["s3://models/start.safetensors", "job:weekly-*"])
def test_a_coordinator_that_needs_no_file_of_the_project_may_have_a_command(source):
    container = {"name": "coordinator", "command": ["sh"]}
    changes = {
        "coordinator.template": {"spec": {"containers": [container]}},
        "task.initialWeights": source,
    }
    assert find_pod_problems(make_job({**changes, **PROJECT}).spec) == []


def test_nor_can_the_command_of_a_profile():
    settings = make_settings({"workers": {"template": template(command=["sh"])}})
    assert forbidden_fields(make_job(), settings) == []
    (problem,) = forbidden_fields(make_job(PROJECT), settings)
    assert "without the project's files" in problem


class Started:
    """A job of one worker with a team's image, whose pods run."""

    def __init__(self):
        workers = {"replicas": 1, "image": "team/cuda:1"}
        self.cluster = Cluster({"rounds": 5, "task": {"entrypoint": "a:b"}, "workers": workers})
        self.operator = Operator(self.cluster)
        self.operator.settle()
        self.cluster.start_all()

    def end_worker(self, code, message, reason="Error"):
        (pod,) = self.cluster.pods_of("worker")
        self.cluster.exit_pod(pod, code, message)
        pod["status"]["containerStatuses"][0]["state"]["terminated"]["reason"] = reason
        self.operator.settle()
        return self.cluster.status


def test_a_replaced_worker_gets_the_fedcore_with_which_its_job_started():
    job = Started()
    job.cluster.settings = make_settings({"coordinator": {"image": "coordinator:2"}})
    job.end_worker(1, "")
    job.cluster.now += timedelta(minutes=1)
    job.operator.settle()
    replacement = job.cluster.pods["mnist-worker-0-2"]
    assert replacement["spec"]["initContainers"][0]["image"] == "coordinator:1"


def test_an_image_without_python_ends_the_job_at_once():
    sentence = (
        'unable to start container process: exec: "python3": executable file not found in $PATH'
    )
    status = Started().end_worker(128, sentence, "StartError")
    assert (status.reason, status.workers.restarts) == ("ImageNeedsPython", 0)
    assert "FedCore needs Python 3.11 to" in status.message


def test_what_the_launcher_misses_becomes_the_reason_of_the_job():
    report = {"schema": 1, "reason": "ImageNeedsNumPy", "message": "FedCore needs NumPy"}
    status = Started().end_worker(2, json.dumps(report))
    assert (status.reason, status.workers.restarts) == ("ImageNeedsNumPy", 0)


def test_any_other_start_error_is_quoted_and_retried():
    sentence = f"failed to create containerd task: {'a step: ' * 30}the driver is not loaded"
    status = Started().end_worker(128, sentence, "StartError")
    assert status.workers.restarts == 1
    (problem,) = [one for one in status.problems if one.reason == "StartError"]
    assert problem.message.endswith("the driver is not loaded")
