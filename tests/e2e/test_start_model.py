"""Jobs start from the model of an earlier job or of a bucket, and read nothing of other teams.

``FEDCORE_E2E_MODEL_MB`` sets the size of the model in the test with a killed coordinator.
"""

import json
import os
import re
from urllib.parse import urlsplit

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file, save, save_file

from fedcore._util.files.fingerprint import hash_file
from fedcore.runs.object_storage.bucket import Bucket
from support.limits import HANG_SECONDS
from support.seaweedfs import BUCKET
from support.waiting import eventually
from tests.cluster.errors import ClusterError
from tests.cluster.fixtures import own_cluster
from tests.e2e.conftest import CHART, own_images
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import Job, apply_job
from tests.e2e.test_profiles import object_store

pytestmark = [pytest.mark.e2e, pytest.mark.long]

MODEL_MB = int(os.environ.get("FEDCORE_E2E_MODEL_MB", "20"))
ROOT = f"s3://{BUCKET}/runs"
TASK = """
import pathlib, time
import numpy as np
from fedcore.tasks import Evaluated, Trained

class Counter:
    '''Adds 1 in each round, and fails unless the model has had `before` rounds at its start.'''

    def __init__(self, context):
        self.size = int(context.parameters["megabytes"]) * 250_000
        self.before = int(context.parameters["before"])
        self.waits = "waits" in context.parameters

    def pattern(self):
        return np.resize(np.arange(1000, dtype=np.float32), self.size)

    def samples(self):
        return 1

    def initial_weights(self, seed):
        while self.waits and not pathlib.Path("/tmp/released").exists():
            time.sleep(0.1)
        return {"w": np.zeros(self.size, np.float32) if self.before else self.pattern()}

    def train(self, weights, work):
        assert np.array_equal(weights["w"], self.pattern() + (self.before + work.round - 1))
        return Trained({"w": weights["w"] + 1}, 1)

class Scored(Counter):
    def eval_samples(self):
        return 1

    def evaluate(self, weights):
        return Evaluated(1, {"loss": abs(float(weights["w"][0]) - 1)})
"""


def trained_model(megabytes):
    """Return the model after one round."""
    return {"w": np.resize(np.arange(1000, dtype=np.float32), megabytes * 250_000) + 1}


@pytest.fixture(scope="module")
def site():
    """Yield a cluster whose profile ``stored`` has a bucket, and the variables for that bucket."""
    with own_cluster(1) as cluster, object_store(cluster) as variables:
        store = urlsplit(variables["AWS_ENDPOINT_URL"])
        egress = {
            "to": [{"ipBlock": {"cidr": f"{store.hostname}/32"}}],
            "ports": [{"port": store.port}],
        }
        env = [{"name": name, "value": value} for name, value in variables.items()]
        coordinator = {"env": env, "egress": [egress]}
        stored = {"namespaces": ["*"], "bucket": ROOT, "coordinator": coordinator}
        cluster.helm(
            "install",
            "fedcore",
            CHART,
            "--namespace=system",
            "--create-namespace",
            "--wait",
            f"--timeout={HANG_SECONDS}s",
            *own_images(),
            "--set=progress.pollSeconds=1",
            f"--set-json=profiles.stored={json.dumps(stored)}",
        )
        yield cluster, variables


class Team:
    """A namespace, and a project that is submitted to it."""

    def __init__(self, cluster, namespace, folder):
        self.cluster = cluster
        self.namespace = namespace
        self.project = folder / "project"
        self.project.mkdir(parents=True)
        (self.project / "task.py").write_text(TASK)
        self.fedjob = Fedjob.installed(cluster, namespace, folder)

    def write_job(self, name, source=None, *, task="Counter", parameters=None, **spec):
        parameters = {"megabytes": 4, "before": int(source is not None), **(parameters or {})}
        task = {"entrypoint": f"task:{task}", "parameters": parameters}
        if source is not None:
            task["initialWeights"] = source
        manifest = {
            "apiVersion": "fedcore.dev/v1alpha1",
            "kind": "FederatedJob",
            "metadata": {"name": name},
            "spec": {"rounds": 1, "task": task, "workers": {"replicas": 1}, **spec},
        }
        (self.project / "job.yaml").write_text(yaml.safe_dump(manifest))
        return manifest

    def submit(self, name, source=None, **settings):
        self.write_job(name, source, **settings)
        self.fedjob("submit", str(self.project), "--detach")
        return Job(self.cluster, self.namespace, name)

    def run(self, name, source=None, **settings):
        job = self.submit(name, source, **settings)
        assert job.wait_end() == "Completed", job.status().message
        return job

    def refusal(self, source, **settings):
        self.write_job("refused", source, **settings)
        return self.fedjob.ended(self.fedjob.start("submit", str(self.project)), 2)[1]


