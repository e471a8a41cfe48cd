"""Kueue's controller with its webhooks, as a process of the control plane."""

import base64
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.cluster.build import kueue_controller
from tests.cluster.cluster import CONTROL_PLANE, LocalCluster
from tests.cluster.credentials import make_authority
from tests.cluster.kubernetes import Manifest
from tests.cluster.modules import KUEUE
from tests.support.waiting import eventually

API_VERSION = "kueue.x-k8s.io/v1beta2"
_PORT = 9443
_HOOKED_RESOURCES = {"clusterqueues", "pods", "resourceflavors", "workloads"}
# Kueue insists on certificates below /etc, so it gets a copy of that folder.
_START = """
set -eu
home=$1; shift
cp -a /etc "$home/etc"
mkdir -p "$home/etc/kueue/metrics"
ln -s "$home" "$home/etc/kueue/metrics/certs"
mount --bind "$home/etc" /etc
exec "$@"
"""


@contextmanager
def running_kueue(cluster: LocalCluster, **settings: object) -> Iterator[None]:
    """Install Kueue with further settings of its configuration. Its webhooks go with the block.

    Raises
    ------
    Unavailable
        There is no Go.
    """
    program = kueue_controller()
    crds = "\n---\n".join(KUEUE.files("config/components/crd/bases").values())
    created = cluster.kubectl("create", "--filename=-", "--output=name", stdin=crds)
    cluster.wait_for_crds(*(name.partition("/")[2] for name in created.split()))

    machine = cluster.machine(CONTROL_PLANE)
    home = machine.home / "kueue"
    authority = make_authority(home)
    home.chmod(0o700)
    authority.issue("tls", "/CN=kueue", "IP:127.0.0.1")
    configuration = {
        "apiVersion": f"config.{API_VERSION}",
        "kind": "Configuration",
        "webhook": {"port": _PORT, "certDir": str(home)},
        "metrics": {"bindAddress": "0"},
        "leaderElection": {"leaderElect": False},
        "internalCertManagement": {"enable": False},
        "featureGates": {"VisibilityOnDemand": False},
        "integrations": {"frameworks": ["batch/job", "pod"]},
        **settings,
    }
    (home / "config.json").write_text(json.dumps(configuration))
    command = [program, f"--config={home}/config.json", f"--kubeconfig={cluster.kubeconfig}"]
    machine.start("kueue", ["unshare", "--mount", "sh", "-c", _START, "sh", home, *command])
    log = machine.home / "kueue.log"
    eventually(lambda: "Starting workers" in log.read_text(), "Kueue", log=log)

    webhooks = _webhooks(authority.certificate)
    cluster.apply(*webhooks)
    try:
        yield
    finally:
        for manifest in webhooks:
            cluster.kubectl("delete", manifest["kind"], manifest["metadata"]["name"])


def _webhooks(authority: Path) -> list[Manifest]:
    """Return Kueue's own webhook configurations, with the address of the process."""
    text = KUEUE.files("config/components/webhook")["manifests.yaml"]
    manifests = list(yaml.safe_load_all(text))
    bundle = base64.b64encode(authority.read_bytes()).decode()
    for manifest in manifests:
        hooks = manifest["webhooks"]
        hooks[:] = [hook for hook in hooks if hook["rules"][0]["resources"][0] in _HOOKED_RESOURCES]
        for hook in hooks:
            url = f"https://127.0.0.1:{_PORT}{hook['clientConfig']['service']['path']}"
            hook["clientConfig"] = {"url": url, "caBundle": bundle}
    return manifests
