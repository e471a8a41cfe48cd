"""``kubectl_complete-fedjob``, which kubectl runs to complete the arguments of ``kubectl fedjob``.

Its arguments are the words so far, with the unfinished one last. It prints one candidate per line,
then ``:4``, which stops the shell from adding file names. If the cluster does not respond quickly,
there are no candidates.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

_NO_FILES = ":4"
_FILES = ":0"


def main() -> None:
    """Run the command ``kubectl_complete-fedjob``."""
    words = sys.argv[1:] or [""]
    print(*candidates(words[:-1], words[-1]), sep="\n")


def candidates(words: Sequence[str], unfinished: str) -> list[str]:
    """Return the lines to print."""
    import typer.main

    # Works for every shell, because kubectl talks to the shell.
    from typer._completion_classes import BashComplete

    from fedcore.cli.fedjob.main import build_app

    expects_path = words and words[-1] in {"--kubeconfig", "--project", "submit", "run", "admit"}
    if expects_path and not unfinished.startswith("-"):
        return [_FILES]
    completion = BashComplete(typer.main.get_command(build_app()), {}, "kubectl fedjob", "")
    lines = []
    for item in completion.get_completions(list(words), unfinished):
        lines.append(f"{item.value}\t{item.help}" if item.help else str(item.value))  # noqa: PERF401
    return [*lines, _NO_FILES]


if __name__ == "__main__":
    main()
