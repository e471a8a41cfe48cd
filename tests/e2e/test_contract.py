"""The story of tests/jobs/contract on a real cluster, with the stock images."""

import subprocess
import tarfile
from pathlib import Path

import pytest

from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.errors import ClusterError
from tests.cluster.places import REPOSITORY
from tests.e2e.jobs import Job
from tests.e2e.pods import Pod, wait_ready
from tests.jobs.contract.in_pod import LABELS, RESOURCES
from tests.jobs.contract.story import USERS, WORKERS, Venue, tell_story, tell_story_of_phases

pytestmark = pytest.mark.e2e


def workers_with(variable, value):
    container = {"name": "worker", "env": [{"name": variable, "value": value}]}
    return {"workers": {"replicas": WORKERS, "template": {"spec": {"containers": [container]}}}}


@pytest.fixture
def venue(operator, cluster, namespace, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in cluster.environment().items():
        monkeypatch.setenv(name, value)
    job = Job(cluster, namespace, "story")
    return Venue(
        "kubernetes",
        namespace,
        spec=workers_with("FEDCORE_STOP_SECONDS", "1"),  # a held worker cannot finish its round
        # Pods cannot see this machine's files, but those of a stopped job can be changed.
        release=lambda: job.patch(workers_with("RELEASED", "yes")),
    )


@pytest.mark.parametrize("user", USERS)
def test_on_a_cluster(user, venue):
    tell_story(venue, user(venue))


@pytest.mark.long
def test_phases_on_a_cluster(venue):
    tell_story_of_phases(venue)


@pytest.fixture
def governed(cluster, namespace):
    """A restricted namespace with quotas on requests and limits, and with a required label."""
    hard = "requests.cpu=2,requests.memory=4Gi,limits.cpu=8,limits.memory=8Gi"
    cluster.kubectl("create", "quota", "team", f"--hard={hard}", f"--namespace={namespace}")
    resources = ["pods", "services", "secrets", "persistentvolumeclaims"]
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"]}
    policy = {
        "matchConstraints": {
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "resourceRules": [{**rule, "resources": resources}],
        },
        "validations": [{"expression": "has(object.metadata.labels.team)"}],
    }
    specs = {
        "ValidatingAdmissionPolicy": policy,
        "ValidatingAdmissionPolicyBinding": {
            "policyName": namespace,
            "validationActions": ["Deny"],
        },
    }
    common = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": namespace}}
    cluster.apply(*({**common, "kind": kind, "spec": spec} for kind, spec in specs.items()))

    def is_enforced():
        try:
            cluster.kubectl("create", "secret", "generic", "s", "--dry-run=server", "-n", namespace)
        except ClusterError:
            return True
        return False

    eventually(is_enforced, "the policy")
    eventually(lambda: cluster.get("quota/team", "-n", namespace)["status"].get("used"))
    yield namespace
    cluster.kubectl("delete", ",".join(specs), namespace)


@pytest.mark.long
def test_from_inside_a_pod(operator, cluster, governed, numpy_worker_image, tmp_path):
    namespace = f"--namespace={governed}"
    cluster.kubectl("create", "serviceaccount", "notebook", namespace)
    account = f"--serviceaccount={governed}:notebook"
    cluster.kubectl("create", "rolebinding", "notebook", "--clusterrole=edit", account, namespace)
    variables = {"HOME": "/tmp", "PYTHONPATH": "/tmp:/tmp/tests"}
    pod = Pod("notebook", numpy_worker_image, ["sleep", "infinity"], variables, LABELS).manifest()
    pod["spec"] |= {"serviceAccountName": "notebook", "automountServiceAccountToken": True}
    pod["spec"]["containers"][0]["resources"] = RESOURCES
    cluster.apply(pod, namespace=governed)
    wait_ready(cluster, governed, "notebook")

    # The image has FedCore, but neither kubectl nor the tests.
    packages = Path(pytest.__file__).parents[1]
    with tarfile.open(tmp_path / "tools.tar", "w", dereference=True) as tar:
        tar.add(cluster.kubectl_program, "kubectl")
        for folder in ("tests/support", "tests/jobs/contract"):
            tar.add(REPOSITORY / folder, folder)
        for name in ("pytest", "_pytest", "pluggy", "iniconfig", "py.py"):
            tar.add(packages / name, name)
    script = "tar -xmC /tmp && PATH=/tmp:$PATH python -m tests.jobs.contract.in_pod"
    command = [
        cluster.kubectl_program,
        "exec",
        "-i",
        namespace,
        "notebook",
        "--",
        "sh",
        "-c",
        script,
    ]
    with (tmp_path / "tools.tar").open("rb") as tools:
        subprocess.run(
            command, stdin=tools, env=cluster.environment(), check=True, timeout=3 * HANG_SECONDS
        )