@pytest.fixture
def team(site, tmp_path, monkeypatch):
    cluster, variables = site
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with cluster.namespace() as namespace:
        yield Team(cluster, namespace, tmp_path)


def uid_of(job):
    return job.get("fj", job.name)["metadata"]["uid"]


def execute(job, pod, *command):
    location = (f"--namespace={job.namespace}", f"{job.name}-{pod}")
    return job.cluster.kubectl("exec", *location, "--", *command)


def test_the_next_job_starts_from_the_last_model(team, tmp_path):
    first = team.run("weekly-1", task="Scored", rounds=2)
    second = team.run("weekly-2", "job:weekly-*", parameters={"before": 2})

    started_from = second.status().started_from
    expected = ("weekly-1", uid_of(first), first.status().result.sha256)
    assert (started_from.job, started_from.uid, started_from.sha256) == expected
    team.fedjob("report", "weekly-2", f"--run-dir={tmp_path / 'run'}")
    report = (tmp_path / "run/report.html").read_text()
    assert all(text in report for text in expected)
    model = load_file(tmp_path / "run/model.safetensors")
    np.testing.assert_array_equal(model["w"], trained_model(4)["w"] + 2)

    # The best model is that of round 1. This job has no storage, and does without TLS.
    ephemeral = {"checkpoint": {"ephemeral": True}}
    best = team.run("best", "job:weekly-1/best", coordinator=ephemeral, security={"tls": False})
    assert best.status().started_from.sha256 == first.status().result.best_sha256
    assert "job weekly-2 has no best model" in team.refusal("job:weekly-*/best")
    assert "has not kept its model" in team.refusal("job:best")

    # A model of this size cannot be shipped, and the advice names what works.
    noise = np.random.default_rng(0).random(1_000_000, np.float32)
    save_file({"w": noise}, team.project / "last.safetensors")
    assert "(job:NAME), or a copy in a bucket" in team.refusal("last.safetensors")


@pytest.mark.parametrize("place", ["volume", "bucket", "url"])
def test_a_killed_coordinator_keeps_the_model_whose_source_has_gone(team, tmp_path, place):
    size = {"megabytes": MODEL_MB}
    storage = {"profile": "stored"}
    if place == "volume":
        storage = {"coordinator": {"checkpoint": {"whenDeleted": "Delete"}}}
    if place == "url":
        folder = f"{ROOT}/{team.namespace}/pretrained"
        source = f"{folder}/model.safetensors"
        file = tmp_path / "pretrained.safetensors"
        save_file(trained_model(MODEL_MB), file)
        Bucket(folder, 10).replace("model.safetensors", file, None)
        sha256 = hash_file(file)
        file.unlink()
    else:
        earlier = team.run("earlier", parameters=size, **storage)
        source = "job:earlier"
        folder = earlier.status().checkpoint_url
        sha256 = earlier.status().result.sha256

    # The worker holds the job before its first checkpoint.
    job = team.submit("next", source, parameters={**size, "waits": 1}, **storage)
    job.wait("a copy", lambda status: status.summary and status.summary.start_sha256)
    assert job.ask().checkpoint_version is None
    started_from = job.status().started_from
    assert started_from.sha256 == sha256
    peak = execute(job, "coordinator-1", "grep", "VmHWM", "/proc/1/status")
    print(f"the coordinator's memory with a copy of {MODEL_MB} MB: {peak}")
    assert int(peak.split()[1]) < 300_000

    if place != "url":
        job.kubectl("delete", "fj", "earlier")
    if place == "volume":
        claims = ("pvc", "--selector=fedcore.dev/job=earlier")
        eventually(lambda: not job.get(*claims)["items"], "the deletion of the earlier claims")
    else:
        Bucket(folder, 10).put("model.safetensors", save({"w": np.zeros(1, np.float32)}))
    job.kubectl("delete", "pod", "next-coordinator-1", "--grace-period=0", "--force")
    job.wait("a successor", lambda now: now.coordinator.attempt > 1 and now.coordinator.ready)
    execute(job, "worker-0-1", "touch", "/tmp/released")

    assert job.wait_end() == "Completed", job.status().message
    assert job.status().started_from == started_from


