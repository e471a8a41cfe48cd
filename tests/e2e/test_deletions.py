"""Each way of deleting a job, a claim or the release, as docs/guides/storage.md lists them."""

import hashlib
import json
import re
import shlex
import subprocess
from dataclasses import dataclass

import pytest
import yaml

from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.fixtures import cluster_with
from tests.cluster.image_store import image_store
from tests.cluster.images import archive, reference
from tests.cluster.kubernetes import Kubernetes
from tests.cluster.places import REPOSITORY
from tests.e2e.conftest import CHART, own_images
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import ENDLESS_ROUNDS, Job

pytestmark = [pytest.mark.e2e, pytest.mark.long]

PAGE = (REPOSITORY / "docs/guides/storage.md").read_text("utf-8")
VALUES = {
    "defaults": None,
    "eks": REPOSITORY / "examples/eks/values.yaml",
    "eks-auto-mode": REPOSITORY / "examples/eks/auto-mode/values.yaml",
}
NODE_LABELS = {
    "node-1": ("eks.amazonaws.com/capacityType=ON_DEMAND", "karpenter.sh/capacity-type=on-demand"),
    "node-2": ("eks.amazonaws.com/capacityType=SPOT", "karpenter.sh/capacity-type=spot"),
}
IMAGES = ("operator", "coordinator")
RELEASE = ("fedcore", "--namespace=system")
WAIT = ("--wait", f"--timeout={HANG_SECONDS}s")
TASK = """\
import time
import numpy as np
from fedcore.tasks import Trained

class Count:
    def __init__(self, context):
        pass
    def samples(self):
        return 10
    def initial_weights(self, seed):
        return {"w": np.zeros(1, np.float32)}
    def train(self, weights, work):
        print("in round", work.round, flush=True)
        time.sleep(0.5)
        return Trained({"w": weights["w"] + 1}, 10)

class Typo(Count):
    def train(self, weights, work):
        raise ValueError("typo")
"""


@dataclass(frozen=True)
class Row:
    """What the page says about the job, its claim and its model."""

    job: str
    claim: str
    model: str


