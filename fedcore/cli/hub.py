"""``fedcore hub`` and ``fedcore submit``: commands for the organizer of a federation."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar

import typer

from fedcore.cli.help import CliGroup
from fedcore.cli.hints import HintingCommand
from fedcore.cli.repeated_options import parse_assignments

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.federation.hub.directory import HubDirectory
    from fedcore.federation.invitation import Invitation

_USAGE = 2
_HUB, _INVITATION = Path("hub"), Path("federation.invitation")
_HubDir = Annotated[
    Path,
    typer.Option(envvar="FEDCORE_HUB_DIR", help="Directory with the hub's keys, sites and jobs."),
]
_Detach = Annotated[
    bool,
    typer.Option(
        "--detach", "-d", help="Print the job's directory and return, instead of following the job."
    ),
]


class _HubGroup(CliGroup):
    sections: ClassVar = {
        "Set up a hub": ("init", "serve"),
        "Sites": ("sites", "invite", "admit", "remove"),
        "Jobs": ("resume",),
    }


app = typer.Typer(
    cls=_HubGroup,
    no_args_is_help=True,
    help=(
        "Organize a federation without Kubernetes.\n\n"
        "A hub offers jobs to its sites, and runs those that they approve."
    ),
    epilog=(
        "Start with [bold]init[/bold] and [bold]serve[/bold], then add jobs with [bold]fedcore "
        "submit[/bold]"
    ),
)


@contextmanager
def reporting_errors() -> Iterator[None]:
    """Exit with a message if the hub's directory or an argument cannot be used."""
    try:
        yield
    except BrokenPipeError:  # typer handles it
        raise
    except (ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        raise typer.Exit(_USAGE) from None


@contextmanager
def _opening(path: Path) -> Iterator[HubDirectory]:
    from fedcore.federation.hub.directory import HubDirectory

    with reporting_errors():
        yield HubDirectory(path)


def _split(names: str) -> list[str]:
    return [name.strip() for name in names.split(",") if name.strip()]


def _show_invitation(invitation: Invitation, names: list[str], command: str) -> None:
    print(f"created {_INVITATION}, with the fingerprint\n\n  {invitation.fingerprint}\n")
    print(
        "Send it to the sites, and compare the fingerprint by phone. Each site runs\n\n"
        f"  fedcore site join {_INVITATION} NAME\n"
    )
    print(
        "When you have their replies, run\n\n"
        f"  fedcore hub {command} {' '.join(f'{name}.reply' for name in names)}"
    )


def _show_sites(hub: HubDirectory) -> None:
    from fedcore.protocol.auth.keys import show_fingerprint
    from fedcore.reporting.views.terminal import align

    rows, server = [("SITE", "STATE", "FINGERPRINT")], hub.read_server()
    for name, site in hub.read().sites.items():
        joined = (
            "joined"
            if server is None
            else "connected"
            if name in server.connected
            else "not connected"
        )
        state = {"invited": "no reply yet", "joined": joined, "removed": "removed"}[site.state]
        rows.append((name, state, show_fingerprint(site.key) if site.key else ""))
    print(align(rows), flush=True)


@app.command(
    cls=HintingCommand,
    epilog=(
        "Example: [bold]fedcore hub init --address https://fl.example.org:8470 --sites a,b,c[/bold]"
    ),
)
def init(
    *,
    address: Annotated[
        str,
        typer.Option(
            metavar="URL", help="Address at which sites reach this machine, as https://HOST:PORT."
        ),
    ],
    sites: Annotated[str, typer.Option(metavar="NAME,NAME", help="Names of the sites.")],
    hub_dir: _HubDir = _HUB,
) -> None:
    """Create a hub, and the invitation for its sites.

    The invitation contains no secret. Keep the hub's directory private, and back it up.
    """
    with _opening(hub_dir) as hub:
        _show_invitation(hub.create(address, _split(sites), _INVITATION), _split(sites), "serve")


@app.command(
    cls=HintingCommand, epilog="Example: [bold]fedcore hub serve a.reply b.reply c.reply[/bold]"
)
def serve(
    replies: Annotated[
        list[Path] | None,
        typer.Argument(metavar="REPLY", help="Replies to admit first. Needed only once."),
    ] = None,
    *,
    host: Annotated[
        str | None,
        typer.Option(
            envvar="FEDCORE_HOST",
            help="Address to listen on. Default: all interfaces, or loopback for localhost.",
        ),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            min=1, max=65535, help="Port to listen on. Default: the port in the hub's address."
        ),
    ] = None,
    page_port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=65535,
            help="Port of the live page, on loopback. Default: 9464, or another free port.",
        ),
    ] = None,
    hub_dir: _HubDir = _HUB,
) -> None:
    """Run the hub until it is stopped.

    Its jobs continue when it is restarted, even after a crash.
    """
    from fedcore.federation.hub.server import serve as serve_now
    from fedcore.federation.invitation import Reply

    with _opening(hub_dir) as hub:
        revoked = [path for path in replies or () if hub.read().has_revoked(Reply.read(path))]
        for path in revoked:  # a service repeats its first command line
            print(
                f"warning: ignoring {path}, because its site was removed or has a new key",
                file=sys.stderr,
            )
        hub.admit([path for path in replies or () if path not in revoked])
        _show_sites(hub)
        serve_now(hub_dir, host, port, page_port)


