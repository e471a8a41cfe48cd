"""A coordinator with a bucket, which keeps its run directory on the node's disk."""

import pytest
import yaml

from support.seaweedfs import BUCKET
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import Job
from tests.e2e.test_profiles import object_store

pytestmark = [pytest.mark.e2e, pytest.mark.long]

TASK = """\
import numpy as np
from fedcore.tasks import Trained

class Large:
    def __init__(self, context):
        pass
    def samples(self):
        return 10
    def initial_weights(self, seed):
        return {"w": np.zeros(5_000_000, np.float32)}
    def train(self, weights, work):
        print("training", flush=True)
        return Trained(weights, 10)
"""
CONTAINER = "spec.coordinator.template.spec.containers[0]"
REMEDIES = {
    "larger": f"{CONTAINER}.resources.limits.ephemeral-storage=300M",
    "fewer": "spec.coordinator.checkpoint.keep=2",
}
EGRESS = {
    "apiVersion": "networking.k8s.io/v1",
    "kind": "NetworkPolicy",
    "metadata": {"name": "store"},
    "spec": {
        "podSelector": {"matchLabels": {"fedcore.dev/role": "coordinator"}},
        "policyTypes": ["Egress"],
        "egress": [{}],
    },
}


def write_project(folder, name, variables):
    """Write a job that needs 140 MB for its checkpoints, and may have 120 MB."""
    container = {
        "name": "coordinator",
        "env": [{"name": variable, "value": value} for variable, value in variables.items()],
        "resources": {"limits": {"ephemeral-storage": "120M"}},
    }
    pod = {"containers": [container], "nodeSelector": {"kubernetes.io/hostname": "node-1"}}
    checkpoint = {"url": f"s3://{BUCKET}/{name}", "keep": 5}
    spec = {
        "rounds": 6,
        "task": {"entrypoint": "task:Large"},
        "workers": {"replicas": 1},
        "coordinator": {"checkpoint": checkpoint, "template": {"spec": pod}},
    }
    job = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob", "metadata": {"name": name}}
    folder.mkdir()
    (folder / "job.yaml").write_text(yaml.safe_dump(job | {"spec": spec}))
    (folder / "task.py").write_text(TASK)
    return folder


def test_a_model_that_exceeds_the_pods_limit_is_refused_until_a_remedy_is_applied(
    cluster, operator, tmp_path
):
    with cluster.namespace() as namespace, object_store(cluster) as variables:
        cluster.apply(EGRESS, namespace=namespace)
        fedjob = Fedjob.installed(cluster, namespace, tmp_path)
        for name in REMEDIES:
            fedjob("submit", str(write_project(tmp_path / name, name, variables)), "--detach")

        for name, remedy in REMEDIES.items():
            job = Job(cluster, namespace, name)
            job.wait_end()
            assert job.status().phase == "Failed"
            assert "training" not in job.kubectl("logs", f"{name}-worker-0-1").splitlines()
            told = " ".join(fedjob("why", name).split())
            print(told)
            assert "raise ephemeral-storage" in told
            assert "lower spec.coordinator.checkpoint.keep" in told
            fedjob("resume", name, "--set", remedy, "--detach")

        for name in REMEDIES:
            job = Job(cluster, namespace, name)
            assert job.wait_end() == "Completed"
            assert job.status().replaced_pods == 0