def section(heading):
    return PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def documented_ways():
    """Return the first table of the page's section about deletions, by its first column."""
    table = re.search(r"(^\|.*\n)+", section("What a deletion leaves"), re.MULTILINE)[0]
    rows = [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    return {way: Row(*cells) for way, *cells in rows}


@dataclass(frozen=True)
class Installation:
    """A cluster, and the flags with which the chart is installed on it."""

    cluster: Kubernetes
    flags: tuple[str, ...]

    def install(self, *flags):
        options = ("--install", "--create-namespace", *WAIT, *self.flags, *flags)
        self.cluster.helm("upgrade", *RELEASE, CHART, *options)


def make_store():
    return image_store([archive(name) for name in IMAGES])


@pytest.fixture(scope="module", params=VALUES)
def installation(request):
    """Yield a cluster whose volumes go with their claims, like those of a cloud's StorageClass."""
    values_file = VALUES[request.param]
    # To save builds, the workers run in the coordinator's image.
    images = own_images(lambda name: reference(name if name in IMAGES else "coordinator"))
    flags = (*images, "--set=progress.pollSeconds=1")
    storage_class = "local"
    if values_file is not None:
        flags = (f"--values={values_file}", *flags)
        profile = yaml.safe_load(values_file.read_text())["profiles"]["default"]
        storage_class = profile.get("checkpointVolume", {}).get("storageClass", storage_class)

    with cluster_with(len(NODE_LABELS), make_store) as cluster:
        for node, labels in NODE_LABELS.items():
            cluster.kubectl("label", "node", node, *labels)
        like_local = {
            **cluster.get("storageclass", "local"),
            "metadata": {"name": storage_class},
        }
        if storage_class != "local":
            cluster.apply(like_local)
        spec = {"persistentVolumeReclaimPolicy": "Delete", "storageClassName": storage_class}
        volumes = cluster.kubectl("get", "pv", "--output=name").split()
        cluster.kubectl("patch", *volumes, f"--patch={json.dumps({'spec': spec})}")
        installation = Installation(cluster, flags)
        installation.install()
        yield installation


only_with_defaults = pytest.mark.parametrize("installation", ["defaults"], indirect=True)


class Team:
    """A namespace, and a project that is submitted to it."""

    def __init__(self, installation, namespace, folder):
        self.installation = installation
        self.cluster = installation.cluster
        self.namespace = namespace
        self.folder = folder
        self.fedjob = Fedjob.installed(self.cluster, namespace, folder)

    def submit(self, *options, name=None, task="Count", **spec):
        project = self.folder / "project"
        project.mkdir(exist_ok=True)
        (project / "task.py").write_text(TASK)
        workers = {"replicas": 1, "maxRestartsPerWorker": 0}
        manifest = {
            "apiVersion": "fedcore.dev/v1alpha1",
            "kind": "FederatedJob",
            "metadata": {"generateName": "job-"} if name is None else {"name": name},
            "spec": {"rounds": 1, "task": {"entrypoint": f"task:{task}"}, "workers": workers}
            | spec,
        }
        (project / "job.yaml").write_text(yaml.safe_dump(manifest))
        name = self.fedjob("submit", str(project), "--detach", *options).strip()
        return Job(self.cluster, self.namespace, name)

    def train(self, **settings):
        job = self.submit(**settings)
        assert job.wait_end() == "Completed"
        return job

    def has(self, resource, name):
        if resource == "fj" and "federatedjobs" not in self.cluster.kubectl("get", "crd"):
            return False
        options = (f"--namespace={self.namespace}", "--ignore-not-found")
        return bool(self.cluster.kubectl("get", resource, name, *options))

    def volume(self, name):
        return self.cluster.get("pv", name)

    def restore_claim(self, volume):
        """Run the page's commands that make the claim of a volume again."""
        eventually(lambda: self.volume(volume)["status"]["phase"] == "Released", "a free volume")
        commands = re.findall(r"^\$ (.*VOLUME.*)$", section("Restore a claim"), re.MULTILINE)
        script = "\n".join(commands).replace("VOLUME", volume)
        subprocess.run(
            ["bash", "-eo", "pipefail", "-c", script],
            cwd=REPOSITORY,
            env=self.cluster.environment(),
            check=True,
            timeout=HANG_SECONDS,
        )

    def downloaded_models(self):
        files = self.folder.glob("runs/*/model.safetensors")
        return {hashlib.sha256(file.read_bytes()).hexdigest() for file in files}

    def refusal(self, *arguments):
        return self.fedjob.ended(self.fedjob.start(*arguments), code=2)[1]


@pytest.fixture
def team(installation, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with installation.cluster.namespace() as namespace:
        yield Team(installation, namespace, tmp_path)


def delete_job(*options):
    return lambda _, job: job.kubectl("delete", "fj", job.name, *options)


def let_expire(team, job):
    job.patch({"ttlSecondsAfterFinished": 0})
    eventually(lambda: not team.has("fj", job.name), "the job's expiry")


def keep_one_job(team, _):
    team.train()
    team.submit("--keep-jobs=1", suspend=True)


def delete_of_job(resources):
    return lambda _, job: job.kubectl("delete", resources, f"--selector=fedcore.dev/job={job.name}")


def delete_namespace(team, _):
    team.cluster.kubectl("delete", "namespace", team.namespace)
    team.cluster.kubectl("create", "namespace", team.namespace)
    eventually(lambda: team.has("serviceaccount", "default"), "the new namespace")


def delete_crd(team, _):
    team.cluster.kubectl("delete", "crd", "federatedjobs.fedcore.dev")


def uninstall(team, job):
    job.kubectl("create", "rolebinding", "team", "--clusterrole=edit", "--user=alice")
    team.cluster.helm("uninstall", *RELEASE, *WAIT)
    for verb in ("get", "delete"):
        assert job.kubectl("auth", "can-i", verb, "fj", "--as=alice").strip() == "yes"


def roll_back(team, _):
    team.installation.install("--set=log.level=debug")
    team.cluster.helm("rollback", *RELEASE, *WAIT)


def delete_operators_namespace(team, _):
    team.cluster.kubectl("delete", "namespace", "system")


WAYS = {
    "`kubectl delete fj JOB`": delete_job(),
    "The same with `--cascade=foreground`": delete_job("--cascade=foreground"),
    "The same with `--cascade=orphan`": delete_job("--cascade=orphan"),
    "`ttlSecondsAfterFinished`": let_expire,
    "`kubectl fedjob submit --keep-jobs`": keep_one_job,
    "`kubectl delete pods`": delete_of_job("pods"),
    "`kubectl delete pods,pvc`": delete_of_job("pods,pvc"),
    "`kubectl delete namespace`": delete_namespace,
    "`helm rollback`": roll_back,
    "`helm uninstall`": uninstall,
    "Deleting the operator's namespace": delete_operators_namespace,
    "`kubectl delete crd`": delete_crd,
}
NEED_A_NEW_RELEASE = {uninstall, delete_operators_namespace, delete_crd}


@pytest.mark.parametrize("way", WAYS)
def test_the_model_stays(team, way, request):
    row = documented_ways()[way]
    job = team.train()
    status = job.status()

    def is_retained():
        volume = team.volume(status.checkpoint_volume)
        return volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"

    eventually(is_retained, "a volume that outlives its claim")
    if WAYS[way] in NEED_A_NEW_RELEASE:
        request.addfinalizer(team.installation.install)
    WAYS[way](team, job)

    assert team.has("fj", job.name) == row.job.startswith("Stays")
    assert team.has("pvc", status.checkpoint_claim) == row.claim.startswith("Stays")
    if not row.claim.startswith("Stays"):
        team.restore_claim(status.checkpoint_volume)
    team.fedjob("report", job.name)
    assert team.downloaded_models() == {status.result.sha256}
    # The garbage collector has had the time of a download to take a claim that it owned.
    assert "deletionTimestamp" not in job.get("pvc", status.checkpoint_claim)["metadata"]


@only_with_defaults
def test_a_job_that_asks_for_it_takes_its_claim_and_its_volume_along(team):
    job = team.train(coordinator={"checkpoint": {"whenDeleted": "Delete"}})
    status = job.status()
    job.kubectl("delete", "fj", job.name)
    eventually(lambda: not team.has("pvc", status.checkpoint_claim), "the claim's deletion")
    volume = team.volume(status.checkpoint_volume)
    assert volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"


def first_round_of_last_worker(job):
    pod = f"{job.name}-worker-0-{job.status().attempt_base}"
    job.wait("a new quorum", lambda status: status.phase == "Running")
    eventually(lambda: "in round" in job.kubectl("logs", pod), "training")
    return int(re.search(r"in round (\d+)", job.kubectl("logs", pod))[1])


@only_with_defaults
def test_a_stopped_job_goes_on_only_with_its_own_claim(team):
    job = team.submit(rounds=ENDLESS_ROUNDS)
    job.wait_round(4)
    team.fedjob("stop", job.name)
    status = job.status()
    claim = job.get("pvc", status.checkpoint_claim)
    delete_of_job("pods,pvc")(team, job)
    job.wait("the loss", lambda status: status.reason == "ClaimLost")
    for said in (team.fedjob("why", job.name), team.refusal("resume", job.name)):
        words = " ".join(said.split())
        assert f"{status.checkpoint_claim} no longer exists" in words
        assert status.checkpoint_volume in words

    # Neither an edit by hand nor an empty claim of that name gets it a pod.
    job.patch({"suspend": False})
    job.wait("a refusal", lambda _: job.condition("Accepted")[1] == "CannotContinue")
    assert job.get("pvc")["items"] == []
    del claim["spec"]["volumeName"]
    empty = {**claim, "metadata": {"name": status.checkpoint_claim}, "status": {}}
    team.cluster.apply(empty, namespace=team.namespace)
    job.wait("the other claim", lambda status: "has been replaced" in status.message)
    assert (job.status().phase, job.pods()) == ("Suspended", [])

    job.kubectl("delete", "pvc", status.checkpoint_claim)
    team.restore_claim(status.checkpoint_volume)
    assert first_round_of_last_worker(job) >= 4


@only_with_defaults
def test_a_job_whose_claim_is_deleted_while_it_runs_fails_instead_of_starting_over(team):
    job = team.submit(rounds=ENDLESS_ROUNDS)
    status = job.wait_round(4)
    job.kubectl("delete", "pvc", status.checkpoint_claim, "--wait=false")
    assert job.wait("the loss", lambda status: status.reason == "ClaimLost").phase == "Running"
    job.delete_pod("coordinator-1")
    assert job.wait_end() == "CheckpointFailed"
    eventually(lambda: not team.has("pvc", status.checkpoint_claim), "the claim's deletion")

    team.restore_claim(status.checkpoint_volume)
    job.wait("the claim's return", lambda status: status.resumption.reason == "Possible")
    team.fedjob("resume", job.name, "--detach")
    assert first_round_of_last_worker(job) >= 4


@only_with_defaults
def test_a_failed_job_does_not_hide_the_model_of_an_earlier_one_with_its_name(team):
    first = team.train(name="twice")
    status = first.status()
    first.kubectl("delete", "fj", "twice", "--cascade=foreground")
    second = team.submit(name="twice", task="Typo")
    assert second.wait_end() != "Completed"
    second.kubectl("delete", "fj", "twice", "--cascade=foreground")

    _, notes = team.fedjob.ended(team.fedjob.start("report", "twice"))
    (advised,) = re.findall(r"`kubectl fedjob (report \S+)", notes)
    team.fedjob(*shlex.split(advised))
    assert status.result.sha256 in team.downloaded_models()
