"""A task's error can be read after its pods are gone, but only from the workers' own volumes.

All jobs are submitted at once, and fail beside each other.
"""

import json
import re
from urllib.parse import urlsplit

import botocore.session
import pytest
import yaml

from support.seaweedfs import BUCKET
from support.waiting import eventually
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import Job
from tests.e2e.pods import Pod, run
from tests.e2e.test_profiles import object_store

pytestmark = [pytest.mark.e2e, pytest.mark.long]

MARKER = "marker of row 7"
# In two parts, because the project's code is no secret, and a traceback quotes it.
RAISE = 'raise RuntimeError("\\x1b[31m marker of " + "row 7")'
WAIT = '__import__("threading").Event().wait()'
TASK = """\
import numpy as np
from fedcore.tasks import Trained
{at_import}
class Count:
    def __init__(self, context): pass
    def samples(self): return 10
    def initial_weights(self, seed): return {{"w": np.zeros(1)}}
    def train(self, weights, work):
        {in_round}
        return Trained(weights, 10)
"""
SCRIPT = f"""\
import numpy as np
import fedcore
model = {{"w": np.zeros(1)}}
fedcore.sync(model, samples=10)
{RAISE}
"""
AT_IMPORT = {"task.py": TASK.format(at_import=RAISE, in_round="")}
IN_ROUND = {"task.py": TASK.format(at_import="", in_round=RAISE)}
ONCE = {"replicas": 1, "maxRestartsPerWorker": 0}
MASKED = {
    "security": {"secureAggregation": {"mode": "required"}},
    "workers": ONCE | {"replicas": 3},
}
PRIVATE = {"privacy": {"epsilon": 8}}
KEPT = ["import-volume", "round-volume", "import-bucket", "round-bucket", "script"]
PROTECTED = ["masked", "private"]


@pytest.fixture(scope="module")
def store(cluster):
    with object_store(cluster) as variables, pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        yield variables


@pytest.fixture(scope="module")
def fedjob(cluster, operator, store, tmp_path_factory):
    """The plugin, in a namespace whose jobs have all failed, and have lost their workers' pods."""
    folder = tmp_path_factory.mktemp("logs")
    with cluster.namespace() as namespace:
        fedjob = Fedjob.installed(cluster, namespace, folder)
        cluster.apply(allow_store(store), namespace=namespace)
        projects = {
            "import-volume": (AT_IMPORT, {}),
            "round-volume": (IN_ROUND, {}),
            "import-bucket": (AT_IMPORT, in_bucket(f"{namespace}/import", store)),
            "round-bucket": (IN_ROUND, in_bucket(f"{namespace}/round", store)),
            "script": ({"train.py": SCRIPT}, {"task": {"script": {"path": "train.py"}}}),
            "masked": (IN_ROUND, MASKED),
            "private": (AT_IMPORT, PRIVATE),
        }
        for name, (files, spec) in projects.items():
            submit(fedjob, name, files, spec)
        for name in projects:
            Job(cluster, namespace, name).wait_end()
        workers = ("pods", f"--namespace={namespace}", "--selector=fedcore.dev/role=worker")
        cluster.kubectl("delete", *workers)
        yield fedjob


def allow_store(store):
    address = urlsplit(store["AWS_ENDPOINT_URL"])
    rule = {
        "to": [{"ipBlock": {"cidr": f"{address.hostname}/32"}}],
        "ports": [{"port": address.port}],
    }
    coordinators = {"matchLabels": {"fedcore.dev/role": "coordinator"}}
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "store"},
        "spec": {"podSelector": coordinators, "policyTypes": ["Egress"], "egress": [rule]},
    }


def in_bucket(prefix, store):
    env = [{"name": name, "value": value} for name, value in store.items()]
    pod = {
        "containers": [{"name": "coordinator", "env": env}],
        "nodeSelector": {"kubernetes.io/hostname": "node-1"},  # only it has a route to the store
    }
    template = {"spec": pod}
    return {"coordinator": {"checkpoint": {"url": f"s3://{BUCKET}/{prefix}"}, "template": template}}


