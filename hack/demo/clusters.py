"""What the demo needs of a cluster, and how kind provides it."""

import hashlib
import re
import shutil
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

from hack.demo.shell import Shell
from images.build import BUILDERS, ROOT

NAME = f"fedcore-demo-{hashlib.sha256(bytes(ROOT)).hexdigest()[:6]}"
"""Names the cluster and its network, and tags the images. Each checkout has its own."""

_NODE_IMAGE = (
    "kindest/node:v1.35.0@sha256:452d707d4862f52530247495d180205e029056831160e22870e37e3f6c1ac31f"
)
"""The default of kind 0.31. Our test cluster has this version of Kubernetes too."""

_PROGRAMS = {
    "kind": ((0, 31), "version", "https://kind.sigs.k8s.io/docs/user/quick-start/"),
    "kubectl": ((1, 28), "version --client", "https://kubernetes.io/docs/tasks/tools/"),
    "helm": ((3, 16), "version --short", "https://helm.sh/docs/intro/install/"),
}
"""The oldest version of each, the arguments that print its version, and how to install it."""


@dataclass(frozen=True)
class WebPage:
    """A page of a Deployment in the namespace ``monitoring``."""

    deployment: str
    port: int
    path: str


class Cluster(ABC):
    """A throwaway cluster, and the engine (``docker`` or ``podman``) that builds its images."""

    chart_options = ""
    """Further options of ``helm install``, each after a space."""

    def __init__(self, engine: str, shell: Shell) -> None:
        self.engine = engine
        self.shell = shell

    @abstractmethod
    def find_problems(self) -> list[str]:
        """Return what this machine lacks, one sentence each."""

    def build(self, command: str) -> None:
        """Run a ``make images`` command."""
        self.shell.run(command)

    @abstractmethod
    def create(self) -> None:
        """Start the cluster, and write `demo.shell.KUBECONFIG`."""

    @abstractmethod
    def load(self, archive: Path) -> None:
        """Give the nodes the image in an archive."""

    @abstractmethod
    def start_viewer(self) -> WebPage:
        """Start what shows the job's metrics, once hack/demo/prometheus.yaml has been applied."""

    @abstractmethod
    def delete(self) -> None:
        """Remove the cluster, or as much of it as exists."""


class KindCluster(Cluster):
    """One node in a container."""

    # kind's network policies can drop the kubelet's probes (kubernetes-sigs/kind#3875 and #4193).
    chart_options = " --set operatorNetworkPolicy=false --set jobs.networkPolicy.enabled=false"

    def __init__(self, engine: str) -> None:
        variables = {
            # Otherwise kind picks Docker whenever its client is installed, even without a daemon.
            "KIND_EXPERIMENTAL_PROVIDER": engine,
            # kind never removes its default network, and other clusters may be using it.
            f"KIND_EXPERIMENTAL_{engine.upper()}_NETWORK": NAME,
        }
        super().__init__(engine, Shell(variables))

    def find_problems(self) -> list[str]:
        """Name the programs that are missing or too old, and an engine that does not work."""
        problems = []
        for program, (oldest, arguments, page) in _PROGRAMS.items():
            if not shutil.which(program):
                problems.append(f"{program} is not installed; see {page}")
            elif is_older(self.shell.read(f"{program} {arguments}"), than=oldest):
                problems.append(f"{program} is older than {oldest[0]}.{oldest[1]}; see {page}")
        if problem := BUILDERS[self.engine].find_problem():
            problems.append(f"{problem}; kind needs Docker or Podman")
        return problems

    def create(self) -> None:
        """Start the node."""
        self.shell.run(f"kind create cluster --name {NAME} --image {_NODE_IMAGE} --wait 5m")

    def load(self, archive: Path) -> None:
        """Copy an image into the node."""
        self.shell.run(f"kind load image-archive {archive} --name {NAME}")

    def start_viewer(self) -> WebPage:
        """Start Grafana."""
        self.shell.run("kubectl apply -f hack/demo/grafana.yaml")
        job = "var-namespace=default&var-federatedjob=demo"
        return WebPage("grafana", 3000, f"/d/fedcore-run?{job}&var-window=30s&from=now-10m&to=now")

    def delete(self) -> None:
        """Remove the node and its network."""
        self.shell.run(f"kind delete cluster --name {NAME}")
        networks = self.shell.read(self.engine + " network ls --format {{.Name}}")
        if NAME in networks.split():
            self.shell.run(f"{self.engine} network rm {NAME}")


def is_older(output: str, than: tuple[int, int]) -> bool:
    """Return whether the first version in a program's output is below (major, minor)."""
    version = re.search(r"v(\d+)\.(\d+)", output)
    return version is not None and (int(version[1]), int(version[2])) < than
