"""The commands for the organizer of a federation, and those for tables."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated, Any

import typer

from fedcore.cli.commands.models import FinishedModel  # noqa: TC001 - typer reads the annotations
from fedcore.cli.hints import HintingCommand
from fedcore.cli.job_command import CLUSTER, Best, JobCommand, open_backend, split_names
from fedcore_studies.cli import hub, site
from fedcore_studies.cli.hub import INVITATION, print_invitation, print_sites

_SECTION = "Studies at several organizations"

app = typer.Typer()


class _SitesCommand(JobCommand):
    default_place = "hub"

    def invoke(self, ctx: Any) -> Any:
        if ctx.params.get("on") == "local":
            raise typer.BadParameter("only a hub or a cluster has sites", ctx, param_hint="--on")
        return super().invoke(ctx)


_Invitation = Annotated[
    Path, typer.Option(rich_help_panel=CLUSTER, help="File with the invitation.")
]


@app.command(cls=_SitesCommand, epilog="Example: [bold]fedcore sites[/bold]")
def sites(context: typer.Context) -> None:
    """List the sites and their fingerprints."""
    with open_backend(context) as backend:
        print_sites(backend.sites())


@app.command(cls=_SitesCommand, epilog="Example: [bold]fedcore invite hospital-d[/bold]")
def invite(
    context: typer.Context,
    names: Annotated[str, typer.Argument(metavar="NAME,NAME", help="Names of the sites.")],
    *,
    invitation: _Invitation = INVITATION,
    address: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            rich_help_panel=CLUSTER,
            help="Address at which sites reach the gateway. Default: its gateway.host.",
        ),
    ] = None,
    ca_file: Annotated[
        Path | None,
        typer.Option(
            rich_help_panel=CLUSTER,
            help="CA that issued the gateway's certificate, if it is not a public CA.",
        ),
    ] = None,
    gateway_namespace: Annotated[
        str, typer.Option(rich_help_panel=CLUSTER, help="Namespace in which FedCore is installed.")
    ] = "fedcore-system",
) -> None:
    """Write the invitation with which sites join.

    The sites that have joined do not need it.
    """
    invited = split_names(names)
    gateway = {}
    if context.obj["on"] == "kubernetes":
        gateway = {"address": address, "ca_file": ca_file, "gateway_namespace": gateway_namespace}
    with open_backend(context) as backend:
        written = backend.invite(invited, invitation, **gateway)

    print_invitation(written, invitation, invited, _admit_command(context, invitation))


def _admit_command(context: typer.Context, invitation: Path) -> str:
    """Return the command that admits replies, with the place and the file that the user typed."""
    values = context.obj | {"invitation": invitation}
    words = ["admit"]
    for name in ("on", "hub_dir", "namespace", "context", "kubeconfig", "invitation"):
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE":
            words += [f"--{name.replace('_', '-')}", str(values[name])]
    return f"{context.obj['program']} {shlex.join(words)}"


@app.command(cls=_SitesCommand, epilog="Example: [bold]fedcore admit hospital-d.reply[/bold]")
def admit(
    context: typer.Context,
    replies: Annotated[
        list[Path],
        typer.Argument(metavar="REPLY", help="Reply files written by fedcore site join."),
    ],
    *,
    replace: Annotated[
        bool, typer.Option("--replace", help="Accept a site's new key, and lock out its old one.")
    ] = False,
    invitation: _Invitation = INVITATION,
) -> None:
    """Admit sites by accepting their replies.

    Compare each fingerprint with its site by phone. Nothing has to be restarted.
    """
    with open_backend(context) as backend:
        # A hub remembers its invitations, but a cluster does not.
        if context.obj["on"] == "kubernetes":
            backend.admit(replies, replace=replace, invitation=invitation)
        else:
            backend.admit(replies, replace=replace)
        print_sites(backend.sites())


@app.command(cls=_SitesCommand, epilog="Example: [bold]fedcore revoke hospital-d[/bold]")
def revoke(
    context: typer.Context, name: Annotated[str, typer.Argument(help="Name of the site.")]
) -> None:
    """Lock a site out of all jobs.

    Jobs that can do without the site continue, and the others wait.
    """
    with open_backend(context) as backend:
        backend.revoke(name)
        print_sites(backend.sites())


@app.command(
    cls=HintingCommand,
    epilog=(
        "Examples: [bold]fedcore stats patients.csv[/bold]  ·  [bold]fedcore stats a.csv b.csv "
        "--codebook[/bold]"
    ),
)
def stats(
    *,
    paths: Annotated[
        list[str],
        typer.Argument(metavar="PATH", help="Tables: CSV or Parquet files, or folders of them."),
    ],
    person: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN", help="Column that identifies a person. Default: each row is a person."
        ),
    ] = None,
    codebook: Annotated[
        bool, typer.Option("--codebook", help="Print a draft of their codebook instead.")
    ] = False,
) -> None:
    """Summarize the columns of tables.

    Shows counts, means and quartiles of tables on this machine. Nothing is suppressed.

    Exit codes: 0 shown, 2 a table cannot be used.
    """
    from fedcore_studies.cli.stats import stats as show_stats

    raise typer.Exit(show_stats(paths, person=person, as_codebook=codebook))


@app.command(
    cls=HintingCommand,
    epilog=(
        "Example: [bold]fedcore predict latest new-patients.csv --keep patient_id -o "
        "risks.csv[/bold]"
    ),
)
def predict(
    run: FinishedModel,
    table: Annotated[
        Path, typer.Argument(metavar="TABLE", help="CSV or Parquet file, or a folder of them.")
    ],
    *,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output", "-o", help="CSV or Parquet file to write. Default: standard output."
        ),
    ] = None,
    keep: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN", help="Copy a column, such as an ID, to the output. Repeatable."
        ),
    ] = None,
    best: Best = False,
) -> None:
    """Apply a finished model to a table.

    Works for regressions, boosting and table networks, with the same preprocessing as in training.
    If NAME.csv has other names, codes or units than the model's codebook, map them in
    NAME.mapping.yaml beside it.

    Exit codes: 0 written, 2 there is no such model, or the table does not fit it.
    """
    from fedcore_studies.cli.predict import predict as predict_now

    raise typer.Exit(predict_now(run, table, output, best=best, keep=keep or ()))


def add_commands(program: typer.Typer) -> None:
    """Add all commands of studies to a program, in one section of its help."""
    for command in app.registered_commands:
        command.rich_help_panel = _SECTION
    program.registered_commands += app.registered_commands
    program.add_typer(hub.app, name="hub", rich_help_panel=_SECTION)
    program.add_typer(site.app, name="site", rich_help_panel=_SECTION)
