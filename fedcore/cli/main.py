"""The command ``fedcore``. `fedcore.cli.commands` declares its subcommands."""

from __future__ import annotations

import copy
import os
import sys
from typing import TYPE_CHECKING, Annotated, ClassVar

import typer

from fedcore.cli import hub, site
from fedcore.cli.commands import advanced, experiments, inspection, models, organizations, train
from fedcore.cli.hints import HintingGroup
from fedcore.version import build_version

if TYPE_CHECKING:
    from fedcore.cli.help import CliGroup

_STARTED_OFTEN = {"run", "coordinator", "worker", "strategy"}


class _FedcoreGroup(HintingGroup):
    sections: ClassVar = {
        "Train": ("init", "validate", "run", "sweep", "stop", "resume"),
        "Inspect": ("list", "watch", "why", "logs", "report"),
        "Use a model": ("predict", "evaluate", "export"),
        "Several organizations": (
            "hub",
            "sites",
            "invite",
            "admit",
            "revoke",
            "site",
            "stats",
            "privacy",
        ),
        "Advanced": ("coordinator", "worker", "token", "crd"),
    }


def create_app(name: str, group: type[CliGroup], summary: str, epilog: str) -> typer.Typer:
    """Return a program with ``--help`` and ``--version``, and no commands yet."""
    program = typer.Typer(
        name=name,
        cls=group,
        help=summary,
        epilog=epilog,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        add_completion=name == "fedcore",  # kubectl completes the words of its plugins
        context_settings={"help_option_names": ["-h", "--help"]},
        rich_markup_mode="rich",
    )
    program.callback()(_declare_version)
    return program


def _show_version(context: typer.Context, is_asked: bool) -> None:  # noqa: FBT001 - typer's form
    if is_asked:
        print(str(context.command.name).replace(" ", "-"), build_version())
        raise typer.Exit


def _declare_version(
    *,
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_show_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    pass


app = create_app(
    "fedcore",
    _FedcoreGroup,
    "Federated learning on this computer, at a hub or on Kubernetes, from the same job file.",
    "Try the demo: [bold]fedcore run[/bold]\n\n"
    "Start a project: [bold]fedcore init my-project && fedcore run my-project[/bold]\n\n"
    "Run it on Kubernetes: [bold]fedcore run my-project --on kubernetes[/bold]",
)
for section in (train, experiments, inspection, models, organizations, advanced):
    app.registered_commands += section.app.registered_commands
app.add_typer(hub.app, name="hub")
app.add_typer(site.app, name="site")


def main() -> None:
    """Run the command ``fedcore``."""
    # `unpack` replaces itself by another command, and leaves the tether to that.
    if sys.argv[1:2] != ["unpack"] and os.environ.pop("FEDCORE_TETHER", ""):
        from fedcore.supervision.tether import tether_this_process

        tether_this_process()
    # Building all the other commands would take each process of a job a tenth of a second.
    match sys.argv[1:]:
        case [name, *_] if name in _STARTED_OFTEN:
            program = _with_only(app, name)
        case ["site", "trial", *_]:
            program = _with_only(app, "site")
            program.add_typer(_with_only(site.app, "trial"), name="site")
        case _:
            program = app
    start(program)


def _with_only(program: typer.Typer, name: str) -> typer.Typer:
    """Return a copy of a program without its groups and its other commands."""
    reduced = copy.copy(program)
    reduced.registered_groups = []
    reduced.registered_commands = [
        command
        for command in program.registered_commands
        if command.callback.__name__ == name  # type: ignore[union-attr]
    ]
    return reduced


def start(program: typer.Typer) -> None:
    """Run a program with the arguments of this process."""
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")  # the terminal may not be able to print ● and ✔
    program(prog_name=program.info.name)


if __name__ == "__main__":
    main()
