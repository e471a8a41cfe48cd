"""Connect to the cluster with ``kubectl proxy`` on a private Unix socket.

kubectl supports every way to log in, including exec plugins such as ``aws eks get-token``. The
proxy logs in once and returns the API server's status codes. Rejected alternatives: the
Python client (126 MB, its own implementation of exec plugins), and one kubectl process per request
(a second for each ``aws`` login, errors only as text).

The proxy allows only reads, and ends with this process even if that is killed. Everything else,
such as creating a pod, runs a kubectl command of its own.

A pod without kubectl can still read, and create and delete jobs:
`fedcore.jobs.kubernetes.service_account`.
"""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
import tempfile
import threading
import weakref
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore.jobs.errors import UNREACHABLE, JobError
from fedcore.jobs.kubernetes.api_client import Http, ProxyHttp
from fedcore.jobs.kubernetes.service_account import ServiceAccountHttp, pod_namespace
from fedcore.spec import API_VERSION, KIND

if TYPE_CHECKING:
    from collections.abc import Sequence

_SECONDS = 30
_DELETE_SECONDS = 300
_GUARD = 'trap "" INT; "$@" & child=$!; exec >/dev/null; read -r _; kill "$child"'
"""Stops the child when standard input is closed, which happens when this process ends. Both ignore
Ctrl-C, which this process handles."""


@dataclass(frozen=True, slots=True)
class Target:
    """The cluster and the namespace that the user has named. The kubeconfig has the defaults."""

    namespace: str | None = None
    context: str | None = None
    kubeconfig: Path | None = None

    @property
    def flags(self) -> list[str]:
        """Options of kubectl that select the cluster."""
        flags = []
        if self.context is not None:
            flags.append(f"--context={self.context}")
        if self.kubeconfig is not None:
            flags.append(f"--kubeconfig={self.kubeconfig}")
        return flags


class Kubectl:
    """Reads from a namespace of a cluster, and runs kubectl in it.

    Nothing is started before the first use. From then on, context and namespace stay the same, even
    if the user switches to another context while a notebook is open.
    """

    def __init__(self, target: Target) -> None:
        self.target = target

    @cached_property
    def _resolved(self) -> Target:
        if self._direct_http is not None:
            return Target(self.target.namespace or pod_namespace())
        return _resolve(self.target)

    @cached_property
    def _direct_http(self) -> ServiceAccountHttp | None:
        """The client of a pod that has no kubectl; None anywhere else."""
        if shutil.which("kubectl") is not None or pod_namespace() is None:
            return None
        # A kubeconfig may mean another cluster than this pod's, and only kubectl can read it.
        has_kubeconfig = "KUBECONFIG" in os.environ or Path("~/.kube/config").expanduser().exists()
        if has_kubeconfig or self.target.flags:
            return None
        return ServiceAccountHttp("in-cluster")

    @cached_property
    def _proxy(self) -> _ApiProxy:
        return _ApiProxy(self._resolved.flags)

    @property
    def namespace(self) -> str:
        """Name of the namespace."""
        return self._resolved.namespace or "default"

    @property
    def context(self) -> str:
        """Name of the kubeconfig context."""
        return self._resolved.context or "in-cluster"

    @property
    def http(self) -> Http:
        """Client for reading from the API server."""
        return self._direct_http or ProxyHttp(self._proxy.socket, self.context)

    def close(self) -> None:
        """Stop the proxy, if it runs. The next read starts another."""
        if "_proxy" in vars(self):  # only then has the cached property been used
            self._proxy.close()

    def command(self, *arguments: str) -> list[str]:
        """Return a kubectl command.

        Its options come first, because ``arguments`` may contain ``--``.
        """
        if self._direct_http is not None:
            raise JobError("this command needs kubectl, which was not found on PATH")
        return ["kubectl", *self._resolved.flags, f"--namespace={self.namespace}", *arguments]

    def run(self, *arguments: str, stdin: str = "", seconds: float = _SECONDS) -> str:
        """Run kubectl and return its output. Raise `JobError` if it fails or takes too long."""
        process = _run(self.command(*arguments), stdin, seconds)
        if process.returncode != 0:
            raise JobError(_error_text(process.stderr), UNREACHABLE)
        return process.stdout

    def create(self, manifest: dict[str, Any], *, dry_run: bool = False) -> str:
        """Create a job or a ConfigMap, and return it as JSON. Raise `JobError` if it is refused."""
        if self._direct_http is not None:
            return self._direct_http.create(manifest, self.namespace, dry_run=dry_run)
        options = ["--filename=-", "--output=json"]
        if dry_run:
            options.append("--dry-run=server")
        return self.run("create", *options, stdin=json.dumps(manifest))

    def delete_job(self, name: str) -> None:
        """Delete a job if it exists, and wait until it is gone with all that it owns."""
        if self._direct_http is not None:
            job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": name}}
            self._direct_http.delete(job, self.namespace, _DELETE_SECONDS)
            return
        options = ("--cascade=foreground", "--ignore-not-found")
        self.run("delete", f"federatedjobs.fedcore.dev/{name}", *options, seconds=_DELETE_SECONDS)


