"""A handle on a Kubernetes API for tests: kubectl and helm with the right cluster, and
little more.
"""

import json
import os
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from tests.cluster.commands import run
from tests.cluster.errors import ClusterError
from tests.support.limits import HANG_SECONDS
from tests.support.waiting import eventually

Manifest = dict[str, Any]

BRIEF_GO_PROGRAM = {"GOGC": "1000", "GOMAXPROCS": "1"}
"""kubectl and helm start thousands of times. With less garbage collection and one thread they take
a third less processor time."""


@dataclass(frozen=True)
class Kubernetes:
    """One API server, by its kubeconfig file, which has one context."""

    kubeconfig: Path
    kubectl_program: Path
    helm_program: Path

    def kubectl(
        self, *arguments: str | Path, stdin: str | None = None, seconds: float = HANG_SECONDS
    ) -> str:
        """Run kubectl and return what it printed, or raise ClusterError with what it said."""
        return run(
            [self.kubectl_program, *arguments],
            stdin=stdin,
            environment=self.environment(),
            seconds=seconds,
        )

    def helm(self, *arguments: str | Path, seconds: float = 2 * HANG_SECONDS) -> str:
        """Run helm likewise."""
        return run([self.helm_program, *arguments], environment=self.environment(), seconds=seconds)

    def get(self, *arguments: str) -> Any:
        """``kubectl get ... -o json``, parsed."""
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def poll_job(self, namespace: str, name: str) -> Any:
        """Return a FederatedJob like `get`, but without starting kubectl, which would take a
        quarter of a core while a test waits.
        """
        return self._custom_objects.get_namespaced_custom_object(
            "fedcore.dev",
            "v1alpha1",
            namespace,
            "federatedjobs",
            name,
            _request_timeout=HANG_SECONDS,
        )

    @cached_property
    def _custom_objects(self) -> Any:
        from kubernetes import client, config  # `python -m tests.cluster` runs without this package

        return client.CustomObjectsApi(config.new_client_from_config(str(self.kubeconfig)))

    def apply(self, *objects: Manifest, namespace: str = "default") -> None:
        """Apply objects on the server's side; unknown fields are errors."""
        items = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.kubectl(
            "apply",
            "--server-side",
            "--validate=strict",
            f"--namespace={namespace}",
            "--filename=-",
            stdin=items,
        )

    def wait_for_crds(self, *names: str) -> None:
        """Wait until the named CustomResourceDefinitions are established.

        A new CRD has ``conditions: null``, on which ``kubectl wait --for=condition`` fails instead
        of waiting.
        """
        eventually(
            lambda: all(is_established(self.get("crd", name)) for name in names),
            f"CRDs {', '.join(names)}",
        )

    @contextmanager
    def namespace(self, *, level: str = "restricted") -> Iterator[str]:
        """A namespace of its own, which enforces a level of pod security; deleted at the end,
        without waiting for it.
        """
        name = f"test-{secrets.token_hex(4)}"
        labels = {"pod-security.kubernetes.io/enforce": level}
        self.apply(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        )
        # Until a controller has made the account, the API server refuses pods.
        eventually(
            lambda: self._exists("serviceaccount/default", name), f"service account of {name}"
        )
        try:
            yield name
        finally:
            self.kubectl("delete", f"namespace/{name}", "--wait=false")

    def environment(self) -> Mapping[str, str]:
        """Environment for any program that shall use this cluster."""
        folder = self.kubectl_program.parent
        path = f"{folder}:{os.environ.get('PATH', os.defpath)}"
        return {**os.environ, **BRIEF_GO_PROGRAM, "KUBECONFIG": str(self.kubeconfig), "PATH": path}

    def _exists(self, name: str, namespace: str) -> bool:
        try:
            self.kubectl("get", name, f"--namespace={namespace}")
        except ClusterError:
            return False
        return True


def is_established(crd: Manifest) -> bool:
    """Whether the API server serves the resource that ``crd`` defines."""
    conditions = crd["status"].get("conditions") or []
    return any(
        condition["type"] == "Established" and condition["status"] == "True"
        for condition in conditions
    )


def minified(kubeconfig: Path, context: str, kubectl: Path, target: Path) -> Path:
    """Write a kubeconfig with nothing but ``context`` in it, so that no test can meet another
    cluster by mistake.

    Raises
    ------
    ClusterError
        The file cannot be read or has no such context.
    """
    config = run(
        [
            kubectl,
            f"--kubeconfig={kubeconfig}",
            "config",
            "view",
            f"--context={context}",
            "--minify",
            "--flatten",
        ],
        environment=os.environ,
    )
    target.touch(mode=0o600)
    target.write_text(config)
    return target
