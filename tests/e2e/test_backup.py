"""docs/guides/backup.md, typed into an old cluster and then into a new one."""

import json
import shutil

import pytest
import yaml

from fedcore.protocol.run_files import EVENTS, MODEL
from fedcore.runs.object_storage.bucket import Bucket
from support.seaweedfs import BUCKET
from tests.cluster.fixtures import own_cluster
from tests.cluster.network import Addresses
from tests.cluster.places import REPOSITORY
from tests.docs.pages import Block
from tests.docs.session import run
from tests.e2e.conftest import CHART, own_images
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import Job
from tests.e2e.test_docs import PAGES, SECONDS, cluster_programs, sections
from tests.e2e.test_profiles import object_store

pytestmark = [pytest.mark.e2e, pytest.mark.long]

GUIDE = PAGES["docs/guides/backup.md"]
NAMESPACE = "training"
ROUNDS = 60
SPEC = {
    "rounds": ROUNDS,
    "task": {"entrypoint": "drift_task:task", "parameters": {"seconds": "0.5", "values": "100"}},
    "workers": {"replicas": 2},
    # Every round has every update, and its length does not change the workers' work.
    "quorum": {"percent": 100},
}


def follow(cluster, folder, *headings):
    """Type some sections of the guide; the folder ``backup`` stays from one call to the next."""
    variables = GUIDE.blocks[0]
    blocks = [variables, *sections(GUIDE, headings)]
    checkout = folder / headings[0].removeprefix("## ").replace(" ", "-")
    (folder / "backup").mkdir(exist_ok=True)
    link = Block(GUIDE.path, 0, "sh", None, f"{shutil.which('ln')} -s ../backup backup")
    session = run([link, *blocks], checkout, programs=cluster_programs(cluster), seconds=SECONDS)
    assert session.code == 0, session.said[-6000:]


def install(cluster, variables):
    """Install the chart with a default profile that has the bucket and its credentials."""
    cluster.kubectl("create", "namespace", NAMESPACE)
    literals = [f"--from-literal={name}={value}" for name, value in variables.items()]
    cluster.kubectl("create", "secret", "generic", "store", f"--namespace={NAMESPACE}", *literals)
    env = [
        {"name": name, "valueFrom": {"secretKeyRef": {"name": "store", "key": name}}}
        for name in variables
    ]
    store = {"ipBlock": {"cidr": f"{Addresses(cluster.slot.number).host}/32"}}
    cluster.helm(
        "install",
        "fedcore",
        CHART,
        "--namespace=fedcore-system",
        "--create-namespace",
        "--wait",
        *own_images(),
        f"--set=progress.pollSeconds=1,profiles.default.bucket=s3://{BUCKET}/runs",
        f"--set-json=profiles.default.coordinator.env={json.dumps(env)}",
        f"--set-json=profiles.default.coordinator.egress={json.dumps([{'to': [store]}])}",
    )


def submit(cluster, folder, name):
    project = folder / name
    project.mkdir()
    shutil.copy(REPOSITORY / "tests/support/drift_task.py", project)
    manifest = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": name},
        "spec": SPEC,
    }
    (project / "job.yaml").write_text(yaml.safe_dump(manifest))
    Fedjob.installed(cluster, NAMESPACE, folder)("submit", str(project), "--detach")
    return Job(cluster, NAMESPACE, name)


def route_to_store(new, old):
    """Let the pods of the new cluster reach the store, which listens in the old one's network."""
    store = Addresses(old.slot.number).host
    addresses = Addresses(new.slot.number)
    node = new.machine("node-1")
    node.network("ip", "route", "add", f"{store}/32", "via", addresses.host)
    rule = f"-t nat -A POSTROUTING -s {addresses.all_pods} -d {store} -j MASQUERADE"
    node.network("iptables", *rule.split())


def stored(job, name):
    content, _tag = Bucket(job.status().checkpoint_url, 10).get(name)
    return content


def test_a_job_that_moves_to_a_new_cluster_ends_as_if_it_had_stayed(tmp_path, monkeypatch):
    with own_cluster(1) as old, object_store(old) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        install(old, variables)
        undisturbed = submit(old, tmp_path, "undisturbed")
        job = submit(old, tmp_path, "mnist")
        job.wait_round(3)
        follow(old, tmp_path, "## Back up", "## Stop the old job")
        job.wait("the suspension, with rounds left", lambda status: status.phase == "Suspended")
        assert undisturbed.wait_end() == "Completed"

        with own_cluster(1) as new:
            route_to_store(new, old)
            follow(new, tmp_path, "## Restore")
            moved = Job(new, NAMESPACE, "mnist")
            assert moved.wait_end() == "Completed"
            assert moved.status().checkpoint_url == job.status().checkpoint_url
            assert stored(moved, MODEL) == stored(undisturbed, MODEL)

            # It has continued, and not trained the same model again from the start.
            events = [json.loads(line) for line in stored(moved, EVENTS).splitlines()]
            closed = [event for event in events if event["event"] == "round_closed"]
            assert closed[0]["resume"] < closed[-1]["resume"]
            assert [event["round"] for event in closed].count(1) == 1

            authority = ("secret/fedcore-ca", "--namespace=fedcore-system")
            assert new.get(*authority)["data"] == old.get(*authority)["data"]
