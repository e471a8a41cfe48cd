"""The operator, installed by its chart in a namespace at pod security level restricted."""

import json
from dataclasses import dataclass
from pathlib import Path

import pytest

from images.build import CHART_VALUES
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.images import reference
from tests.cluster.kubernetes import Kubernetes
from tests.e2e.history import StatusChecker, checked_statuses

CHART = Path(__file__).parents[2] / "charts/fedcore"


@dataclass(frozen=True)
class Installed:
    """A release of the chart."""

    cluster: Kubernetes
    namespace: str
    release: str
    statuses: StatusChecker

    def kill(self):
        """Take the operator's pod away at once; its Deployment makes another."""
        self.cluster.kubectl(
            "delete", "pods", *self._selected(), "--grace-period=0", "--force", "--wait=false"
        )

    def pod(self):
        """Name of its pod."""
        return self._pod()["metadata"]["name"]

    def node(self):
        """Name of the node it is on."""
        return self._pod()["spec"]["nodeName"]

    def wait_leads(self):
        """Wait until the Lease is its pod's: a successor of one that was killed waits for the Lease
        to expire.
        """

        def leads():
            lease = self.cluster.get("lease/fedcore-operator", f"--namespace={self.namespace}")
            pods = self.cluster.get("pods", *self._selected())["items"]
            living = [
                pod["metadata"]["name"]
                for pod in pods
                if "deletionTimestamp" not in pod["metadata"]
            ]
            holder = lease["spec"].get("holderIdentity") or ""
            return len(living) == 1 and holder.startswith(f"{living[0]}_")

        eventually(leads, "the operator's Lease")

    def scale(self, replicas):
        """Take the operator away, or bring it back: wait until that is so."""
        deployment = f"deployment/{self.release}"
        self.cluster.kubectl(
            "scale", deployment, f"--replicas={replicas}", f"--namespace={self.namespace}"
        )
        if replicas:
            self.cluster.kubectl(
                "rollout",
                "status",
                deployment,
                f"--namespace={self.namespace}",
                f"--timeout={HANG_SECONDS}s",
            )
        else:
            eventually(
                lambda: not self.cluster.get("pods", *self._selected())["items"], "no operator"
            )

    def log(self):
        """What it said."""
        return self.cluster.kubectl(
            "logs", f"deployment/{self.release}", f"--namespace={self.namespace}"
        )

    def _selected(self):
        return (
            "--selector=app.kubernetes.io/component=operator,pod-template-hash",
            f"--namespace={self.namespace}",
        )

    def _pod(self):
        pods = self.cluster.get("pods", *self._selected())["items"]
        return next(pod for pod in pods if "deletionTimestamp" not in pod["metadata"])


INDEX_NAMESPACE, INDEX_PORT = "fedcore-test-index", 8000
INDEX = {
    "url": f"http://index.{INDEX_NAMESPACE}.svc:{INDEX_PORT}/simple",
    "secret": "package-index",
    "egress": [
        {
            "to": [
                {
                    "namespaceSelector": {
                        "matchLabels": {"kubernetes.io/metadata.name": INDEX_NAMESPACE}
                    }
                }
            ]
        }
    ],
}
"""The package index that the operator allows; test_submit.py runs it."""


def image_values(place, image):
    repository, tag = image.rsplit(":", 1)
    return [f"--set={place}.repository={repository}", f"--set-string={place}.tag={tag}"]


def own_images(reference=reference):
    """Return the flags of helm for the images that the nodes of `own_cluster` have."""
    places = {
        ".".join(path): "worker-numpy" if name == "worker" else name
        for name, path in CHART_VALUES.items()
    }
    return [flag for place, name in places.items() for flag in image_values(place, reference(name))]


@pytest.fixture(scope="session")
def operator(cluster, operator_image, coordinator_image, numpy_worker_image):
    """The release, ready."""
    with cluster.namespace() as namespace:
        values = [
            *image_values("image", operator_image),
            *image_values("profiles.default.coordinator.image", coordinator_image),
            *image_values("profiles.default.workers.image", numpy_worker_image),
            "--set=progress.pollSeconds=1,log.format=text",
            f"--set-json=jobs.projects.index={json.dumps(INDEX)}",
        ]
        cluster.helm(
            "install",
            "fedcore",
            CHART,
            f"--namespace={namespace}",
            "--take-ownership",
            "--wait",
            f"--timeout={HANG_SECONDS}s",
            *values,
        )
        try:
            with checked_statuses(cluster) as statuses:
                yield Installed(cluster, namespace, "fedcore", statuses)
        finally:
            cluster.helm(
                "uninstall",
                "fedcore",
                f"--namespace={namespace}",
                "--wait",
                f"--timeout={HANG_SECONDS}s",
            )


@pytest.fixture(autouse=True)
def _check_statuses(request):
    """Fail the test during which the operator wrote a status that breaks an invariant."""
    operator = request.getfixturevalue("operator") if "operator" in request.fixturenames else None
    yield
    if operator is not None:
        operator.statuses.check()
