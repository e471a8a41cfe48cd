"""``make demo ON=test-cluster``: the demo where no public image can be pulled.

The test cluster replaces kind, and the test bases replace the public images. The
API server checks Grafana's manifest, but Grafana does not run.
"""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from hack.demo.clusters import Cluster, WebPage
from hack.demo.shell import CACHE, KUBECONFIG, STATE, DemoError, Shell
from tests.cluster import images, packages
from tests.cluster.availability import prepare_cluster
from tests.cluster.build import target
from tests.cluster.cluster import find_kept, start_kept, stop_kept
from tests.cluster.errors import ClusterError
from tests.cluster.places import STATES
from tests.cluster.slots import KEPT_SLOT, reap

_KEPT_KUBECONFIG = STATES / str(KEPT_SLOT) / "admin.kubeconfig"


@contextmanager
def _as_demo_error() -> Iterator[None]:
    try:
        yield
    except ClusterError as error:
        raise DemoError(str(error)) from error


class DemoTestCluster(Cluster):
    """A test cluster with one node. Podman shares the layers of the tests' images."""

    def __init__(self) -> None:
        variables = {
            "PATH": f"{target()}:{os.environ['PATH']}",
            "CONTAINERS_STORAGE_CONF": str(STATE.absolute() / "storage.conf"),
            "BUILDAH_ISOLATION": "chroot",
        }
        super().__init__("podman", Shell(variables))

    def find_problems(self) -> list[str]:
        try:
            prepare_cluster()
            packages.install({"podman": "podman"})
        except ClusterError as error:
            return [str(error)]
        return []

    @_as_demo_error()
    def build(self, command: str) -> None:
        images.storage_environment(STATE)
        with images.storage() as buildah:
            images.ensure_base(images.PYTHON, buildah)
            self.shell.run(f"{command} BASE_IMAGE={images.PYTHON.reference}")

    @_as_demo_error()
    def create(self) -> None:
        # The test cluster runs kubectl itself, which would leave a cache in the user's home.
        os.environ["KUBECACHEDIR"] = str(CACHE.absolute())
        cluster = start_kept(nodes=1)
        KUBECONFIG.touch(mode=0o600)
        KUBECONFIG.write_bytes(cluster.kubeconfig.read_bytes())
        cluster.slot.release()
        print(f"The test cluster is running. Its kubectl and helm are in {target()}")

    @_as_demo_error()
    def load(self, archive: Path) -> None:
        cluster = find_kept()
        with closing(cluster.slot.lock):
            cluster.load(archive.absolute())

    @_as_demo_error()
    def start_viewer(self) -> WebPage:
        self.load(images.base_archive(images.PROMETHEUS))
        self.shell.run(
            "kubectl set image --namespace monitoring deployment/prometheus "
            f"prometheus={images.PROMETHEUS.reference}"
        )
        self.shell.run(
            "kubectl apply -f hack/demo/grafana.yaml --dry-run=server --warnings-as-errors"
        )
        return WebPage("prometheus", 9090, "/api/v1/query?query=fedcore_current_round")

    @_as_demo_error()
    def delete(self) -> None:
        # `make cluster` uses the same slot. Each cluster has its own keys, which tell them apart.
        both_exist = KUBECONFIG.exists() and _KEPT_KUBECONFIG.exists()
        if both_exist and self._read_authority(KUBECONFIG) == self._read_authority(
            _KEPT_KUBECONFIG
        ):
            stop_kept()
            print("The demo's test cluster is removed.")
        reap()

    def _read_authority(self, kubeconfig: Path) -> str:
        return self.shell.read(
            f"kubectl config view --kubeconfig {kubeconfig} --raw "
            "--output jsonpath={..certificate-authority-data}"
        )
