"""Ask kubectl for the names that the shell can complete. Without a quick answer, there are none."""

from __future__ import annotations

import subprocess

import typer  # noqa: TC002 - typer reads the annotations

_SECONDS = 5


def complete_jobs(context: typer.Context) -> list[str]:
    """Return the names of the jobs in the namespace."""
    return _names(context, "get", "federatedjobs.fedcore.dev")


def complete_namespaces(context: typer.Context) -> list[str]:
    """Return the namespaces of the cluster, if the user may list them."""
    return _names(context, "get", "namespaces")


def complete_contexts(context: typer.Context) -> list[str]:
    """Return the contexts of the kubeconfig."""
    return _names(context, "config", "get-contexts")


def _names(context: typer.Context, verb: str, noun: str) -> list[str]:
    place = context.params.get("on") or getattr(context.command, "default_place", None)
    if place != "kubernetes":
        return []
    command = ["kubectl", verb, noun, "--output=name"]
    typed = [flag for flag in ("namespace", "context", "kubeconfig") if context.params.get(flag)]
    command += [f"--{flag}={context.params[flag]}" for flag in typed]
    try:
        output = subprocess.check_output(
            command, stderr=subprocess.DEVNULL, text=True, timeout=_SECONDS
        )
    except (OSError, subprocess.SubprocessError):
        return []
    if verb == "config":  # the name of a context may contain a slash
        return output.split()
    return [line.partition("/")[2] for line in output.split()]  # each is KIND/NAME
