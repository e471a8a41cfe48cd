"""``kubectl fedjob submit`` on a real cluster: from a folder to a model, with the stock images."""

import base64
import hashlib
import json
import random
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file, save_file

from fedcore.cli.init import init
from support import private_index
from support.waiting import eventually
from support.wheels import wheel
from tests.e2e.conftest import INDEX, INDEX_NAMESPACE, INDEX_PORT
from tests.e2e.fedjob import Fedjob
from tests.e2e.figures import record_figure
from tests.e2e.jobs import Job
from tests.e2e.pods import Pod, wait_ready

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SERVE = (
    "mkdir -p /tmp/simple/ours && cp /etc/fedcore/job/*.whl /tmp/simple/ours && exec python "
    "/etc/fedcore/job/serve.py /tmp {port}"
)
MINE = """
import pathlib
import ours
from fedcore_studies.analyses.regression.analysis import Regression

task = Regression.task
strategy = Regression.strategy

assert len(pathlib.Path("noise.bin").read_bytes()) == 1_000_000
assert b"PASSWORD" not in pathlib.Path("/proc/self/environ").read_bytes()
pathlib.Path("written").touch()
"""
SCRIPT = """
import sys
import numpy as np
import fedcore

model = {"sum": np.zeros(1)}
for epoch in fedcore.epochs(1, model, samples=1):
    model["sum"] += int(sys.argv[1]) + 1
"""
STRATEGY = """
import numpy as np
from fedcore.strategy import Request, Strategy
from fedcore.tasks import Trained

class Relay(Strategy):
    def request(self, state, round):
        return Request("train", state)

    def update(self, state, replies):
        if replies["sum"][0] == 3:
            raise KeyError("typo")
        return {"sum": replies["sum"].copy()}

class Count:
    def __init__(self, context):
        self.start = float(context.parameters["start"])

    def samples(self):
        return 1

    def initial_weights(self, seed):
        return {"sum": np.full(1, self.start)}

    def train(self, weights, work):
        return Trained({"sum": weights["sum"] + 1}, 1)
"""


@pytest.fixture
def fedjob(operator, cluster, namespace, tmp_path):
    return Fedjob.installed(cluster, namespace, tmp_path)


def shipped(job):
    return [
        one["metadata"]["name"]
        for one in job.get("configmaps")["items"]
        if "-project-" in one["metadata"]["name"]
    ]


def test_three_commands_bring_the_model_to_the_laptop(
    fedjob, cluster, namespace, numpy_worker_image, tmp_path
):
    began = time.monotonic()
    subprocess.run(
        [sys.executable, "-m", "fedcore.cli.main", "init", "mine", "-tnumpy", "-C", tmp_path],
        check=True,
    )
    said = fedjob("submit", str(tmp_path / "mine"))
    fedjob("report", "mine", f"--run-dir={tmp_path / 'run'}")
    record_figure("fedcore init, kubectl fedjob submit and report", time.monotonic() - began, "s")

    job, model = Job(cluster, namespace, "mine"), tmp_path / "run/model.safetensors"
    assert "Succeeded: 5 rounds" in said
    assert said.endswith(f"kubectl fedjob report mine -n {namespace}\n")
    assert hashlib.sha256(model.read_bytes()).hexdigest() == job.status().result.sha256
    assert all(np.isfinite(tensor).all() and tensor.any() for tensor in load_file(model).values())
    assert job.status().images.worker == numpy_worker_image

    assert re.search(
        "resume mine --project.*kubectl delete federatedjob mine",
        fedjob.ended(fedjob.start("submit", str(tmp_path / "mine")), 2)[1],
    )
    before, uid = shipped(job), job.get("fj", "mine")["metadata"]["uid"]
    job.kubectl("delete", "federatedjob", "mine")
    fedjob("submit", str(tmp_path / "mine"), "--detach", "--set=spec.suspend=true")
    assert job.get("fj", "mine")["metadata"]["uid"] != uid
    assert shipped(job) == before != []
    job.kubectl("delete", "fj", "mine")
    eventually(lambda: not shipped(job), "the deletion of the project")


