"""The organizer's side of a job with sites: a release whose gateway they reach from outside the
cluster.
"""

import base64
from datetime import UTC, datetime, timedelta
from pathlib import Path

from fedcore.protocol.auth.certificates import authority, issue
from fedcore.protocol.auth.keys import create_site_key, public_text, read_site_key
from support.limits import HANG_SECONDS
from support.proxies import FRONT
from tests.cluster.images import reference
from tests.cluster.kubernetes import Kubernetes
from tests.cluster.releases import Release
from tests.e2e.conftest import CHART, own_images

SYSTEM, STUDY = "fedcore-system", "study"


class Gateway:
    """Installs the release in the namespace `SYSTEM`, and makes the namespace `STUDY` for its jobs.

    The gateway's certificate is for the address of a node, ``host``, and for the name `FRONT`.
    ``ca`` is the authority that sites trust. ``release`` is installed instead of this checkout.
    """

    def __init__(self, cluster: Kubernetes, release: Release | None = None) -> None:
        self.cluster = cluster
        (node, *_) = cluster.get("nodes")["items"]
        self.host = next(
            one["address"] for one in node["status"]["addresses"] if one["type"] == "InternalIP"
        )
        self._signer = authority("fl", now=datetime.now(UTC), valid=timedelta(days=1))
        self.ca = self._signer.certificate
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        cluster.apply(
            *(
                {
                    "apiVersion": "v1",
                    "kind": "Namespace",
                    "metadata": {"name": name, "labels": labels},
                }
                for name in (SYSTEM, STUDY)
            )
        )
        self.renew_certificate()
        self.deploy("install", release)
        data = cluster.get("secret/fedcore-gateway", f"--namespace={SYSTEM}")["data"]
        self.key = base64.b64decode(data["public"]).decode()
        (port,) = cluster.get("service/fedcore-gateway", f"--namespace={SYSTEM}")["spec"]["ports"]
        self.port = port["nodePort"]

    def deploy(self, command: str, release: Release | None) -> None:
        """Run ``helm install`` or ``helm upgrade`` with a release, or else with this checkout."""
        settings = f"gateway.enabled=true,gateway.host={FRONT},gateway.tlsSecret=fl,gateway.service.type=NodePort,progress.pollSeconds=1"  # noqa: E501
        self.cluster.helm(
            command,
            "fedcore",
            CHART if release is None else release.chart,
            f"--namespace={SYSTEM}",
            "--wait",
            f"--timeout={HANG_SECONDS}s",
            *own_images(reference if release is None else release.image),
            f"--set={settings}",
        )

    def renew_certificate(self) -> None:
        """Write a new certificate into the Secret of the gateway."""
        now = datetime.now(UTC)
        pair = issue(
            self._signer,
            "fl",
            dns_names=[FRONT],
            ip_addresses=[self.host],
            now=now,
            valid=timedelta(hours=9),
        )
        data = {"tls.crt": pair.certificate.decode(), "tls.key": pair.key.decode()}
        secret = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "fl"},
            "type": "kubernetes.io/tls",
            "stringData": data,
        }
        self.cluster.apply(secret, namespace=SYSTEM)

    def admit(self, name: str, folder: Path) -> None:
        """Make a site's key ``NAME.key`` in a folder, and let the site take part in the jobs of
        `STUDY`.
        """
        key = folder / f"{name}.key"
        create_site_key(key)
        spec = {"publicKey": public_text(read_site_key(key))}
        site = {
            "apiVersion": "fedcore.dev/v1alpha1",
            "kind": "FederatedSite",
            "metadata": {"name": name},
            "spec": spec,
        }
        self.cluster.apply(site, namespace=STUDY)