def _run(
    command: Sequence[str], stdin: str = "", seconds: float = _SECONDS
) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=seconds, check=False
        )
    except subprocess.TimeoutExpired:
        raise JobError(f"kubectl took longer than {seconds:.0f} s", UNREACHABLE) from None


def _error_text(stderr: str) -> str:
    return stderr.strip().removeprefix("error: ").removeprefix("Error from server ")


def _resolve(target: Target) -> Target:
    """Fill in the context and the namespace from the kubeconfig, or else from this pod."""
    if shutil.which("kubectl") is None:
        raise JobError("kubectl was not found on PATH")
    kubeconfig = target.kubeconfig
    if kubeconfig is not None:
        if not kubeconfig.is_file():
            raise JobError(f"--kubeconfig: file {kubeconfig} not found")
        kubeconfig = kubeconfig.absolute()  # a notebook may change its directory
    view = _run(["kubectl", "config", "view", "--minify", "--output=json", *target.flags])
    if view.returncode != 0:
        # Without a context, kubectl in a pod uses the pod's ServiceAccount.
        is_in_pod = pod_namespace() is not None
        if is_in_pod and not target.flags and "current-context" in view.stderr:
            return Target(target.namespace or pod_namespace())
        raise JobError(_describe_missing_context(target, view.stderr))
    # With --minify, the selected context is the only one.
    entry: dict[str, Any] = json.loads(view.stdout)["contexts"][0]
    namespace = target.namespace or entry["context"].get("namespace")
    return Target(namespace, entry["name"], kubeconfig)


def _describe_missing_context(target: Target, stderr: str) -> str:
    file = target.kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config"
    if target.context is not None:
        return (
            f'context "{target.context}" not found in {file}; `kubectl config '
            "get-contexts` lists them"
        )
    if "current-context" in stderr:
        return (
            f"no cluster selected: {file} does not exist or has no current context; select one "
            "with `kubectl config use-context NAME`, or on EKS with `aws eks update-kubeconfig "
            "--name CLUSTER`"
        )
    return f"kubectl cannot read its configuration: {_error_text(stderr)}"


class _ApiProxy:
    """``kubectl proxy``, which is started when it is needed, and again if it has died."""

    def __init__(self, flags: Sequence[str]) -> None:
        self._flags = flags
        self._lock = threading.Lock()
        self._server: _ProxyProcess | None = None
        self._socket = Path()
        self._cleanup = ExitStack()
        # A `fedcore.Run` is never closed.
        weakref.finalize(self, self._cleanup.close)

    def socket(self) -> Path:
        """Return the path of the socket on which the proxy listens."""
        with self._lock:
            if self._server is None or self._server.has_exited():
                self._cleanup.close()
                self._start()
            return self._socket

    def close(self) -> None:
        """Stop the proxy and remove its socket."""
        with self._lock:
            self._cleanup.close()

    def _start(self) -> None:
        # Whoever can open the socket reads as this user, so its folder has the mode 0700.
        folder = tempfile.mkdtemp(prefix="fedjob-")
        self._cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        self._socket = Path(folder) / "api"
        options = [f"--unix-socket={self._socket}", "--reject-methods=POST,PUT,PATCH,DELETE"]
        command = ["kubectl", "proxy", *options, *self._flags]
        self._server = _ProxyProcess(command)
        self._cleanup.callback(self._server.close)


class _ProxyProcess:
    """A ``kubectl proxy`` that serves until it is closed, or until this process ends.

    Raises
    ------
    JobError
        It does not start to serve.
    """

    def __init__(self, command: Sequence[str]) -> None:
        with tempfile.TemporaryFile() as errors:
            self._guard = subprocess.Popen(
                ["/bin/sh", "-c", _GUARD, "fedjob", *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                bufsize=0,
            )
            assert self._guard.stdout is not None
            self._output = self._guard.stdout
            first_line = ""
            if self._has_output(_SECONDS):
                first_line = self._output.readline().decode(errors="replace")
            if not first_line.startswith("Starting to serve"):
                errors.seek(0)
                message = errors.read().decode(errors="replace").strip() or "no message"
                self.close()
                raise JobError(f"kubectl proxy does not start: {message}", UNREACHABLE)

    def has_exited(self) -> bool:
        """Return whether kubectl has exited, and discard what it has printed."""
        if self._output.closed:
            return True
        while self._has_output(0):
            # Only kubectl holds the other end of the pipe.
            if not self._output.read(65536):
                return True
        return False

    def close(self) -> None:
        """Stop kubectl."""
        assert self._guard.stdin is not None
        self._guard.stdin.close()
        self._guard.wait(_SECONDS)
        self._output.close()

    def _has_output(self, seconds: float) -> bool:
        # Unlike select, poll also works in a process with more than 1024 open files.
        poll = select.poll()
        poll.register(self._output, select.POLLIN)
        return bool(poll.poll(seconds * 1000))
