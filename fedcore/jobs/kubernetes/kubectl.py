"""Connect to the cluster with ``kubectl proxy`` on a private Unix socket.

kubectl supports every way to log in, including exec plugins such as ``aws eks get-token``. The
proxy logs in once per command and returns the API server's status codes. Rejected alternatives: the
Python client (126 MB, its own implementation of exec plugins), and one kubectl process per request
(a second for each ``aws`` login, errors only as text).

The proxy allows only reads, and ends with this process even if that is killed. Everything else,
such as creating a pod, uses `Kubectl`.
"""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore.jobs.kubernetes.api_client import Http
from fedcore.jobs.kubernetes.errors import UNREACHABLE, USAGE, CommandError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_SECONDS = 30
_GUARD = 'trap "" INT; "$@" & child=$!; exec >/dev/null; read -r _; kill "$child"'
"""Stops the child when standard input is closed, which happens when this process ends. Both ignore
Ctrl-C, which this process handles."""
_SERVING = "Starting to serve"


@dataclass(frozen=True, slots=True)
class Target:
    """Cluster and namespace from the command line. The kubeconfig has the defaults."""

    namespace: str | None = None
    context: str | None = None
    kubeconfig: Path | None = None

    @property
    def flags(self) -> list[str]:
        """Options for kubectl."""
        flags = [] if self.context is None else [f"--context={self.context}"]
        return flags if self.kubeconfig is None else [*flags, f"--kubeconfig={self.kubeconfig}"]


@dataclass(frozen=True, slots=True)
class Kubectl:
    """Runs kubectl in the namespace of a job."""

    target: Target
    namespace: str

    def command(self, *arguments: str) -> list[str]:
        """Return a kubectl command.

        Its options come first, because ``arguments`` may contain ``--``.
        """
        return ["kubectl", *self.target.flags, f"--namespace={self.namespace}", *arguments]

    def run(self, *arguments: str, stdin: str = "", seconds: float = _SECONDS) -> str:
        """Run kubectl and return its output.

        Raises
        ------
        CommandError
            It failed or took too long.
        """
        try:
            done = subprocess.run(
                self.command(*arguments),
                input=stdin,
                capture_output=True,
                text=True,
                timeout=seconds,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise CommandError(
                f"kubectl {arguments[0]} took longer than {seconds:.0f} s", UNREACHABLE
            ) from None
        if done.returncode != 0:
            raise CommandError(
                done.stderr.strip().removeprefix("error: ").removeprefix("Error from server "),
                UNREACHABLE,
            )
        return done.stdout


@contextmanager
def connect(target: Target) -> Iterator[tuple[Http, str]]:
    """Connect to the cluster. Return the client and the namespace.

    Raises
    ------
    CommandError
        kubectl, the kubeconfig or the context was not found, or the proxy does not start.
    """
    program = shutil.which("kubectl")
    if program is None:
        raise CommandError("kubectl was not found on PATH", USAGE)
    context, namespace = _context(program, target)
    # Mode 0700.
    with tempfile.TemporaryDirectory(prefix="fedjob-", ignore_cleanup_errors=True) as folder:
        socket = Path(folder) / "api"
        with _proxy(program, target, socket):
            yield Http(socket, context), namespace


def _context(program: str, target: Target) -> tuple[str, str]:
    """Return the names of context and namespace."""
    if target.kubeconfig is not None and not target.kubeconfig.is_file():
        raise CommandError(f"--kubeconfig: file {target.kubeconfig} not found", USAGE)
    command = [program, "config", "view", "--minify", "--output=json", *target.flags]
    try:
        view = subprocess.run(
            command, capture_output=True, text=True, timeout=_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        raise CommandError(
            f"kubectl took longer than {_SECONDS} s to read its configuration", USAGE
        ) from None
    if view.returncode != 0:
        raise CommandError(_no_context(target, view.stderr), USAGE)
    config: dict[str, Any] = json.loads(view.stdout)
    entries = config.get("contexts") or [{}]
    entry = entries[0]
    return str(entry.get("name", "")), target.namespace or (entry.get("context") or {}).get(
        "namespace"
    ) or "default"


def _no_context(target: Target, message: str) -> str:
    where = target.kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config"
    if target.context is not None:
        return (
            f'--context: context "{target.context}" not found in {where}; `kubectl config '
            "get-contexts` lists them"
        )
    if "current-context" in message:
        return (
            f"no cluster selected: {where} does not exist or has no current context; select one "
            "with `kubectl config use-context NAME`, or on EKS with `aws eks update-kubeconfig "
            "--name CLUSTER`"
        )
    return f"kubectl cannot read its configuration: {message.strip().removeprefix('error: ')}"


@contextmanager
def _proxy(program: str, target: Target, socket: Path) -> Iterator[None]:
    command = [
        program,
        "proxy",
        f"--unix-socket={socket}",
        "--reject-methods=POST,PUT,PATCH,DELETE",
        *target.flags,
    ]
    with serving(command, "proxy", _SERVING):
        yield


@contextmanager
def serving(command: Sequence[str], name: str, ready: str) -> Iterator[tuple[int, str]]:
    """Run a kubectl command that serves until the end of the block.

    Return the descriptor of its output, and the first line.

    Raises
    ------
    CommandError
        Its first line does not begin with ``ready``.
    """
    with tempfile.TemporaryFile() as errors, _guarded(command, errors.fileno()) as guard:
        assert guard.stdout is not None
        readable, _, _ = select.select([guard.stdout], [], [], _SECONDS)
        first = guard.stdout.readline().decode(errors="replace") if readable else ""
        if not first.startswith(ready):
            errors.seek(0)
            raise CommandError(
                (
                    f"kubectl {name} does not start: "
                    f"{errors.read().decode(errors='replace').strip() or 'no message'}"
                ),
                UNREACHABLE,
            )
        yield guard.stdout.fileno(), first


@contextmanager
def _guarded(command: Sequence[str], errors: int) -> Iterator[subprocess.Popen[bytes]]:
    guard = subprocess.Popen(
        ["/bin/sh", "-c", _GUARD, "fedjob", *command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=errors,
        bufsize=0,
    )
    assert guard.stdin is not None
    try:
        yield guard
    finally:
        guard.stdin.close()
        guard.wait(_SECONDS)
        if guard.stdout is not None:
            guard.stdout.close()
