"""A second scheduler with the Coscheduling plugin, and simulated GPUs for it to place pods on."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from tests.cluster.build import coscheduler, kubernetes_version
from tests.cluster.cluster import CONTROL_PLANE, LocalCluster
from tests.cluster.modules import SCHEDULER_PLUGINS

SCHEDULER = "scheduler-plugins-scheduler"
"""Its name in the chart of scheduler-plugins."""
GPU = "nvidia.com/gpu"


def suits_the_cluster() -> bool:
    """Return whether the scheduler is made for the cluster's minor version of Kubernetes."""
    return SCHEDULER_PLUGINS.version.split(".")[1] == kubernetes_version().split(".")[1]


def start_coscheduler(cluster: LocalCluster) -> None:
    """Install the CRD and start the scheduler as its chart configures it.

    It runs until the cluster ends.

    Raises
    ------
    Unavailable
        There is no Go.
    """
    crd = SCHEDULER_PLUGINS.files("config/crd/bases")["scheduling.x-k8s.io_podgroups.yaml"]
    cluster.kubectl("apply", "--server-side", "--filename=-", stdin=crd)
    cluster.wait_for_crds("podgroups.scheduling.x-k8s.io")
    profile = {
        "schedulerName": SCHEDULER,
        "plugins": {
            "multiPoint": {
                "enabled": [{"name": "Coscheduling"}],
                "disabled": [{"name": "PrioritySort"}],
            }
        },
        "pluginConfig": [{"name": "Coscheduling", "args": {"permitWaitingTimeSeconds": 10}}],
    }
    configuration = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": str(cluster.kubeconfig)},
        "leaderElection": {"leaderElect": False},
        "profiles": [profile],
    }
    machine = cluster.machine(CONTROL_PLANE)
    (machine.home / "coscheduler.json").write_text(json.dumps(configuration))
    machine.start(
        "coscheduler",
        [coscheduler(), f"--config={machine.home}/coscheduler.json", "--secure-port=0"],
    )


@contextmanager
def simulated_gpus(cluster: LocalCluster, by_node: Mapping[str, int]) -> Iterator[None]:
    """Give nodes GPUs as an extended resource, which schedulers and kubelets count like that of a
    device plugin.
    """

    def advertise(node: str, amount: str | None) -> None:
        patch = json.dumps({"status": {"capacity": {GPU: amount}, "allocatable": {GPU: amount}}})
        cluster.kubectl(
            "patch", "node", node, "--subresource=status", "--type=merge", f"--patch={patch}"
        )

    try:
        for node, amount in by_node.items():
            advertise(node, str(amount))
        yield
    finally:
        for node in by_node:
            advertise(node, None)
