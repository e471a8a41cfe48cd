"""Fixtures that hand a real Kubernetes to tests; tests/conftest.py makes them known everywhere.

``apiserver``
    An API server alone: for the CRD, CEL, RBAC, dry runs. Mark such tests ``integration``.
``cluster``
    A cluster with three nodes, or the one that ``FEDCORE_E2E_KUBECONFIG`` and
    ``FEDCORE_E2E_CONTEXT`` name. Mark ``e2e``.
``local_cluster``
    The same, where the test cuts cables or reaches into nodes: skipped on a foreign cluster.
``coordinator_image``, ``numpy_worker_image``, ``torch_worker_image``, ``operator_image``,
``gateway_image``
    Names of FedCore's images, which every node has: built from this checkout, or those of
    ``FEDCORE_E2E_REGISTRY``.
``prometheus_image``
    Name of an image of Debian's Prometheus, which every node of ``local_cluster`` has.
``team_images``
    Gives the nodes of ``local_cluster`` the images of `tests.cluster.team_images`.
``namespace``
    A namespace of ``cluster`` for one test, at pod security level restricted.

All but ``namespace`` live as long as the session. Where one cannot run, tests are skipped with the
reason; with ``CI`` set they fail.
"""

import fcntl
import json
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from images.build import IMAGES, version
from support.limits import HANG_SECONDS
from support.programs import leave_out
from tests.cluster import team_images
from tests.cluster.apiserver import apiserver as run_apiserver
from tests.cluster.availability import prepare_apiserver, prepare_cluster
from tests.cluster.build import is_built, target
from tests.cluster.cluster import LocalCluster, start
from tests.cluster.errors import ClusterError, Unavailable
from tests.cluster.images import PROMETHEUS, Base, node_images, reference
from tests.cluster.kubernetes import Kubernetes, minified
from tests.cluster.places import cache

NODES = 3
TEST_SECONDS = 600
"""No test needs a third of it; a machine that is busy otherwise gets time."""
LONG_SECONDS = 3600


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run tests on a cluster last, so that a mistake shows early, and give them their own time:
    starting one is not charged to it.
    """
    # Among them, those that share the operator's release come last. Others install releases of
    # their own; see `without_release`.
    with_operator = {item.path for item in items if "operator" in getattr(item, "fixturenames", ())}
    items.sort(key=lambda item: (_rank(item), item.path in with_operator))
    for item in items:
        if _rank(item) and not item.get_closest_marker("timeout"):
            seconds = LONG_SECONDS if item.get_closest_marker("long") else TEST_SECONDS
            # By a signal: the test fails and the rest goes on. The other method ends the whole
            # process, and the cluster with it.
            item.add_marker(pytest.mark.timeout(seconds, func_only=True, method="signal"))


def _rank(item: pytest.Item) -> int:
    """Return 2 for a test on a cluster, 1 for one on an API server, and 0 for the others."""
    if item.get_closest_marker("e2e"):
        return 2
    return int("apiserver" in getattr(item, "fixturenames", ()))


@pytest.fixture(scope="session")
def apiserver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    """An API server without nodes."""
    try:
        prepare_apiserver()
    except Unavailable as reason:
        leave_out(f"no test cluster: {reason}")
    with run_apiserver(tmp_path_factory.mktemp("apiserver")) as running:
        yield running


@pytest.fixture(scope="session")
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Kubernetes]:
    """A cluster with nodes."""
    if given := os.environ.get("FEDCORE_E2E_KUBECONFIG"):
        yield existing_cluster(
            Path(given),
            os.environ.get("FEDCORE_E2E_CONTEXT", ""),
            tmp_path_factory.mktemp("kubeconfig"),
        )
        return
    wanted = {name for item in request.session.items for name in getattr(item, "fixturenames", ())}
    bases = team_images.ALL if "team_images" in wanted else ()
    with own_cluster(NODES, torch="torch_worker_image" in wanted, bases=bases) as running:
        yield running


@pytest.fixture(scope="session")
def local_cluster(cluster: Kubernetes) -> LocalCluster:
    """The cluster, if it is ours."""
    if not isinstance(cluster, LocalCluster):
        pytest.skip(
            "reaches into the machines of the cluster; the one of FEDCORE_E2E_KUBECONFIG is not "
            "ours"
        )
    return cluster


@pytest.fixture(scope="session")
def coordinator_image(cluster: Kubernetes) -> str:
    """The coordinator's."""
    return _image(cluster, "coordinator")


@pytest.fixture(scope="session")
def numpy_worker_image(cluster: Kubernetes) -> str:
    """A worker's without torch."""
    return _image(cluster, "worker-numpy")


@pytest.fixture(scope="session")
def torch_worker_image(cluster: Kubernetes) -> str:
    """A worker's with torch: minutes to build the first time, so the nodes have it only if a test
    of the session has this argument.
    """
    return _image(cluster, "worker")


@pytest.fixture(scope="session", name="team_images")
def _team_images(local_cluster: LocalCluster) -> None:
    """Images without FedCore. They take gigabytes, so the nodes have them only on request."""


@pytest.fixture(scope="session")
def operator_image(cluster: Kubernetes) -> str:
    """The operator's."""
    return _image(cluster, "operator")


@pytest.fixture(scope="session")
def gateway_image(cluster: Kubernetes) -> str:
    """The gateway's."""
    return _image(cluster, "gateway")


