"""Jobs in images that do not contain FedCore, on a cluster without a package index."""

import json
import re
import statistics
from datetime import datetime

import pytest
from safetensors.numpy import load_file

from fedcore.cli.init import init
from fedcore.spec.times import parse_time
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster import team_images as images
from tests.cluster.places import REPOSITORY
from tests.e2e.fedjob import Fedjob
from tests.e2e.figures import record_figure
from tests.e2e.jobs import NO_VOLUME, Job, apply_job
from tests.e2e.pods import Pod, ended
from tests.e2e.test_mnist import CLAIM

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.usefixtures("operator", "team_images")]

COMMON = """
import os, pathlib, time
import numpy, torch
import fedcore
from fedcore.tasks import TorchTask

print("versions:", torch.__version__, numpy.__version__, flush=True)
for library in (numpy, torch):
    assert library.__file__.startswith("/opt/"), "it is not the image's"
pathlib.Path(torch.hub.get_dir()).mkdir(parents=True, exist_ok=True)
inputs = torch.randn(64, 2, generator=torch.Generator().manual_seed(0))
targets = inputs @ torch.tensor([[2.0], [-1.0]])
steps = 0


def loss(outputs, targets):
    # The first pod of worker 0 stops in the middle of the job, until it is killed.
    global steps
    steps += 1
    if steps == 20 and os.uname().nodename == "worker-0" and os.environ["FEDCORE_ATTEMPT"] == "1":
        print("halfway", flush=True)
        time.sleep(3600)
    return torch.nn.functional.mse_loss(outputs, targets)
"""
TASK = """
def task(context):
    return TorchTask(
        module=lambda: torch.nn.Linear(2, 1, bias=False),
        optimizer=lambda weights: torch.optim.SGD(weights, lr=0.1),
        loss=loss,
        train_data=(inputs, targets),
        batch_size=8,
    )
"""
SCRIPT = """
model = torch.nn.Linear(2, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(list(zip(inputs, targets)), 8, shuffle=True)
for epoch in fedcore.epochs(8, model, optimizer, loader):
    for batch, expected in fedcore.batches(loader):
        optimizer.zero_grad()
        loss(model(batch), expected).backward()
        optimizer.step()
"""
KINDS = {
    "task": (TASK, {"entrypoint": "train:task"}),
    "script": (SCRIPT, {"script": {"path": "train.py"}}),
}
SAYS_WHEN_IT_TRAINS = """
import numpy as np
from fedcore.tasks import Trained

class Task:
    def __init__(self, context): pass
    def samples(self): return 10
    def initial_weights(self, seed): return {"w": np.zeros(1)}
    def train(self, weights, work):
        print("first step", flush=True)
        return Trained(weights, 10)
"""


@pytest.fixture
def fedjob(local_cluster, namespace, tmp_path):
    return Fedjob.installed(local_cluster, namespace, tmp_path)


def submit(fedjob, name, code, spec):
    """Submit a project whose only file is train.py."""
    folder = fedjob.folder / name
    folder.mkdir()
    (folder / "train.py").write_text(code)
    job = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob", "spec": spec}
    (folder / "job.yaml").write_text(json.dumps({**job, "metadata": {"name": name}}))
    fedjob("submit", str(folder), "--detach")
    return Job(fedjob.cluster, fedjob.namespace, name)


def kill_halfway(job):
    """Kill the first pod of worker 0 when its log says so, and return that log."""
    pod = f"{job.name}-worker-0-1"
    job.wait_quorum()

    def log():
        text = job.kubectl("logs", pod)
        assert "Traceback" not in text, text
        return text

    eventually(lambda: "halfway" in log(), "the middle of the job", seconds=2 * HANG_SECONDS)
    text = log()
    job.kubectl("delete", "pod", pod, "--grace-period=1")
    assert job.wait_end(seconds=3 * HANG_SECONDS) == "Completed"
    assert [(one.index, one.attempt) for one in job.status().worker_indexes] == [(0, 2)]
    return text


def final_model(fedjob, name):
    fedjob("report", name, f"--run-dir={fedjob.folder / 'run'}")
    return load_file(fedjob.folder / "run/model.safetensors")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("image", "versions"),
    [
        pytest.param(images.CONDA_TORCH, r"2\.13\S* 2\.", id="conda"),
        pytest.param(images.VENV_WITHOUT_PIP, r"2\.7\S* 2\.", id="venv"),
        pytest.param(images.OLD_PACKAGES, r"2\.4\S* 1\.26", id="old"),
    ],
)
def test_a_job_trains_with_the_images_libraries_and_survives_a_killed_pod(
    image, versions, kind, fedjob
):
    code, task = KINDS[kind]
    workers = {"replicas": 2, "image": image.reference}
    spec = {"rounds": 8, "task": task, "workers": workers, "quorum": {"percent": 100}}
    log = kill_halfway(submit(fedjob, kind, COMMON + code, spec))
    assert re.search(f"versions: {versions}", log), log
    assert ("pyopenssl" in log.lower()) == (image is images.OLD_PACKAGES), log
    assert final_model(fedjob, kind)["weight"].tolist() == [pytest.approx([2, -1], abs=0.01)]


