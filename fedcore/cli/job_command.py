"""The commands that work at several places, and the options that they share.

Each gets ``--on`` and the options that locate a place. An option that is listed in the help panel
of one place is refused at all others, so a command need not check that itself.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path  # noqa: TC003 - typer reads the annotations
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from fedcore.cli.completion import complete_contexts, complete_jobs, complete_namespaces
from fedcore.cli.help import HUB
from fedcore.cli.hints import HintingCommand
from fedcore.jobs.errors import JobError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.jobs.interface import JobHandle

LOCAL = "With --on local"
CLUSTER = "With --on kubernetes"
PANEL_PLACES = {LOCAL: "local", HUB: "hub", CLUSTER: "kubernetes"}

JobName = Annotated[
    str | None,
    typer.Argument(
        metavar="JOB",
        help="Run directory, or name of a job. Default on this computer: the newest.",
        autocompletion=complete_jobs,
    ),
]
Assignments = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="PATH=VALUE",
        help="Set any field of the job, for example spec.quorum.percent=100. Repeatable.",
    ),
]
Detach = Annotated[
    bool,
    typer.Option(
        "--detach", "-d", help="Print the job's name and return, instead of following it."
    ),
]
_UPLOAD_DATA_HELP = (
    "Send files that look like data or trained models without asking. Without a terminal, a "
    "project with such files is refused otherwise."
)
UploadData = Annotated[bool, typer.Option("--upload-data", help=_UPLOAD_DATA_HELP)]
UploadDataToCluster = Annotated[
    bool, typer.Option("--upload-data", rich_help_panel=CLUSTER, help=_UPLOAD_DATA_HELP)
]
LogFormat = Annotated[
    Literal["text", "json"],
    typer.Option(envvar="FEDCORE_LOG_FORMAT", metavar="text|json", help="Format of the progress."),
]
Best = Annotated[
    bool,
    typer.Option("--best", help="Use the model with the best main metric instead of the last one."),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]


def _declare_place_options(
    on: Annotated[
        Literal["local", "hub", "kubernetes"] | None,
        typer.Option(
            metavar="local|hub|kubernetes",
            help="Where the job runs. No cluster is contacted without this.",
        ),
    ] = None,
    hub_dir: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            rich_help_panel=HUB,
            help="Directory of the hub. Default: $FEDCORE_HUB_DIR, or hub.",
        ),
    ] = None,
    namespace: Annotated[
        str | None,
        typer.Option(
            "--namespace",
            "-n",
            metavar="NAME",
            rich_help_panel=CLUSTER,
            help="Namespace. Default: the context's namespace.",
            autocompletion=complete_namespaces,
        ),
    ] = None,
    context: Annotated[
        str | None,
        typer.Option(
            "--context",
            metavar="NAME",
            rich_help_panel=CLUSTER,
            help="Kubeconfig context. Default: the current one.",
            autocompletion=complete_contexts,
        ),
    ] = None,
    kubeconfig: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            rich_help_panel=CLUSTER,
            help="Kubeconfig file. Default: $KUBECONFIG, or ~/.kube/config.",
        ),
    ] = None,
) -> None:
    """Declare the fields of `fedcore.jobs.places.Place` as options."""


@cache
def _place_options() -> list[Any]:
    holder = typer.Typer(add_completion=False)
    holder.command()(_declare_place_options)
    return typer.main.get_command(holder).params


class JobCommand(HintingCommand):
    """A command with ``--on``. Its function finds the fields of the place in ``context.obj``."""

    default_place: str | None = None
    program = "fedcore"

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.params += _place_options()

    def invoke(self, ctx: Any) -> Any:
        """Refuse the options of other places, and run the command."""
        # The command's function has no parameters for the options of the place.
        place = {option.name: ctx.params.pop(option.name, None) for option in _place_options()}
        place["on"] = place["on"] or self.default_place
        ctx.obj = place | {"program": self.program}
        self._refuse_options_of_other_places(ctx, place["on"] or "local")

        with reporting_errors(), ExitStack() as stack:
            # A command that is terminated may have to delete what it has half created.
            if place["on"] == "kubernetes":
                from fedcore.supervision.signals import interruptible

                stack.enter_context(interruptible())
            return super().invoke(ctx)

    def _refuse_options_of_other_places(self, ctx: Any, place: str) -> None:
        for option in self.params:
            needed_place = PANEL_PLACES.get(getattr(option, "rich_help_panel", ""))
            # An environment variable may be set for other commands, so it is not refused.
            is_typed = ctx.get_parameter_source(option.name).name == "COMMANDLINE"
            if is_typed and needed_place not in {None, place}:
                raise typer.BadParameter(f"it needs --on {needed_place}", param_hint=option.opts[0])


@contextmanager
def reporting_errors() -> Iterator[None]:
    """End the command with the message and the exit code of a `JobError`."""
    try:
        yield
    except JobError as error:
        print(*error.problems, f"error: {error.message}", sep="\n", file=sys.stderr)
        raise typer.Exit(error.exit_code) from None


@contextmanager
def open_backend(
    context: typer.Context, log_format: str = "text", *, detach: bool = False
) -> Iterator[Any]:
    """Yield the backend of the command's place.

    It is untyped, because some options call methods that only one backend has.
    """
    from fedcore.jobs.messenger import TerminalMessenger
    from fedcore.jobs.places import Place

    with Place(**context.obj).connect(TerminalMessenger(log_format), detach=detach) as backend:
        yield backend


@contextmanager
def open_job(
    context: typer.Context, name: str | None, log_format: str = "text", *, detach: bool = False
) -> Iterator[JobHandle]:
    """Yield the job that the command names."""
    from fedcore.jobs.local.runs import check_place

    name = name or default_job_name(context)
    check_place(name, context.obj["on"])
    with open_backend(context, log_format, detach=detach) as backend:
        yield backend.find(name)


def default_job_name(context: typer.Context) -> str:
    """Return which job is meant if the command names none."""
    # The newest job of a namespace may be somebody else's.
    if context.obj["on"] == "kubernetes":
        raise typer.BadParameter("name a job of the cluster, or latest", param_hint="JOB")
    return "latest"


def split_names(text: str) -> tuple[str, ...]:
    """Return the names in a list that is separated by commas."""
    return tuple(text.replace(",", " ").split())
