"""The command ``fedcore``. `fedcore.cli.commands` declares its subcommands."""

from __future__ import annotations

import copy
import os
import sys
from typing import TYPE_CHECKING, Annotated, ClassVar

import typer

from fedcore._util.installation import INSTALL_STUDIES
from fedcore.cli.commands import advanced, experiments, inspection, machines, models, train
from fedcore.cli.error_output import fail
from fedcore.cli.hints import HintingGroup
from fedcore.extension import find_extension
from fedcore.jobs.errors import JobError
from fedcore.protocol.format_number import StoredFormatError
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.cli.help import CliGroup

_EXAMPLES = (
    "Try the demo: [bold]fedcore run[/bold]\n\n"
    "Start a project: [bold]fedcore init my-project && fedcore run my-project[/bold]\n\n"
    "Use your images: [bold]fedcore run my-project --data 'hospitals/*'[/bold]\n\n"
    "Run it on Kubernetes: [bold]fedcore run my-project --on kubernetes[/bold]"
)


class _FedcoreGroup(HintingGroup):
    sections: ClassVar = {
        "Train": ("init", "validate", "run", "sweep", "stop", "resume"),
        "Inspect": ("list", "watch", "why", "logs", "report", "privacy"),
        "Use a model": ("evaluate", "export"),
        "Train on several machines": ("coordinator", "worker"),
        "Advanced": ("token", "crd"),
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


def _build_core() -> typer.Typer:
    summary = "Federated learning on this computer or on Kubernetes, from the same job file."
    program = create_app("fedcore", _FedcoreGroup, summary, _EXAMPLES)
    for section in (train, experiments, inspection, models, machines, advanced):
        program.registered_commands += section.app.registered_commands
    return program


def build_app() -> typer.Typer:
    """Return the program ``fedcore``, with the commands of studies if they are installed."""
    program = _build_core()
    extension = find_extension()
    if extension is None:
        program.info.epilog = (
            f"{_EXAMPLES}\n\nFor studies at several organizations, {INSTALL_STUDIES}."
        )
    else:
        extension.add_commands(program)
    return program


def main() -> None:
    """Run the command ``fedcore``."""
    # `unpack` replaces itself by another command, and leaves the tether to that.
    if sys.argv[1:2] != ["unpack"] and os.environ.pop("FEDCORE_TETHER", ""):
        from fedcore.supervision.tether import tether_this_process

        tether_this_process()
    # Building all the other commands would take each process of a job a tenth of a second, and a
    # command of the core need not load the extension.
    words = sys.argv[1:]
    program = _keep_only(_build_core(), words)
    try:
        if program is None:
            whole = build_app()
            program = _keep_only(whole, words) or whole
        start(program)
    except JobError as error:  # the extension is of another version
        sys.exit(fail(error))


def _keep_only(program: typer.Typer, words: Sequence[str]) -> typer.Typer | None:
    """Return a copy of a program with only the command that the words begin with, if any."""
    if not words:
        return None
    reduced = copy.copy(program)
    reduced.registered_groups = []
    reduced.registered_commands = [
        command
        for command in program.registered_commands
        if (command.name or getattr(command.callback, "__name__", "")) == words[0]
    ]
    for group in program.registered_groups:
        if group.name == words[0] and group.typer_instance is not None:
            subcommand = _keep_only(group.typer_instance, words[1:])
            if subcommand is not None:
                reduced.add_typer(subcommand, name=group.name)
    return reduced if reduced.registered_commands or reduced.registered_groups else None


def start(program: typer.Typer) -> None:
    """Run a program with the arguments of this process."""
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")  # the terminal may not be able to print ● and ✔
    try:
        program(prog_name=program.info.name)
    except StoredFormatError as error:  # any command may come across something that is stored
        sys.exit(fail(error))


def __getattr__(name: str) -> typer.Typer:
    """Build ``app`` only for those who import it, because that loads the extension."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return build_app()


if __name__ == "__main__":
    main()
