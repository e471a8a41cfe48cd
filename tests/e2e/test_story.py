"""Three organizations train one model, from their keys to the last round, while nobody connects to
any of them.

Two have a machine that reaches only a proxy, the third has a cluster. The organizer has another
cluster.
"""

import json
import os
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import yaml

from fedcore.tasks.mnist.dataset import load_mnist
from support.limits import HANG_SECONDS
from support.proxies import FRONT, forwarding, running, signing_anew
from support.waiting import eventually
from tests.cluster.build import programs
from tests.cluster.commands import run
from tests.cluster.errors import ClusterError
from tests.cluster.fixtures import own_cluster
from tests.cluster.images import reference
from tests.cluster.machine import start_machine
from tests.cluster.network import Addresses
from tests.cluster.places import REPOSITORY
from tests.e2e.conftest import image_values
from tests.e2e.figures import record_figure
from tests.e2e.gateway import STUDY, Gateway
from tests.e2e.history import checked_statuses
from tests.e2e.jobs import Job, apply_job

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SITES = ("hospital", "bank", "clinic")
PLACES = "".join(
    f'\n      - {{name: {name}, indexes: "{index}"}}' for index, name in enumerate(SITES)
)
JOB = f"""\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {{name: digits, namespace: {STUDY}}}
spec:
  rounds: 10
  task: {{entrypoint: "fedcore.tasks.mnist:task", parameters: {{dataset: full}}}}
  quorum: {{percent: 100}}
  workers:
    replicas: 3
    sites:{PLACES}
"""
STORAGE = {
    "storageClassName": "local",
    "accessModes": ["ReadWriteOnce"],
    "resources": {"requests": {"storage": "1Gi"}},
}
DIGITS = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "digits"},
    "spec": {**STORAGE, "volumeName": "node-1-1"},
}


def write_data(folder, name):
    """Write a third of the images in the package, which no other site has, in the format of the
    full dataset.
    """
    mnist = load_mnist()
    folder.mkdir(exist_ok=True)
    for part, digits in {"train": mnist.train, "t10k": mnist.test}.items():
        for content, images in {"images-idx3": digits.images, "labels-idx1": digits.labels}.items():
            own = images[SITES.index(name) :: len(SITES)]
            header = bytes([0, 0, 8, own.ndim]) + b"".join(
                size.to_bytes(4, "big") for size in own.shape
            )
            (folder / f"{part}-{content}-ubyte").write_bytes(header + own.tobytes())


def write_policy(folder, gateway, data):
    """Write a site's policy, which expects the certificates to trust in ca.pem."""
    hub = {"url": f"https://{FRONT}:{gateway.port}", "key": gateway.key, "caFile": "ca.pem"}
    policy = {
        "hubs": [hub],
        "datasets": {"digits": {"path": str(data)}},
        "limits": {"epochs": 1, "rounds": 10},
        "reveal": {"metrics": ["accuracy"]},
    }
    (folder / "site.yaml").write_text(json.dumps(policy))


def squid(gateway, address):
    """Run the proxy of a site, which passes on TLS as it is."""
    return running("squid", forwarding("squid", ""), address, hosts=f"{gateway.host} {FRONT}\n")


@contextmanager
def closed(machine, outside):
    """Refuse all connections from an address, and check at the end that there were none."""
    table = ("iptables", "-t", "mangle")
    machine.network(*table, "-A", "PREROUTING", "-s", outside, "-p", "tcp", "--syn", "-j", "DROP")
    yield
    (counted,) = (
        line for line in machine.run(*table, "-nvxL", "PREROUTING").splitlines() if outside in line
    )
    assert int(counted.split()[0]) == 0, "somebody has tried to connect to the site"


@contextmanager
def lone_machine(name, folder, network):
    """Start a machine that reaches nothing but this one, which has the address
    ``NETWORK.1`` there.
    """
    ending, lifeline = os.pipe()
    machine = start_machine(name, folder, programs() / "init", ending)
    os.close(ending)
    try:
        device = f"site{machine.pid}"
        run(
            [
                "ip",
                "link",
                "add",
                device,
                "type",
                "veth",
                "peer",
                "name",
                "eth0",
                "netns",
                str(machine.pid),
            ]
        )
        run(["ip", "addr", "add", f"{network}.1/24", "dev", device])
        run(["ip", "link", "set", device, "up"])
        machine.network("ip", "addr", "add", f"{network}.2/24", "dev", "eth0")
        machine.network("ip", "link", "set", "eth0", "up")
        yield machine
    finally:
        os.close(lifeline)
        for process in machine.processes:
            process.wait(timeout=HANG_SECONDS)


@contextmanager
def site_on_a_machine(name, folder, gateway, *, reads_tls=False):
    """Run a site on a machine that reaches only its proxy, and yield what runs a command there."""
    network = f"10.124.{8 * gateway.cluster.slot.number + SITES.index(name)}"
    write_data(folder / "data", name)
    write_policy(folder, gateway, folder / "data")
    address = f"{network}.1"
    proxies = (
        signing_anew(gateway.ca, address, gateway.host) if reads_tls else squid(gateway, address)
    )
    with (
        lone_machine("machine", folder, network) as machine,
        closed(machine, address),
        proxies as proxy,
    ):
        # The other ports of this machine are none of the site's business either.
        machine.network(
            "iptables",
            "-A",
            "OUTPUT",
            "-o",
            "eth0",
            "-p",
            "tcp",
            "!",
            "--dport",
            str(proxy.port),
            "-j",
            "REJECT",
        )
        (folder / "ca.pem").write_bytes(
            (proxy.folder / "site.pem").read_bytes() if reads_tls else gateway.ca
        )
        files = {
            "SITE_KEY": f"{name}.key",
            "POLICY": "site.yaml",
            "STATE_DIR": "state",
        }
        settings = [f"FEDCORE_{variable}={folder / file}" for variable, file in files.items()]
        path = f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"
        command = ["env", path, f"HTTPS_PROXY=http://{address}:{proxy.port}", *settings]
        machine.start("site", [*command, "fedcore", "site", "run"])
        yield lambda *words: machine.run(*command, *words)


