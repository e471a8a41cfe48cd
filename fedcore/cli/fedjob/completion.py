"""``kubectl_complete-fedjob``, which kubectl runs to complete the arguments of ``kubectl fedjob``.

Its arguments are the words so far, with the unfinished one last. It prints one candidate per line,
then ``:4``, which stops the shell from adding file names. If the cluster does not respond quickly,
there are no candidates.
"""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_NO_FILES = ":4"
_FILES = ":0"
_SECONDS = 5


def main() -> None:
    """Run the command ``kubectl_complete-fedjob``."""
    words = sys.argv[1:] or [""]
    print(*candidates(words[:-1], words[-1]), sep="\n")


def candidates(words: Sequence[str], unfinished: str) -> list[str]:
    """Return the lines to print."""
    import typer.main

    # Works for every shell, because kubectl talks to the shell.
    from typer._completion_classes import BashComplete

    from fedcore.cli.fedjob.main import app

    if words and words[-1] in {"--kubeconfig", "submit"} and not unfinished.startswith("-"):
        return [_FILES]
    completion = BashComplete(typer.main.get_command(app), {}, "kubectl fedjob", "")
    found = completion.get_completions(list(words), unfinished)
    return [
        *(f"{one.value}\t{one.help}" if one.help else str(one.value) for one in found),
        _NO_FILES,
    ]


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


if __name__ == "__main__":
    main()
