"""What the pod of a site needs to confine code (docs/explanation/sandbox.md)."""

import json
from pathlib import Path

import pytest

from fedcore.protocol.auth.keys import create_site_key, public_text, read_site_key
from support.limits import HANG_SECONDS

pytestmark = [pytest.mark.studies, pytest.mark.e2e, pytest.mark.long]

CHART = Path(__file__).parents[2] / "charts/fedcore-site"
PRIVILEGED = f"--values={CHART}/sandbox-privileged.yaml"
USER_NAMESPACE = f"--values={CHART}/sandbox-user-namespace.yaml"
UNFILTERED = (
    "--set=securityContext.seccompProfile.type=Unconfined,"
    "securityContext.appArmorProfile.type=Unconfined"
)

# Both the pod and the confined task run this, to show that the sandbox makes the difference.
_TASK = """
import os, socket

def look(data):
    files = {"data": data, "other": data.with_name("other.csv"), "key": "/etc/fedcore/key"}
    found = [name for name, path in files.items() if os.access(path, os.R_OK)]
    return found + [name for _, name in socket.if_nameindex() if name == "eth0"]

class Task:
    def __init__(self, context):
        (context.job_dir / "seen").write_text(" ".join(look(context.data_dir)))

    def samples(self):
        return 1

    def train(self, weights, work):
        raise NotImplementedError
"""
_WORKER = f"""{_TASK}
import json, pathlib, tempfile
from fedcore_studies.federation.site.policy import SitePolicy
from fedcore_studies.sandbox.bubblewrap import find_sandbox_problem
from fedcore_studies.sandbox.start import start_task
from fedcore.tasks import Context

policy = SitePolicy.read(pathlib.Path(os.environ["FEDCORE_POLICY"]))
data = policy.datasets["stays"].path
report = dict(pod=look(data), problem=find_sandbox_problem(policy.sandbox))
report["status"] = open("/proc/self/status").read()
if not report["problem"]:
    project, state = (pathlib.Path(tempfile.mkdtemp(dir="/var/lib/fedcore")) for _ in range(2))
    (project / "task.py").write_text({_TASK!r})
    context = Context(0, 1, 0, data_dir=data, job_dir=project, state_dir=state)
    start_task("task:Task", policy.sandbox, [], context)
    report["code"] = (project / "seen").read_text().split()
print(json.dumps(report))
"""


@pytest.fixture
def try_pod(cluster, numpy_worker_image, tmp_path):
    """Install the chart with further options, and start a task in its pod as a worker does."""
    key = tmp_path / "clinic.key"
    create_site_key(key)
    hub = {"url": "https://hub.invalid", "key": public_text(read_site_key(key))}
    repository, _, tag = numpy_worker_image.rpartition(":")
    values = {
        "policy": json.dumps({"hubs": [hub], "codeReviewers": ["Reviewer"]}),
        "image": {"repository": repository, "tag": tag},
        "state": {"size": "1Gi"},
        "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
        "datasets": {"stays": {"path": "stays.csv"}, "other": {"path": "other.csv"}},
        "extraVolumes": [{"name": "tables", "configMap": {"name": "tables"}}],
        "extraVolumeMounts": [{"name": "tables", "mountPath": "/data"}],
    }
    (tmp_path / "values.json").write_text(json.dumps(values))

    with cluster.namespace(level="privileged") as namespace:
        there = f"--namespace={namespace}"
        cluster.kubectl("create", "secret", "generic", "fedcore-site", f"--from-file={key}", there)
        tables = [f"--from-literal={name}.csv=age" for name in values["datasets"]]
        cluster.kubectl("create", "configmap", "tables", *tables, there)

        def try_pod(*options):
            install = ["upgrade", "--install", "site", CHART, f"--values={tmp_path}/values.json"]
            cluster.helm(*install, *options, there, "--wait", f"--timeout={HANG_SECONDS}s")
            output = cluster.kubectl("exec", "deploy/site", there, "--", "python", "-c", _WORKER)
            return json.loads(output.splitlines()[-1])

        yield try_pod


def assert_confines(report):
    assert not report["problem"]
    assert report["pod"] == ["data", "other", "key", "eth0"]
    assert report["code"] == ["data"]
    assert "Uid:\t65532" in report["status"]
    assert "CapEff:\t0000000000000000" in report["status"]


def test_without_a_user_namespace_only_a_privileged_pod_confines_code(try_pod):
    assert "sandbox-user-namespace.yaml" in try_pod()["problem"]

    # Neither the filters nor a capability are what keeps /proc covered.
    capable = (
        "--set=securityContext.allowPrivilegeEscalation=true,"
        "securityContext.capabilities.add={SYS_ADMIN}"
    )
    assert "/proc" in try_pod(UNFILTERED, capable)["problem"]

    assert_confines(try_pod(PRIVILEGED))


def test_a_pod_with_a_user_namespace_confines_code_without_privileges(cluster, try_pod):
    for node in cluster.get("nodes")["items"]:
        handlers = node["status"].get("runtimeHandlers", [])
        if not any(handler["features"].get("userNamespaces") for handler in handlers):
            pytest.skip("needs containerd 2.0 and runc 1.2, or newer")
    assert_confines(try_pod(USER_NAMESPACE))

    # Each of these values is needed.
    for default in "procMount=Default", "seccompProfile.type=RuntimeDefault":
        assert try_pod(USER_NAMESPACE, f"--set=securityContext.{default}")["problem"]