def test_a_script_runs_from_the_shipped_folder(fedjob, tmp_path):
    folder = tmp_path / "script"
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    spec = {
        "rounds": 2,
        "task": {"script": {"path": "train.py", "args": ["{index}"]}},
        "workers": {"replicas": 2},
        "quorum": {"percent": 100},
        "workload": {"policy": "fixed"},
    }
    manifest = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "script"},
        "spec": spec,
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(manifest))
    fedjob("submit", str(folder))
    fedjob("report", "script", f"--run-dir={tmp_path / 'run'}")
    assert load_file(tmp_path / "run/model.safetensors")["sum"].tolist() == [3.0]


def test_a_strategy_that_failed_in_round_3_is_fixed_and_goes_on_with_the_command_that_why_prints(
    fedjob, cluster, namespace, tmp_path
):
    folder, job = tmp_path / "project", Job(cluster, namespace, "fixed")
    folder.mkdir()
    (folder / "task.py").write_text(STRATEGY)
    spec = {
        "rounds": 5,
        "strategy": {"entrypoint": "task:Relay"},
        "task": {"entrypoint": "task:Count"},
        "workers": {"replicas": 1},
    }
    manifest = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "other"},
        "spec": spec,
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(manifest))
    assert "StrategyFailed after 2 rounds" in fedjob(
        "submit",
        str(folder),
        "--set=metadata.name=fixed",
        "--set=spec.task.parameters.start=0",
        code=1,
    )
    assert re.search(
        r'\[fixed-coordinator-1/strategy] .*raise KeyError\(\\?"typo', fedjob("logs", "fixed")
    )
    first = job.get("fj", "fixed")["spec"]["project"]["sha256"]

    (folder / "task.py").write_text(
        STRATEGY.replace('raise KeyError("typo")', "pass").replace('["sum"] + 1}', '["sum"] + 100}')
    )
    command = shlex.split(re.findall("`kubectl fedjob (.*?)`", fedjob("why", "fixed"))[0])
    command[command.index(".")] = str(folder)  # the advice is to run it in the project's folder
    refused = fedjob.ended(fedjob.start(*command, "--set=spec.task.parameters.start=1"), 2)[1]
    assert "spec.task.parameters is immutable" in refused
    assert len(shipped(job)) == 1
    assert "Succeeded: 5 rounds" in fedjob(*command)

    fedjob("report", "fixed", f"--run-dir={tmp_path / 'run'}")
    assert load_file(tmp_path / "run/model.safetensors")["sum"].tolist() == [2 * 1 + 3 * 100]
    events = [json.loads(line) for line in (tmp_path / "run/events.jsonl").read_text().splitlines()]
    codes = [
        f"project={digest[:12]} profile=default"
        for digest in (first, job.get("fj", "fixed")["spec"]["project"]["sha256"])
    ]
    assert [
        [one["round"], one["previous"], one["code"]]
        for one in events
        if one["event"] == "code_changed"
    ] == [[3, *codes]]
    job.kubectl("delete", "fj", "fixed")
    eventually(lambda: not shipped(job), "the deletion of both projects")


def test_a_user_with_the_charts_roles_may_submit_and_a_refused_job_leaves_nothing(
    fedjob, operator, cluster, namespace, tmp_path
):
    init("mine", tmp_path, "numpy")
    with (tmp_path / "mine/job.yaml").open("a") as file:
        file.write("    template: {spec: {hostname: mine}}\n")
    config = yaml.safe_load(cluster.kubectl("config", "view", "--flatten"))
    config["users"][0]["user"]["as"] = "author"
    (tmp_path / "kubeconfig").write_text(yaml.safe_dump(config))
    job = Job(cluster, namespace, "mine")

    def submit_with(roles, may, code):
        for role in roles:
            job.kubectl(
                "create",
                "rolebinding",
                role,
                f"--clusterrole={operator.namespace}-{operator.release}-{role}",
                "--user=author",
            )
        eventually(
            lambda: may in job.kubectl("auth", "can-i", "--list", "--as=author"), "the roles"
        )
        return fedjob.ended(
            fedjob.start(
                "submit", str(tmp_path / "mine"), f"--kubeconfig={tmp_path / 'kubeconfig'}"
            ),
            code,
        )[1]

    assert "you need permission to `create` federatedjobs and configmaps" in submit_with(
        ["edit", "view"], "federatedjobs.fedcore.dev/status", 4
    )
    assert "hostname: set by the operator" in submit_with(["submit"], "configmaps", 2)
    assert job.get("fj")["items"] == []
    eventually(lambda: not shipped(job), "the deletion of the project")