def test_nothing_of_another_namespace_is_a_source(team, tmp_path):
    with team.cluster.namespace() as namespace:
        theirs = Team(team.cluster, namespace, tmp_path / "theirs").run("marker", profile="stored")
        url = theirs.status().result.artifact

        for source in ("job:marker", "job:mark*"):
            assert f"no other job in the namespace {team.namespace}" in team.refusal(source)
        own = f"{ROOT}/{team.namespace}"
        for source in (url, f"{own}-2/model.safetensors"):
            assert f"allows only locations below {own}/" in team.refusal(source, profile="stored")
        assert "the profile default has no bucket" in team.refusal(url)

        # The API server refuses these even without the command.
        key = url.removeprefix(f"{ROOT}/")
        for source in (f"job:{namespace}/marker", f"{own}/../{key}", f"{own}/%2E%2E/{key}"):
            manifest = team.write_job("refused", source, profile="stored")
            with pytest.raises(ClusterError, match=r"a (job|URL) must be"):
                team.cluster.apply(manifest, namespace=team.namespace)
        assert team.cluster.get("pods", f"--namespace={team.namespace}")["items"] == []


def change_volume(job, script):
    """Run a shell script in the run directory of a job that has ended."""
    status = job.status()
    inherited = json.loads(status.reader)
    container = {
        **inherited["container"],
        "name": "change",
        "command": ["sh", "-ec", f"cd /volume/{job.name}-*; {script}"],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "run", "mountPath": "/volume"}],
    }
    volume = {"name": "run", "persistentVolumeClaim": {"claimName": status.checkpoint_claim}}
    spec = {"restartPolicy": "Never", "containers": [container], "volumes": [volume]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "change"}}
    job.cluster.apply({**pod, "spec": inherited["pod"] | spec}, namespace=job.namespace)
    eventually(lambda: job.get("pod", "change")["status"]["phase"] == "Succeeded", "the change")
    job.kubectl("delete", "pod", "change")


def test_a_link_or_a_missing_claim_is_named_as_the_cause(team):
    earlier = team.run("earlier")
    # The link leads to the very model, so only the refusal to follow it can fail the job.
    change_volume(earlier, "mv model.safetensors marker; ln -s marker model.safetensors")
    linked = team.submit("linked", "job:earlier", profile="stored")
    assert linked.wait_end() == "NonRetryableExit"
    assert "model.safetensors on the earlier job's volume" in linked.status().message
    assert "link" in linked.status().message.partition("volume")[2]
    claim = earlier.status().checkpoint_claim
    assert claim not in json.dumps(linked.get("pod", "linked-coordinator-1")["spec"])

    earlier.delete_pod("coordinator-1")
    earlier.kubectl("delete", "pvc", claim)
    assert f"the claim {claim} no longer exists" in team.refusal("job:earlier", profile="stored")


def test_epsilon_adds_up_over_jobs_in_a_bucket(site):
    cluster, _ = site
    with cluster.namespace() as namespace:
        spec = {
            "rounds": 1,
            "profile": "stored",
            "task": {"entrypoint": "fedcore.tasks.mnist:numpy_task"},
            "workers": {"replicas": 1},
            "privacy": {"unit": "client", "epsilon": 2, "clip": 0.3},
            "coordinator": {"checkpoint": {}},
        }
        summaries = []
        for name in ("week-1", "week-2"):
            job = apply_job(cluster, namespace, name, spec)
            assert job.wait_end() == "Completed", job.status().message
            summaries.append([caveat.message for caveat in job.status().summary.caveats])
            spec["task"]["initialWeights"] = "job:week-*"
        first, second = map(" ".join, summaries)
        assert "earlier run" not in first
        total, own = re.search(r"is (\S+) together with 1 earlier run, and (\S+)", second).groups()
        assert float(own) == pytest.approx(2, abs=0.02)
        assert 2.5 < float(total) < 4
