"""``fedcore hub``: set up and run the server of a federation."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedcore.cli.hints import HintingCommand, HintingGroup
from fedcore.cli.job_command import reporting_errors, split_names
from fedcore.jobs.errors import as_job_error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore_studies.federation.invitation import Invitation
    from fedcore_studies.jobs.interface import SiteState

INVITATION = Path("federation.invitation")
_HUB = Path("hub")
_HubDir = Annotated[
    Path,
    typer.Option(envvar="FEDCORE_HUB_DIR", help="Directory with the hub's keys, sites and jobs."),
]

app = typer.Typer(
    cls=HintingGroup,
    no_args_is_help=True,
    help=(
        "Organize a federation without Kubernetes.\n\n"
        "A hub offers jobs to its sites, and runs those that they approve."
    ),
    epilog=(
        "Start with [bold]init[/bold] and [bold]serve[/bold], then add jobs with [bold]fedcore "
        "run --on hub[/bold]"
    ),
)


def print_invitation(
    invitation: Invitation, file: Path, names: Sequence[str], admit_command: str
) -> None:
    """Say what to do with a new invitation."""
    replies = " ".join(f"{name}.reply" for name in names)
    print(
        f"created {file} for {invitation.address}, with the fingerprint\n\n"
        f"  {invitation.fingerprint}\n\n"
        "Send it to the sites, and compare the fingerprint by phone. Each site runs\n\n"
        f"  fedcore site join {file} NAME\n\n"
        f"When you have their replies, run\n\n  {admit_command} {replies}"
    )


def print_sites(sites: Sequence[SiteState]) -> None:
    """Print a table of the sites, and below it what else is known about them."""
    from fedcore.reporting.views.terminal import align

    rows = [(site.name, site.state, site.fingerprint) for site in sites]
    notes = [f"{site.name}: {site.note}" for site in sites if site.note]
    notes += sorted(sentence for site in sites for sentence in site.studies)
    print(align([("SITE", "STATE", "FINGERPRINT"), *rows]), *notes, sep="\n", flush=True)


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
    from fedcore_studies.federation.hub.directory import HubDirectory

    names = split_names(sites)
    with reporting_errors(), as_job_error():
        invitation = HubDirectory(hub_dir).create(address, names, INVITATION)
    print_invitation(invitation, INVITATION, names, "fedcore hub serve")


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
            help="Port of the hub's page, on loopback. Default: 9464, or another free port.",
        ),
    ] = None,
    hub_dir: _HubDir = _HUB,
) -> None:
    """Run the hub until it is stopped.

    Its jobs continue when it is restarted, even after a crash.
    """
    from fedcore.jobs.messenger import TerminalMessenger
    from fedcore_studies.federation.hub.directory import HubDirectory
    from fedcore_studies.federation.hub.server import serve as serve_now
    from fedcore_studies.federation.invitation import Reply
    from fedcore_studies.jobs.hub.backend import HubBackend

    hub = HubDirectory(hub_dir)
    with reporting_errors(), as_job_error():
        valid_replies = []
        for path in replies or ():
            # A service repeats its first command line, long after a site may have been revoked.
            if hub.read().has_revoked(Reply.read(path)):
                print(
                    f"warning: ignoring {path}, because its site was removed or has a new key",
                    file=sys.stderr,
                )
            else:
                valid_replies.append(path)
        hub.admit(valid_replies)
        print_sites(HubBackend(hub_dir, TerminalMessenger()).sites())
        serve_now(hub_dir, host, port, page_port)


@app.command(
    cls=HintingCommand,
    epilog="Example: [bold]fedcore hub renew --address https://new.example.org:8470[/bold]",
)
def renew(
    *,
    address: Annotated[
        str | None, typer.Option(metavar="URL", help="New address, as https://HOST:PORT.")
    ] = None,
    new_key: Annotated[
        bool, typer.Option("--new-key", help="Also replace the keys of the hub and its jobs.")
    ] = False,
    hub_dir: _HubDir = _HUB,
) -> None:
    """Give a stopped hub a new certificate, address or key.

    Its sites, jobs and results stay. The sites have to join with the new invitation.
    """
    from fedcore_studies.federation.hub.directory import HubDirectory

    with reporting_errors(), as_job_error():
        invitation = HubDirectory(hub_dir).renew(address, INVITATION, new_key=new_key)
    print_invitation(invitation, INVITATION, invitation.sites, "fedcore hub serve")
