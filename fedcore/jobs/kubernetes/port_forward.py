"""Make the live page of a job on a cluster available on this machine."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.process.ports import LOOPBACK, METRICS_PORT
from fedcore.jobs.kubernetes.kubectl import KubectlServer

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.jobs.kubernetes.snapshot import Snapshot


class PageForwarder:
    """Runs ``kubectl port-forward`` to a job's current coordinator, always from the same port."""

    def __init__(self, kubectl: Kubectl) -> None:
        self._kubectl = kubectl
        self._server: KubectlServer | None = None
        self._pod_name = ""
        self._port = ""
        """Empty at first, which makes kubectl pick a free one."""
        self.address = ""
        """URL of the page. Empty until the first coordinator is ready."""

    def update(self, snapshot: Snapshot) -> None:
        """Forward to the coordinator in a snapshot if it is ready, unless that is already so."""
        pod = snapshot.current.get(None)
        if pod is None or not pod.ready:
            return
        is_forwarding = self._server is not None and not self._server.has_exited()
        if is_forwarding and pod.name == self._pod_name:
            return
        self.close()
        ports = f"{self._port}:{METRICS_PORT}"
        command = self._kubectl.command("port-forward", f"--address={LOOPBACK}", pod.name, ports)
        self._server = KubectlServer(command, "port-forward", "Forwarding from ")
        self._pod_name = pod.name
        if not self._port:
            # The line is "Forwarding from 127.0.0.1:40123 -> 9464".
            local_address = self._server.first_line.partition(" -> ")[0]
            self._port = local_address.rpartition(":")[2]
            self.address = f"http://{LOOPBACK}:{self._port}/"

    def close(self) -> None:
        """Stop forwarding."""
        if self._server is not None:
            self._server.close()