@pytest.fixture
def index(cluster, namespace, numpy_worker_image):
    """The index that the operator allows, with the package ``ours``, and its credentials in the
    test's namespace.
    """
    secret = {
        "metadata": {"name": INDEX["secret"]},
        "type": "kubernetes.io/basic-auth",
        "stringData": private_index.CREDENTIALS,
    }
    cluster.apply({"apiVersion": "v1", "kind": "Secret", **secret}, namespace=namespace)
    name, content = wheel("ours", requires=["numpy"])
    wheels = {
        "metadata": {"name": "wheels"},
        "binaryData": {name: base64.b64encode(content).decode()},
    }
    wheels["data"] = {"serve.py": Path(private_index.__file__).read_text("utf-8")}
    service = {
        "metadata": {"name": "index"},
        "spec": {"selector": {"app": "index"}, "ports": [{"port": INDEX_PORT}]},
    }
    pod = Pod(
        "index",
        numpy_worker_image,
        ["sh", "-c", SERVE.format(port=INDEX_PORT)],
        labels={"app": "index"},
        config_map="wheels",
    )
    cluster.kubectl("create", "namespace", INDEX_NAMESPACE)
    try:
        eventually(
            lambda: cluster.get("serviceaccounts", f"--namespace={INDEX_NAMESPACE}")["items"],
            "a service account",
        )
        objects = [
            {"apiVersion": "v1", "kind": "ConfigMap", **wheels},
            {"apiVersion": "v1", "kind": "Service", **service},
        ]
        cluster.apply(*objects, pod.manifest(), namespace=INDEX_NAMESPACE)
        wait_ready(cluster, INDEX_NAMESPACE, "index")
        yield
    finally:
        cluster.kubectl("delete", "namespace", INDEX_NAMESPACE, "--wait=false")


@pytest.mark.studies
def test_the_yaml_of_a_large_project_with_a_strategy_tables_and_a_package_can_be_applied(
    fedjob, index, cluster, namespace, tmp_path
):
    init("large", tmp_path, "glm")
    folder = tmp_path / "large"
    (folder / "mine.py").write_text(MINE)
    (folder / "noise.bin").write_bytes(random.Random(0).randbytes(1_000_000))
    save_file({"unused": np.zeros(1)}, folder / "start.safetensors")
    with (folder / "requirements.txt").open("a") as file:
        file.write("ours\n")  # the index has none of the template's packages: they are in the image
    manifest = yaml.safe_load((folder / "job.yaml").read_text())
    del manifest["spec"]["task"]["analysis"]
    manifest["spec"]["task"]["entrypoint"] = "mine:task"
    manifest["spec"]["strategy"] = {"entrypoint": "mine:strategy", "methods": ["sums"]}
    manifest["spec"]["rounds"] = 50
    manifest["spec"]["task"]["initialWeights"] = "start.safetensors"
    manifest["spec"]["workers"]["replicas"] = 1  # each installation takes seconds
    (folder / "job.yaml").write_text(yaml.safe_dump(manifest))

    manifests = fedjob("submit", str(folder), "--dry-run", "--upload-data")
    cluster.kubectl("apply", "--filename=-", stdin=manifests)
    job = Job(cluster, namespace, "large")
    assert job.wait_end() == "Completed", fedjob("logs", "large")
    assert len(shipped(job)) == 6
    visible = fedjob("logs", "large") + job.kubectl("get", "fj,pods,events", "--output=json")
    assert "Successfully installed ours" in visible
    assert private_index.CANARY not in visible