@pytest.fixture(scope="session")
def prometheus_image(local_cluster: LocalCluster) -> str:
    """Debian's Prometheus."""
    return PROMETHEUS.reference


@pytest.fixture
def namespace(cluster: Kubernetes) -> Iterator[str]:
    """A restricted namespace for one test."""
    with cluster.namespace() as name:
        yield name


@contextmanager
def without_release(cluster: Kubernetes) -> Iterator[LocalCluster]:
    """Lend the session's cluster to tests that install the chart themselves, and remove afterwards
    what they have added.
    """
    if not isinstance(cluster, LocalCluster):
        pytest.skip(
            "installs and removes the CRDs; the cluster of FEDCORE_E2E_KUBECONFIG is not ours"
        )
    assert not _releases(cluster), "this test has to run before those with the fixture `operator`"
    namespaces = set(cluster.kubectl("get", "namespaces", "--output=name").split())
    try:
        yield cluster
    finally:
        uninstall_all(cluster)
        added = set(cluster.kubectl("get", "namespaces", "--output=name").split()) - namespaces
        if added:
            cluster.kubectl("delete", *added, "--ignore-not-found")


def uninstall_all(cluster: Kubernetes) -> None:
    """Remove all jobs, releases, CRDs and roles of FedCore."""
    if "federatedjobs" in cluster.kubectl("get", "crd", "--output=name"):
        cluster.kubectl("delete", "federatedjobs", "--all", "--all-namespaces", "--wait=false")
    for release in _releases(cluster):
        cluster.helm(
            "uninstall",
            release["name"],
            f"--namespace={release['namespace']}",
            "--wait",
            f"--timeout={HANG_SECONDS}s",
        )
    cluster.kubectl(
        "delete",
        "crd",
        "federatedjobs.fedcore.dev",
        "federatedsites.fedcore.dev",
        "federatedstudies.fedcore.dev",
        "--ignore-not-found",
    )
    cluster.kubectl("delete", "clusterroles", "--selector=app.kubernetes.io/name=fedcore")


def _releases(cluster: Kubernetes) -> list[dict[str, str]]:
    """Return the releases, except those that may vanish at any time with a deleted namespace."""
    releases = json.loads(cluster.helm("list", "--all-namespaces", "--output=json"))
    active = cluster.get("namespaces", "--field-selector=status.phase=Active")["items"]
    names = {namespace["metadata"]["name"] for namespace in active}
    return [release for release in releases if release["namespace"] in names]


@contextmanager
def own_cluster(
    nodes: int, *, torch: bool = False, bases: Sequence[Base] = (), ipv6: bool = False
) -> Iterator[LocalCluster]:
    """A further cluster, for tests of what there can be only once.

    Its nodes have the images, with ``torch`` also that with PyTorch, and these bases.
    """
    with cluster_with(nodes, lambda: node_images(torch=torch, bases=bases), ipv6=ipv6) as running:
        yield running


@contextmanager
def cluster_with(
    nodes: int, make_store: Callable[[], Path], *, ipv6: bool = False
) -> Iterator[LocalCluster]:
    """A further cluster, whose nodes have only the images of the `image_store` that is made."""
    if os.environ.get("FEDCORE_E2E_KUBECONFIG"):
        pytest.skip("needs a cluster of its own; the one of FEDCORE_E2E_KUBECONFIG is in use")
    try:
        prepare_cluster()
        images = make_store()
    except Unavailable as reason:
        leave_out(f"no test cluster: {reason}")
    with start_lock(fcntl.LOCK_SH):
        running = start(nodes, images, ipv6=ipv6)
    try:
        yield running
    finally:
        running.stop()


@contextmanager
def start_lock(mode: int) -> Iterator[None]:
    """Hold the lock that starts of clusters share.

    A start clears and takes free slots, so a test that looks at one holds it alone.
    """
    with (cache() / "starts.lock").open("w") as lock:
        fcntl.flock(lock, mode)
        yield


def existing_cluster(kubeconfig: Path, context: str, folder: Path) -> Kubernetes:
    """A handle on somebody's cluster.

    The context has to be named even if there is only one: a lone context may well be production.

    Raises
    ------
    ClusterError
        No context was named, or the file has no such context.
    """
    if not context:
        raise ClusterError(
            "FEDCORE_E2E_KUBECONFIG is set: FEDCORE_E2E_CONTEXT has to name the context that "
            "tests may use"
        )
    kubectl, helm = _tool("kubectl"), _tool("helm")
    return Kubernetes(minified(kubeconfig, context, kubectl, folder / "kubeconfig"), kubectl, helm)


def _image(cluster: Kubernetes, name: str) -> str:
    if isinstance(cluster, LocalCluster):
        return reference(name)
    registry = os.environ.get("FEDCORE_E2E_REGISTRY")
    if not registry:
        pytest.skip(
            "FEDCORE_E2E_REGISTRY does not say where the cluster finds images; `make images "
            "REGISTRY=... PUSH=1` pushes them"
        )
    return IMAGES[name].reference(registry, os.environ.get("FEDCORE_E2E_TAG") or version())


def _tool(name: str) -> Path:
    # On a foreign cluster the user's own tools do; nothing has to be compiled.
    if found := shutil.which(name):
        return Path(found)
    if is_built():
        return target() / name
    raise ClusterError(f"{name} is not installed")
