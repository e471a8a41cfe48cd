"""The command ``kubectl-fedjob``, which kubectl runs as ``kubectl fedjob``.

It has those commands of ``fedcore`` that take ``--on``, with that option set to ``kubernetes``.
"""

from __future__ import annotations

import copy
import sys
from typing import TYPE_CHECKING, Any, ClassVar

from fedcore.cli import main as fedcore
from fedcore.cli.error_output import fail
from fedcore.cli.help import CliGroup
from fedcore.cli.job_command import CLUSTER, PANEL_PLACES, JobCommand
from fedcore.jobs.errors import JobError

if TYPE_CHECKING:
    import typer

_PROGRAM = "kubectl fedjob"


class _FedjobGroup(CliGroup):
    sections: ClassVar = {
        "Train": ("submit", "sweep", "stop", "resume", "evaluate"),
        "Inspect": ("list", "watch", "why", "logs", "report"),
    }

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        for command in self.commands.values():
            _restrict_to_cluster(command)
        # `kubectl run` means something else, so `run` is listed under another name.
        submit = self.commands["submit"] = copy.copy(self.commands["run"])
        submit.name = "submit"
        self.commands["run"].hidden = True


def _restrict_to_cluster(command: Any) -> None:
    command.default_place = "kubernetes"
    command.program = _PROGRAM
    command.epilog = None  # its examples are those of `fedcore`
    options = []
    for option in map(copy.copy, command.params):
        panel = getattr(option, "rich_help_panel", None)
        if panel == CLUSTER:
            option.rich_help_panel = None
        elif panel in PANEL_PLACES:
            option.hidden = True
        if option.name != "on":
            options.append(option)
    command.params = options


def build_app() -> typer.Typer:
    """Return the program ``kubectl fedjob``."""
    program = fedcore.create_app(
        _PROGRAM,
        _FedjobGroup,
        "Run and control FedCore jobs on a cluster.",
        "First steps: [bold]kubectl fedjob submit FOLDER[/bold]  ·  [bold]kubectl fedjob report "
        "JOB[/bold]  ·  if something is wrong, [bold]kubectl fedjob why JOB[/bold]",
    )
    program.registered_commands = [
        command
        for command in fedcore.build_app().registered_commands
        if issubclass(command.cls or object, JobCommand)
    ]
    return program


def main() -> None:
    """Run the command ``kubectl-fedjob``."""
    try:
        program = build_app()
    except JobError as error:  # the extension is of another version
        sys.exit(fail(error))
    fedcore.start(program)


if __name__ == "__main__":
    main()