@app.command("sites", cls=HintingCommand, epilog="Example: [bold]fedcore hub sites[/bold]")
def list_sites(*, hub_dir: _HubDir = _HUB) -> None:
    """List the sites and their fingerprints."""
    with _opening(hub_dir) as hub:
        _show_sites(hub)


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore hub invite hospital-d[/bold]")
def invite(
    sites: Annotated[str, typer.Argument(metavar="NAME,NAME", help="Names of the sites.")],
    *,
    hub_dir: _HubDir = _HUB,
) -> None:
    """Invite more sites.

    Writes a new invitation. The sites that have joined do not need it.
    """
    with _opening(hub_dir) as hub:
        _show_invitation(hub.invite(_split(sites), _INVITATION), _split(sites), "admit")


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore hub admit hospital-d.reply[/bold]")
def admit(
    replies: Annotated[
        list[Path],
        typer.Argument(metavar="REPLY", help="Reply files written by fedcore site join."),
    ],
    *,
    replace: Annotated[
        bool, typer.Option("--replace", help="Accept a site's new key, and lock out its old one.")
    ] = False,
    hub_dir: _HubDir = _HUB,
) -> None:
    """Admit sites by accepting their replies.

    Compare each fingerprint with the site by phone. You do not need to restart the hub.
    """
    with _opening(hub_dir) as hub:
        hub.admit(replies, replace=replace)
        _show_sites(hub)


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore hub remove hospital-d[/bold]")
def remove(
    name: Annotated[str, typer.Argument(help="Name of the site.")], *, hub_dir: _HubDir = _HUB
) -> None:
    """Lock a site out of the hub and its jobs.

    Jobs that can do without the site continue, and the others wait. To undo this, invite and admit
    the site again.
    """
    with _opening(hub_dir) as hub:
        hub.remove(name)
        _show_sites(hub)


@app.command(
    cls=HintingCommand, epilog="Example: [bold]fedcore hub resume my-project --rounds 50[/bold]"
)
def resume(
    job: Annotated[str, typer.Argument(help="Name, ID or directory of the job.")],
    *,
    rounds: Annotated[
        int | None,
        typer.Option(min=1, help="New total number of rounds. The sites have to approve it."),
    ] = None,
    detach: _Detach = False,
) -> None:
    """Continue a job from its latest checkpoint.

    Works for failed and stopped jobs. To continue a job that succeeded, increase --rounds.
    """
    from fedcore.jobs.hub import backend as hub_jobs

    with reporting_errors():
        raise typer.Exit(hub_jobs.resume(job, rounds, detach=detach))


def submit(
    project: Annotated[
        Path,
        typer.Argument(
            metavar="FOLDER",
            help="Folder containing job.yaml, or a job file in the project's folder.",
        ),
    ],
    *,
    sites: Annotated[
        str,
        typer.Option(
            metavar="NAME,NAME", help="Sites that train. Default: all except the validation sites."
        ),
    ] = "",
    validation_sites: Annotated[
        str, typer.Option(metavar="NAME,NAME", help="Sites that only evaluate the model.")
    ] = "",
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="PATH=VALUE",
            help="Set any field of the job, as with fedcore run. Repeatable.",
        ),
    ] = None,
    detach: _Detach = False,
    hub_dir: _HubDir = _HUB,
) -> None:
    """Offer a job to the sites of your hub.

    Checks the job, takes a snapshot of the project, and follows the job until it ends. Ctrl-C stops
    following without affecting the job.

    Exit codes: the same as for fedcore run.
    """
    from fedcore.jobs.hub import backend as hub_jobs

    with _opening(hub_dir) as hub:
        job = hub_jobs.submit(
            hub, project, parse_assignments(assignments), _split(sites), _split(validation_sites)
        )
        raise typer.Exit(hub_jobs.attach(job, detach=detach))