@pytest.mark.parametrize(
    ("image", "reason", "needed"),
    [
        (images.OLD_PYTHON, "ImageNeedsOtherPython", "Python 3.11 to 3.15, but the first python3"),
        (images.WITHOUT_NUMPY, "ImageNeedsNumPy", "NumPy 1.24 or newer, but the image has no"),
        (images.WITHOUT_PYTHON, "ImageNeedsPython", "Python 3.11 to 3.15, but the image has no"),
    ],
    ids=["3.10", "no-numpy", "no-python"],
)
@pytest.mark.parametrize(
    "strategy", [{}, {"strategy": {"entrypoint": "a:B"}}], ids=["", "strategy"]
)
def test_an_unfit_image_ends_the_job_and_is_told_what_it_needs(
    image, reason, needed, strategy, local_cluster, namespace, fedjob
):
    spec = {"workers": {"replicas": 2, "image": image.reference}, **strategy}
    job = apply_job(local_cluster, namespace, "unfit", spec)
    assert job.wait_end() == "NonRetryableExit"
    status = job.status()
    seconds = (status.completion_time - status.start_time).total_seconds()
    record_figure("end of a job whose image is unfit", seconds, "s")
    assert status.workers.restarts == 0
    assert reason in job.kubectl("get", "fj")
    assert f"FedCore needs {needed}" in job.kubectl("describe", "fj")
    assert "Set workers.image" in " ".join(fedjob("why", "unfit").split())


def test_a_strategy_runs_in_the_teams_image(local_cluster, namespace):
    spec = {
        "rounds": 2,
        "strategy": {"entrypoint": "fedcore.strategy:FedAvg"},
        "workers": {"replicas": 1, "image": images.VENV_WITHOUT_PIP.reference},
    }
    assert apply_job(local_cluster, namespace, "strategy", spec).wait_end() == "Completed"


def test_the_kubelet_is_quoted_if_the_profiles_image_lacks_fedcore(local_cluster, namespace):
    workers = {"replicas": 1, "maxRestartsPerWorker": 0, "env": [{"name": "PATH", "value": "/bin"}]}
    job = apply_job(local_cluster, namespace, "lost", {"workers": workers})
    assert job.wait_end() == "QuorumUnreachable"
    assert '"fedcore": executable file not found' in job.status().message


WITH_TWO_PROCESSES = {
    "train_loader = DataLoader(train, args.batch_size, shuffle=True, drop_last=has_single)": """\
torch.distributed.init_process_group("gloo")
    sampler = torch.utils.data.DistributedSampler(train)
    train_loader = DataLoader(train, args.batch_size, sampler=sampler, num_workers=4)""",
    "    optimizer = torch.optim": """\
    model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim""",
    "logits = model(": "logits = model.module(",
    "        model.train()": """\
        sampler.set_epoch(_epoch)
        if (_epoch, os.uname().nodename, os.environ["FEDCORE_ATTEMPT"]) == (1, "worker-0", "1"):
            print("halfway", flush=True)
            __import__("time").sleep(3600)
        model.train()""",
}


def test_the_default_project_with_loader_processes_and_two_ranks(
    fedjob, local_cluster, namespace, tmp_path
):
    image = images.CONDA_TORCH.reference
    claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "images"}, "spec": CLAIM}
    local_cluster.apply({"apiVersion": "v1", **claim}, namespace=namespace)
    script = (REPOSITORY / "tests/support/image_folders.py").read_text() + (
        "from pathlib import Path\n"
        "for n in range(2): write_images(Path(f'/claim/site-{n}'), {'blue': 10, 'red': 10}, n)"
    )
    writer = Pod("write", image, ["python", "-c", script], claim="images").manifest()
    local_cluster.apply(writer, namespace=namespace)
    ended(local_cluster, namespace, "write")
    local_cluster.kubectl("delete", "pod/write", f"--namespace={namespace}")

    init("images", tmp_path)
    project = tmp_path / "images"
    code = (project / "train.py").read_text()
    for old, new in WITH_TWO_PROCESSES.items():
        assert code.count(old) == 1, old
        code = code.replace(old, new)
    (project / "train.py").write_text(code)
    job_file = project / "job.yaml"
    job_file.write_text(job_file.read_text().replace("# data:", "data:").replace("0-2", "0-1"))
    changes = (
        f"spec.workers.image={image}",
        "spec.workers.replicas=2",
        "spec.quorum.percent=100",
        "spec.rounds=3",
        "spec.task.script.processes=2",
        'spec.task.script.args=[--epochs, "{epochs}", --size, 32]',
    )
    fedjob("submit", str(project), "--detach", *(f"--set={change}" for change in changes))
    kill_halfway(Job(local_cluster, namespace, "images"))
    assert final_model(fedjob, "images")["fc.bias"].shape == (2,)


def test_time_to_the_first_step(fedjob):
    def measure(name, workers):
        task = {"entrypoint": "train:Task"}
        spec = {"rounds": 1, "task": task, "workers": workers, "coordinator": NO_VOLUME}
        job = submit(fedjob, name, SAYS_WHEN_IT_TRAINS, spec)
        assert job.wait_end() == "Completed"
        pod = f"{name}-worker-0-1"
        stamp = re.search(r"(\S+) first step", job.kubectl("logs", pod, "--timestamps"))[1]
        started = parse_time(job.get("pod", pod)["status"]["startTime"])
        return (datetime.fromisoformat(stamp) - started).total_seconds()

    team = {"replicas": 1, "image": images.CONDA_TORCH.reference}
    pairs = [(measure(f"own-{n}", {"replicas": 1}), measure(f"team-{n}", team)) for n in range(3)]
    own_seconds, team_seconds = map(statistics.median, zip(*pairs, strict=True))
    record_figure("pod's start to first step, FedCore's image", own_seconds, "s")
    record_figure("pod's start to first step, a team's image", team_seconds, "s")
