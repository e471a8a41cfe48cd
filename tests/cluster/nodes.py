"""A node: containerd, kubelet, kube-proxy, and kube-router for network policies, on a machine of
its own.
"""

import json
import textwrap
from pathlib import Path

from fedcore._util.process.addresses import host_port
from tests.cluster.controlplane import ApiServer
from tests.cluster.image_store import import_image, link_images, start_containerd
from tests.cluster.machine import Machine
from tests.cluster.network import Addresses
from tests.cluster.packages import search_path
from tests.cluster.sandbox import SANDBOX_IMAGE, sandbox_archive
from tests.cluster.slots import Slot, control_groups
from tests.support.answers import answers_ok
from tests.support.waiting import eventually

POLICIES_HEALTH_PORT = 20244

VOLUMES = 75
"""Local volumes that each node offers. Each is used once, so one node must have enough for all
claims of a session."""


def start_node(
    machine: Machine, number: int, slot: Slot, server: ApiServer, images: Path | None
) -> None:
    """Start containerd, kubelet and kube-proxy of node ``number``, with the images of a store.

    It is ready when the API says so.
    """
    addresses = server.network
    home = machine.home
    _start_runtime(machine, number, addresses, images)
    kubeconfig = server.authority.kubeconfig(
        home / "kubelet.kubeconfig", server.url, f"/O=system:nodes/CN=system:node:{machine.name}"
    )
    proxy = server.authority.kubeconfig(
        home / "proxy.kubeconfig", server.url, "/CN=system:kube-proxy"
    )
    machine.start(
        "kubelet",
        [
            f"{server.programs}/kubelet",
            f"--config={_kubelet_configuration(machine, slot, server, addresses)}",
            f"--kubeconfig={kubeconfig}",
            f"--hostname-override={machine.name}",
            f"--node-ip={addresses.node(number)}",
        ],
    )
    machine.start(
        "proxy",
        [
            f"{server.programs}/kube-proxy",
            f"--kubeconfig={proxy}",
            f"--hostname-override={machine.name}",
            f"--cluster-cidr={addresses.all_pods}",
            "--proxy-mode=iptables",
            "--conntrack-max-per-core=0",  # the limit is the whole kernel's, not this machine's
        ],
    )


def start_policies(machine: Machine, number: int, server: ApiServer, addresses: Addresses) -> None:
    """Start what enforces network policies on a node that is known to the API, and wait until it
    does.

    kube-router looks for its node once and gives up. Unnoticed, that would leave every policy
    without effect. It comes after kube-proxy's first pass: if both change the packet filter at
    once, that pass fails, and may not be repeated for minutes.
    """
    save = "ip6tables-save" if addresses.ipv6 else "iptables-save"
    eventually(
        lambda: f"{addresses.first_service}/" in machine.run(save, "--table=nat"),
        f"services of {machine.name}",
    )
    kubeconfig = server.authority.kubeconfig(
        machine.home / "router.kubeconfig", server.url, "/O=system:masters/CN=kube-router"
    )
    machine.start(
        "router",
        [
            *(_repair_ipv6_policies(machine) if addresses.ipv6 else []),
            f"{server.programs}/kube-router",
            "--run-firewall=true",
            "--run-router=false",
            "--run-service-proxy=false",
            "--run-loadbalancer=false",
            f"--kubeconfig={kubeconfig}",
            f"--hostname-override={machine.name}",
            f"--service-cluster-ip-range={addresses.services}",
            *(["--enable-ipv6=true", "--enable-ipv4=false"] if addresses.ipv6 else []),
            f"--health-port={POLICIES_HEALTH_PORT}",
            # It also follows every change; a pass starts dozens of processes.
            "--iptables-sync-period=30s",
        ],
    )
    url = f"http://{host_port(addresses.node(number), POLICIES_HEALTH_PORT)}/healthz"

    def enforces() -> bool:
        return answers_ok(url, 2)

    eventually(enforces, f"network policies of {machine.name}", log=machine.home / "router.log")