def submit(fedjob, name, files, spec):
    manifest = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": name},
        "spec": {"rounds": 1, "task": {"entrypoint": "task:Count"}, "workers": ONCE} | spec,
    }
    project = fedjob.folder / name
    project.mkdir()
    for file, text in (files | {"job.yaml": yaml.safe_dump(manifest)}).items():
        (project / file).write_text(text)
    fedjob("submit", str(project), "--detach")


@pytest.mark.parametrize("name", [*KEPT, *PROTECTED])
def test_logs_and_why_have_the_error(fedjob, name):
    logs = fedjob("logs", name, "--role=worker")
    assert re.search(rf"\[{name}-worker-\d-1\] error: ", logs)
    for text in (logs, fedjob("why", name)):
        assert f"\\x1b[31m {MARKER}" in text
        assert "\x1b" not in text


@pytest.mark.parametrize("name", ["round-volume", "round-bucket"])
def test_the_report_does_not(fedjob, name):
    copy = fedjob.folder / f"copy-of-{name}"
    assert MARKER not in fedjob("report", name, f"--run-dir={copy}")
    files = [file for file in copy.rglob("*") if file.is_file()]
    assert {"report.html", "events.jsonl"} <= {file.name for file in files}
    assert not [file for file in files if MARKER.encode() in file.read_bytes()]


def test_nor_do_statuses_events_or_the_coordinators_log(fedjob):
    objects = fedjob.cluster.get("fj,events,pods", f"--namespace={fedjob.namespace}")
    assert "RuntimeError" in json.dumps(objects)
    assert MARKER not in json.dumps(objects)
    assert MARKER not in fedjob("logs", "round-volume", "--role=coordinator")


@pytest.mark.parametrize("name", ["import-volume", "round-volume", "script"])
def test_nor_does_the_coordinators_volume(fedjob, name, numpy_worker_image):
    claim = Job(fedjob.cluster, fedjob.namespace, name).status().checkpoint_claim
    script = (
        "import pathlib\nfor file in pathlib.Path('/claim').rglob('*'):\n"
        "    if file.is_file(): print(file.read_bytes())"
    )
    reader = Pod(f"{name}-all", numpy_worker_image, ["python", "-c", script], claim=claim)
    contents = run(fedjob.cluster, fedjob.namespace, reader).log
    assert "\\nRuntimeError\\n" in contents
    assert MARKER not in contents


@pytest.mark.parametrize("name", ["import", "round"])
def test_nor_does_its_bucket(fedjob, store, name):
    client = botocore.session.Session().create_client("s3")
    listing = client.list_objects_v2(Bucket=BUCKET, Prefix=f"{fedjob.namespace}/{name}/")
    objects = [client.get_object(Bucket=BUCKET, Key=one["Key"]) for one in listing["Contents"]]
    contents = b"".join(one["Body"].read() for one in objects)
    assert b"\nRuntimeError\n" in contents
    assert MARKER.encode() not in contents


def test_the_next_pod_of_a_worker_serves_the_log_of_the_last(fedjob):
    once = f'if __import__("os").environ["FEDCORE_ATTEMPT"] == "1": {RAISE}'
    files = {"task.py": TASK.format(at_import="", in_round=f"{once}\n        {WAIT}")}
    submit(fedjob, "again", files, {"workers": {"replicas": 1}})
    job = Job(fedjob.cluster, fedjob.namespace, "again")
    job.wait("a second pod", lambda status: status.workers.restarts and status.workers.ready)
    job.kubectl("delete", "pod", "again-worker-0-1")
    assert MARKER in fedjob("logs", "again", "--role=worker")
    job.kubectl("delete", "fj", "again")


def test_the_status_keeps_why_the_requirements_are_not_met(fedjob):
    submit(fedjob, "unmet", IN_ROUND | {"requirements.txt": "numpy<1\n"}, {})
    job = Job(fedjob.cluster, fedjob.namespace, "unmet")
    job.wait_end()
    job.delete_pod("worker-0-1")
    assert "cannot install the requirements" in fedjob("why", "unmet")


def test_the_claim_of_a_deleted_job_has_only_the_frames(fedjob):
    job = Job(fedjob.cluster, fedjob.namespace, "import-volume")
    job.kubectl("delete", "fj", job.name)
    eventually(lambda: not job.pods(), "the deletion of its pods")
    logs = fedjob("logs", job.name)
    assert "RuntimeError" in logs
    assert MARKER not in logs
