"""Ask kubectl for the names that the shell can complete. Without a quick answer, there are none."""

from __future__ import annotations

import subprocess
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

_SECONDS = 5


def job_names(namespace: str | None, context: str | None, kubeconfig: Path | None) -> list[str]:
    """Return the names of the jobs in the namespace."""
    where = [] if namespace is None else [f"--namespace={namespace}"]
    return _kubectl(
        "get",
        "federatedjobs.fedcore.dev",
        "--output=name",
        *where,
        context=context,
        kubeconfig=kubeconfig,
    )


def namespace_names(context: str | None, kubeconfig: Path | None) -> list[str]:
    """Return the namespaces of the cluster, if the user may list them."""
    return _kubectl("get", "namespaces", "--output=name", context=context, kubeconfig=kubeconfig)


def context_names(kubeconfig: Path | None) -> list[str]:
    """Return the contexts of the kubeconfig."""
    return _kubectl("config", "get-contexts", "--output=name", context=None, kubeconfig=kubeconfig)


def _kubectl(*arguments: str, context: str | None, kubeconfig: Path | None) -> list[str]:
    flags = [] if kubeconfig is None else [f"--kubeconfig={kubeconfig}"]
    flags += [] if context is None else [f"--context={context}"]
    try:
        done = subprocess.run(
            ["kubectl", *arguments, *flags],
            capture_output=True,
            text=True,
            timeout=_SECONDS,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return []
    kinds = arguments[0] == "get"  # the names of contexts may contain a slash
    return [line.partition("/")[2] if kinds else line for line in done.stdout.split()]
