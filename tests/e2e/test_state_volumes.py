"""With the chart's defaults, workers have volumes: what a new pod, a lost volume or node costs."""

import re
import time

import pytest
import yaml

from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.e2e.fedjob import Fedjob
from tests.e2e.figures import record_figure
from tests.e2e.jobs import Job, apply_slow_job
from tests.e2e.nodes import node_of
from tests.e2e.runs import CLAIM, read_run
from tests.e2e.test_node_loss import affinity

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SCRIPT = """\
import os, sys, threading
import torch
import fedcore

index = int(os.environ["FEDCORE_INDEX"])
torch.manual_seed(index)
inputs = torch.randn(32, 4)
data = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True))
loader = torch.utils.data.DataLoader(data, batch_size=8, shuffle=True)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
running_loss, best = 0.0, float("inf")
for epoch in fedcore.epochs(4, model, optimizer, scheduler, loader):
    print(f"epoch {epoch} at rate {scheduler.get_last_lr()[0]}", flush=True)
    if "--hang" in sys.argv and (epoch, index, os.environ["FEDCORE_ATTEMPT"]) == (2, 1, "1"):
        threading.Event().wait()
    for x, y in fedcore.batches(loader):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        running_loss += loss.item()
        fedcore.log(loss=loss)
    best = min(best, loss.item())
    scheduler.step()
"""
ALL_NEEDED = {"quorum": {"percent": 100}, "workload": {"policy": "fixed"}}


@pytest.fixture
def fedjob(operator, cluster, namespace, tmp_path):
    return Fedjob.installed(cluster, namespace, tmp_path)


def state_claims(job):
    claims = job.get("pvc", f"--selector=fedcore.dev/job={job.name}")["items"]
    return {claim["metadata"]["name"] for claim in claims if "-state" in claim["metadata"]["name"]}


def submit_script(fedjob, name, image, argument):
    spec = {
        "rounds": 4,
        "task": {"script": {"path": "train.py", "args": [argument]}},
        "workers": {"replicas": 2, "image": image},
    }
    head = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob"}
    project = fedjob.folder / name
    project.mkdir()
    (project / "train.py").write_text(SCRIPT)
    (project / "job.yaml").write_text(
        yaml.safe_dump(head | {"metadata": {"name": name}, "spec": spec})
    )
    fedjob("submit", str(project), "--detach")
    return Job(fedjob.cluster, fedjob.namespace, name)


def epochs_and_rates(job, pod):
    return re.findall(r"epoch (\d) at rate (\S+)", job.kubectl("logs", f"{job.name}-{pod}"))


def wait_until_it_hangs(job):
    job.wait("round 3", lambda status: status.progress and status.progress.round == 3)
    eventually(lambda: len(epochs_and_rates(job, "worker-1-1")) == 3, "the third epoch")


def test_new_pods_give_the_model_of_an_undisturbed_job(fedjob, torch_worker_image):
    calm = submit_script(fedjob, "calm", torch_worker_image, "--calm")
    assert calm.wait_end(seconds=2 * HANG_SECONDS) == "Completed", fedjob("logs", "calm")
    job = submit_script(fedjob, "hit", torch_worker_image, "--hang")
    wait_until_it_hangs(job)
    job.kubectl("delete", "pod", "hit-worker-1-1", "hit-coordinator-1", "--grace-period=1")
    assert job.wait_end(seconds=2 * HANG_SECONDS) == "Completed", fedjob("logs", "hit")
    status = job.status()
    assert (status.workers.disruptions, status.coordinator.disruptions) == (1, 1)
    assert status.result.sha256 == calm.status().result.sha256