def _repair_ipv6_policies(machine: Machine) -> list[str]:
    """Work around two bugs of kube-router 2.1 with IPv6, and return the command to start it with.

    Its rules name the ipsets without the prefix that it gives them, and reject neighbor discovery.
    So they are edited on their way.
    """
    edits = "s/--match-set KUBE/--match-set inet6:KUBE/g; s/-j REJECT *$/! -p icmpv6 -j REJECT/"
    wrapper = machine.home / "bin/ip6tables-restore"
    wrapper.parent.mkdir()
    wrapper.write_text(
        f"#!/bin/sh\nsed '{edits}' | PATH='{search_path()}' ip6tables-restore \"$@\"\n"
    )
    wrapper.chmod(0o755)
    return ["env", f"PATH={wrapper.parent}:{search_path()}"]


def volumes(machine: Machine) -> list[dict[str, object]]:
    """Make the folders of a node's local volumes and return the PersistentVolumes."""
    term = {
        "matchExpressions": [
            {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]}
        ]
    }
    made: list[dict[str, object]] = []
    for index in range(1, VOLUMES + 1):
        folder = machine.home / f"volume-{index}"
        folder.mkdir()
        spec = {
            "capacity": {"storage": "50Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "local",
            "persistentVolumeReclaimPolicy": "Retain",
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        }
        made.append(
            {
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": f"{machine.name}-{index}"},
                "spec": spec,
            }
        )
    return made


def _start_runtime(
    machine: Machine, number: int, addresses: Addresses, images: Path | None
) -> None:
    home = machine.home
    if images is not None:
        # Little is left to write. On a disk, the end of each container would wait for all that any
        # process has written to it.
        machine.run("mount", "--types=tmpfs", "tmpfs", "/var/lib/containerd")
        link_images(images, machine)
    (home / "cni-configuration").mkdir()
    everywhere = "::/0" if addresses.ipv6 else "0.0.0.0/0"
    bridge = {
        "type": "bridge",
        "bridge": "pods",
        "isGateway": True,
        "hairpinMode": True,
        "ipMasq": False,
        "ipam": {
            "type": "host-local",
            "ranges": [[{"subnet": addresses.pods(number)}]],
            "routes": [{"dst": everywhere}],
        },
    }
    plugins = [bridge, {"type": "portmap", "capabilities": {"portMappings": True}}]
    (home / "cni-configuration/10-pods.conflist").write_text(
        json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": plugins})
    )
    configuration = textwrap.dedent(f"""\
        [plugins."io.containerd.grpc.v1.cri"]
          sandbox_image = "{SANDBOX_IMAGE}"
          restrict_oom_score_adj = true
          netns_mounts_under_state_dir = true
          [plugins."io.containerd.grpc.v1.cri".cni]
            bin_dir = "/usr/lib/cni"
            conf_dir = "{home}/cni-configuration"
        """)
    start_containerd(machine, configuration)
    import_image(machine, sandbox_archive())


def _kubelet_configuration(
    machine: Machine, slot: Slot, server: ApiServer, addresses: Addresses
) -> Path:
    (machine.home / "resolv.conf").write_text("")
    group = control_groups(slot, machine.name)
    configuration = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "anonymous": {"enabled": False},
            "webhook": {"enabled": True},
            "x509": {"clientCAFile": str(server.authority.certificate)},
        },
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": f"/{group}",
        "failCgroupV1": False,
        "failSwapOn": False,
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "clusterDNS": [addresses.control_plane],
        "clusterDomain": "cluster.local",
        "resolvConf": str(machine.home / "resolv.conf"),
        # All nodes share one disk and memory; a full disk of the host is no reason to evict the
        # pods of a test.
        "evictionHard": {"memory.available": "100Mi", "nodefs.available": "1%"},
        "imageGCHighThresholdPercent": 100,
        "serializeImagePulls": False,
        "nodeStatusUpdateFrequency": "5s",
        "syncFrequency": "10s",
        "volumeStatsAggPeriod": "15s",
    }
    path = machine.home / "kubelet.json"
    path.write_text(json.dumps(configuration))
    return path