@contextmanager
def site_on_a_cluster(name, folder, gateway):
    """Run a site on a cluster of its own, and yield what runs a command in its pod."""
    write_policy(folder, gateway, "/data")
    (folder / "ca.pem").write_bytes(gateway.ca)
    with own_cluster(1, torch=True) as cluster:
        addresses = Addresses(cluster.slot.number)
        node, outside = cluster.machine("node-1"), addresses.host
        write_data(node.home / "volume-1", name)
        with closed(node, outside), squid(gateway, outside) as proxy:
            # This machine knows no way to pods.
            node.network(
                "iptables",
                "-t",
                "nat",
                "-A",
                "POSTROUTING",
                "-s",
                addresses.all_pods,
                "-d",
                outside,
                "-j",
                "MASQUERADE",
            )
            cluster.apply(DIGITS)
            cluster.kubectl(
                "create", "secret", "generic", "fedcore-site", f"--from-file={folder / name}.key"
            )
            values = f"data.claimName=digits,state.storageClass=local,state.size=1Gi,env.HTTPS_PROXY=http://{outside}:{proxy.port}"
            files = f"--set-file=policy={folder / 'site.yaml'},ca={folder / 'ca.pem'}"
            cluster.helm(
                "install",
                "site",
                REPOSITORY / "charts/fedcore-site",
                "--wait",
                f"--timeout={HANG_SECONDS}s",
                files,
                f"--set={values}",
                "--set=runCodeWithoutSandbox=true",
                *image_values("image", reference("worker")),
            )
            yield lambda *words: cluster.kubectl("exec", "deploy/site", "--", *words)


def insist(execute, *command):
    """Run a command at a site again and again until it ends well, and return what it printed."""
    said = []

    def succeeds():
        with suppress(ClusterError):
            said.append(execute(*command))
        return said

    eventually(succeeds, f"{' '.join(command)} at a site")
    return said[0]


def accuracy_of(job):
    return next(float(one.value) for one in job.status().result.metrics if one.name == "accuracy")


def train_with_pods(cluster):
    """Run the same job with a pod for each site, which has that site's data."""
    for index, name in enumerate(SITES):
        write_data(cluster.machine("node-1").home / f"volume-1/{index}", name)
    cluster.apply(DIGITS, namespace=STUDY)
    mount = {"name": "digits", "mountPath": "/data", "subPathExpr": "$(FEDCORE_INDEX)"}
    container = {
        "name": "worker",
        "env": [{"name": "FEDCORE_DATA", "value": "/data"}],
        "volumeMounts": [mount],
    }
    pod = {
        "containers": [container],
        "volumes": [{"name": "digits", "persistentVolumeClaim": {"claimName": "digits"}}],
    }
    workers = {"replicas": len(SITES), "image": reference("worker"), "template": {"spec": pod}}
    job = apply_job(cluster, STUDY, "pods", {**yaml.safe_load(JOB)["spec"], "workers": workers})
    assert job.wait_end(seconds=600) == "Completed"
    return job


@pytest.mark.studies
def test_three_organisations_train_one_model(tmp_path):
    with ExitStack() as stack:
        organiser = stack.enter_context(own_cluster(1, torch=True))
        gateway = Gateway(organiser)
        stack.enter_context(checked_statuses(organiser))
        for name in SITES:
            (tmp_path / name).mkdir()
            gateway.admit(name, tmp_path / name)
        sites = [
            stack.enter_context(site)
            for site in (
                site_on_a_machine("hospital", tmp_path / "hospital", gateway),
                site_on_a_machine("bank", tmp_path / "bank", gateway, reads_tls=True),
                site_on_a_cluster("clinic", tmp_path / "clinic", gateway),
            )
        ]
        organiser.kubectl("apply", "--filename=-", stdin=JOB)
        for execute in sites:
            insist(execute, "fedcore", "site", "approve", "digits", "--yes", "--by=Data Steward")
        job = Job(organiser, STUDY, "digits")
        assert job.wait_end(seconds=1200) == "Completed"
        result = job.status().result
        assert result.rounds == 10
        assert accuracy_of(job) > 0.9
        for execute in sites:
            report = json.loads(
                insist(execute, "sh", "-c", "cat $FEDCORE_STATE_DIR/digits-*/report.json")
            )
            assert report["model"]["sha256"] == result.sha256
        with_sites, with_pods = accuracy_of(job), accuracy_of(train_with_pods(organiser))
        record_figure("accuracy with three sites", 100 * with_sites, "%")
        record_figure("accuracy with three pods", 100 * with_pods, "%")
        assert with_sites == pytest.approx(with_pods, abs=0.02), (
            "only the versions of PyTorch differ"
        )