def test_a_worker_without_its_claim_goes_on_at_the_jobs_epoch_and_rate(fedjob, torch_worker_image):
    job = submit_script(fedjob, "lost", torch_worker_image, "--hang")
    wait_until_it_hangs(job)
    volume = job.get("pvc/lost-worker-1-state")["spec"]["volumeName"]
    job.kubectl("delete", "pvc/lost-worker-1-state", "--wait=false")
    job.kubectl("delete", "pod", "lost-worker-1-1", "lost-coordinator-1", "--grace-period=1")
    assert job.wait_end(seconds=2 * HANG_SECONDS) == "Completed", fedjob("logs", "lost")
    assert job.get("pvc/lost-worker-1-state")["spec"]["volumeName"] != volume
    [entry] = job.status().worker_indexes
    assert epochs_and_rates(job, f"worker-1-{entry.attempt}") == [("2", "0.025"), ("3", "0.0125")]


def test_a_lost_node_moves_only_the_workers_that_can_do_without_their_disks(
    fedjob, operator, local_cluster, namespace, numpy_worker_image
):
    cluster = local_cluster
    cut = next(node for node in cluster.nodes if node != operator.node())
    safe = {"checkpoint": {}, "template": {"spec": affinity("required", cut, "NotIn")}}
    there = {**affinity("preferred", cut, "In"), "topologySpreadConstraints": []}

    def apply(name, replicas=1, **spec):
        spec |= {"rounds": 4, "coordinator": safe, "workers": {"replicas": replicas}, **ALL_NEEDED}
        return apply_slow_job(cluster, namespace, name, spec, pod=there, hold=3)

    free = apply("free")
    tied = {
        "such as personal layers": apply("own", task={"entrypoint": "drift_task:Remembering"}),
        "secure aggregation": apply(
            "masked", 3, security={"secureAggregation": {"mode": "required"}}
        ),
        "differential privacy": apply("private", privacy={"unit": "client", "epsilon": 8}),
    }
    jobs = [free, *tied.values()]
    for job in jobs:
        job.wait_round(3)
        assert cut in {pod["spec"]["nodeName"] for pod in job.pods()}
    claims = {job.name: state_claims(job) for job in jobs}

    began = time.monotonic()
    cluster.cut(cut)
    try:
        free.wait(
            "a worker on a new claim",
            lambda status: status.moved_workers and status.workers.ready == 1,
            seconds=3 * HANG_SECONDS,
        )
        record_figure("a stranded worker is ready elsewhere after", time.monotonic() - began, "s")
        assert node_of(cluster, namespace, "free-worker-0-3") != cut
        assert state_claims(free) == claims["free"] | {"free-worker-0-state-3"}
        free.release()
        assert free.wait_end() == "Completed", fedjob("logs", "free")
        for reason, job in tied.items():
            assert reason in fedjob("why", job.name)
            assert state_claims(job) == claims[job.name]
    finally:
        cluster.heal(cut)
    read_run(free, numpy_worker_image).check(4)
    for job in tied.values():
        assert job.wait_end(seconds=2 * HANG_SECONDS) == "Completed", fedjob("why", job.name)
        assert job.status().moved_workers == ()


def test_jobs_run_without_a_default_storage_class(operator, local_cluster, namespace):
    cluster = local_cluster
    own_claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "mine"},
        "spec": CLAIM["spec"] | {"accessModes": ["ReadWriteOnce"]},
    }
    cluster.apply(own_claim, namespace=namespace)
    checkpoints = {"classy": {"volumeClaimTemplate": CLAIM}, "own": {"claimName": "mine"}}
    annotate = ("annotate", "storageclass/local", "--overwrite")
    cluster.kubectl(*annotate, "storageclass.kubernetes.io/is-default-class=false")
    try:
        claims = {}
        for name, checkpoint in checkpoints.items():
            spec = {"rounds": 2, "workers": {"replicas": 1}}
            spec["coordinator"] = {"checkpoint": checkpoint}
            job = apply_slow_job(cluster, namespace, name, spec)
            assert job.wait_end() == "Completed"
            claims[name] = state_claims(job)
    finally:
        cluster.kubectl(*annotate, "storageclass.kubernetes.io/is-default-class=true")
    assert claims == {"classy": {"classy-worker-0-state"}, "own": set()}
