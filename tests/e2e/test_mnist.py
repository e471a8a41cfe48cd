"""The examples as users run them: `kubectl apply -f` and `fedcore run` of the same file, and the
same model out of both.

`pytest tests/e2e/test_mnist.py -rP` prints how long each job took from apply to Complete.
"""

import hashlib
import json
import os
import subprocess
import sys
import time

import pytest
import yaml

from support.limits import HANG_SECONDS
from tests.cluster.cluster import LocalCluster
from tests.cluster.places import REPOSITORY
from tests.e2e.jobs import Job, apply_job

pytestmark = pytest.mark.e2e

EXAMPLES = REPOSITORY / "examples"
CLAIM = {
    "storageClassName": "local",
    "accessModes": ["ReadWriteOnce"],
    "resources": {"requests": {"storage": "10Mi"}},
}
SAME = 0.02
"""Of accuracy: two runs of one file may differ in who was there for the first rounds, since three
of four are enough."""


def run_here(folder, example, *options):
    """`fedcore run` of a file; returns its summary."""
    command = [
        sys.executable,
        "-m",
        "fedcore.cli.main",
        "run",
        str(example),
        "--json",
        "--no-report",
        f"--run-dir={folder}",
        *options,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def same_blas_as_here():
    """Return a pod template with this machine's settings of OpenBLAS, whose kernels round
    differently.
    """
    names = [name for name in os.environ if name.startswith("OPENBLAS_")]
    variables = [{"name": name, "value": os.environ[name]} for name in names]
    return {"spec": {"containers": [{"name": "worker", "env": variables}]}}


def complete(job, began, *, seconds=HANG_SECONDS):
    """Wait as a user would; returns the accuracy from the Metric column."""
    waiting = [
        "wait",
        f"--namespace={job.namespace}",
        "--for=condition=Complete",
        f"--timeout={seconds:.0f}s",
        f"fj/{job.name}",
    ]
    job.cluster.kubectl(*waiting, seconds=seconds + 10)
    took, status = time.monotonic() - began, job.status()
    started, quorum, ended = status.start_time, status.quorum_first_met_time, status.completion_time
    shown = job.kubectl("get", "fj", job.name, "--no-headers")
    steps = (
        f"first pod to quorum {(quorum - started).seconds} s, quorum to end "
        f"{(ended - quorum).seconds} s"
    )
    print(f"apply to Complete {took:.1f} s, of it {steps}: {shown.strip()}")
    line = shown.split()
    rounds = status.progress.total_rounds
    assert line[:3] == [job.name, "Succeeded", f"{rounds}/{rounds}"]
    assert line[8] == "0", "no restarts"
    return float(line[6])


@pytest.mark.long
def test_the_same_file_trains_on_the_cluster_and_here(operator, cluster, namespace, tmp_path):
    began = time.monotonic()
    cluster.kubectl("apply", "-f", EXAMPLES / "numpy.yaml", f"--namespace={namespace}")
    accuracy = complete(Job(cluster, namespace, "numpy"), began)
    here = run_here(tmp_path / "run", EXAMPLES / "numpy.yaml")
    assert accuracy > 0.93
    assert accuracy == pytest.approx(here["metrics"]["accuracy"], abs=SAME)


def test_pods_train_with_differential_privacy_and_secure_aggregation(
    operator, local_cluster, namespace
):
    spec = {
        "rounds": 2,
        "privacy": {"epsilon": 8, "metrics": [{"name": "accuracy", "max": 1}]},
        "security": {"secureAggregation": {"mode": "required"}},
        "workers": {"replicas": 3, "stateClaimTemplate": {"spec": CLAIM}},
    }
    job = apply_job(local_cluster, namespace, "private", spec)
    assert job.wait_end() == "Completed", operator.log()
    assert float(job.status().progress.accuracy) > 0.3
    job.kubectl("delete", "fj", "private")


@pytest.mark.long
def test_the_model_on_the_claim_is_that_of_a_run_here_to_the_last_byte(
    operator, local_cluster, namespace, coordinator_image, tmp_path
):
    assert isinstance(local_cluster, LocalCluster), "other processors add in another order"
    manifest = yaml.safe_load((EXAMPLES / "numpy.yaml").read_text())
    # With every update in every round there is one result.
    manifest["spec"]["quorum"]["percent"] = 100
    manifest["spec"]["workers"]["template"] = same_blas_as_here()
    manifest["spec"]["coordinator"] = {"checkpoint": {"claimName": "results"}}
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "results"},
        "spec": CLAIM,
    }
    began = time.monotonic()
    local_cluster.apply(claim, manifest, namespace=namespace)
    job = Job(local_cluster, namespace, "numpy")
    accuracy = complete(job, began)
    here = run_here(tmp_path / "run", EXAMPLES / "numpy.yaml", "--set=spec.quorum.percent=100")
    model = (tmp_path / "run/model.safetensors").read_bytes()
    assert accuracy == pytest.approx(here["metrics"]["accuracy"], abs=0.0001), (
        "shown with four digits"
    )
    assert job.status().result.sha256 == hashlib.sha256(model).hexdigest()
    reader = yaml.safe_load((EXAMPLES / "eks/results.yaml").read_text())
    reader["spec"]["containers"][0]["image"] = coordinator_image
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"] = "results"
    local_cluster.apply(reader, namespace=namespace)
    local_cluster.kubectl(
        "wait",
        f"--namespace={namespace}",
        "--for=condition=Ready",
        f"--timeout={HANG_SECONDS}s",
        "pod/results",
        seconds=HANG_SECONDS + 10,
    )
    job.kubectl("cp", "results:/results", str(tmp_path / "fetched"))
    (fetched,) = (tmp_path / "fetched").glob("numpy-*/model.safetensors")
    assert fetched.read_bytes() == model
    job.kubectl("delete", "pod/results", "--grace-period=0", "--force")


@pytest.mark.long
def test_clients_that_pods_simulate_give_the_model_of_a_process_for_each(
    operator, local_cluster, namespace, tmp_path
):
    spec = yaml.safe_load((EXAMPLES / "numpy.yaml").read_text())["spec"]
    spec |= {
        "rounds": 3,
        "quorum": {"percent": 100},
        "workload": {**spec.get("workload", {}), "policy": "fixed"},
    }
    workers = {"replicas": 2, "template": same_blas_as_here()}
    job = apply_job(
        local_cluster,
        namespace,
        "simulated",
        spec | {"simulation": {"clients": 4}, "workers": workers},
    )
    assert job.wait_end() == "Completed"
    same = (
        "--rounds=3",
        "--workers=4",
        "--set=spec.quorum.percent=100",
        "--set=spec.workload.policy=fixed",
    )
    for name, more in (("processes", ()), ("simulated", ("--simulate",))):
        run_here(tmp_path / name, EXAMPLES / "numpy.yaml", *same, *more)
        assert (
            job.status().result.sha256
            == hashlib.sha256((tmp_path / name / "model.safetensors").read_bytes()).hexdigest()
        )
