"""``fedcore site``: commands for an organization that participates in cross-silo jobs."""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import typer

from fedcore.cli.help import CliGroup
from fedcore.cli.hints import HintingCommand

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from fedcore.sites.runner import SiteSettings
    from fedcore.spec import Site, Spec

_USAGE = 2
_ASK_SECONDS = 0.5


class _SiteGroup(CliGroup):
    sections: ClassVar = {
        "Organize a job": ("invite", "admit", "serve"),
        "Take part in a job": ("join", "check", "run", "jobs", "approve", "release", "report"),
        "Advanced": ("init", "coordinator", "unit"),
    }


app = typer.Typer(
    cls=_SiteGroup,
    no_args_is_help=True,
    help="Organize a job with other organizations, or take part in one.\n\n"
    "A site is an organization that keeps its data on its own machines. Sites connect to the organizer's hub, which offers them jobs. "
    "Each site has its own key, and a policy file that says what it allows.",
    epilog="Organizer: [bold]invite[/bold], then [bold]serve[/bold]  ·  Site: [bold]join[/bold], then [bold]run --ask[/bold]",
)


@contextmanager
def _reporting() -> Iterator[None]:
    """Exit with the error's message if one is raised."""
    try:
        yield
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        raise typer.Exit(_USAGE) from None


_HubDir = Annotated[Path, typer.Option("--hub-dir", help="Directory with the hub's keys and its job.")]
_Replace = Annotated[bool, typer.Option("--replace", help="Accept a new key for a site that has one already.")]
_HUB = Path("hub")


@app.command(
    cls=HintingCommand, epilog="Example: [bold]fedcore site invite study --address https://fl.example.org:8470 --sites a,b,c[/bold]"
)
def invite(
    *,
    job: Annotated[Path, typer.Argument(metavar="JOB.yaml", help="Job file, or the folder of a project.")],
    address: Annotated[str, typer.Option(metavar="URL", help="Where the sites reach the hub, as https://HOST:PORT.")],
    sites: Annotated[str, typer.Option(metavar="NAME,...", help="Sites, with one worker each. Default: those in the job.")] = "",
    assignments: Annotated[
        list[str] | None, typer.Option("--set", metavar="PATH=VALUE", help="Set any field of the job, as with fedcore run. Repeatable.")
    ] = None,
    gateway_key: Annotated[str, typer.Option(metavar="ed25519:...", help="Public key of a cluster's gateway, if that is the hub.")] = "",
    ca_file: Annotated[Path | None, typer.Option(help="CA certificates of the gateway, unless the sites' systems trust it.")] = None,
    hub_dir: _HubDir = _HUB,
    update: Annotated[bool, typer.Option("--update", help="Replace the hub's job and invitation. All keys are kept.")] = False,
) -> None:
    """Create an invitation for all sites of a job.

    Also creates the hub's keys and certificate. The invitation contains no secret.
    """
    from fedcore.local.job_files import find_job_file, read_project
    from fedcore.sites.hub_directory import HubDirectory
    from fedcore.spec.loading import InvalidJobError

    with _reporting():
        if wrong := [text for text in assignments or () if "=" not in text]:
            raise ValueError(f'--set: "{wrong[0]}" is not PATH=VALUE')
        file, names = find_job_file(job), [name.strip() for name in sites.split(",") if name.strip()]
        try:
            draft = read_project(file, [text.partition("=")[::2] for text in assignments or ()])
            made = HubDirectory(hub_dir).invite(draft, file.parent, address, names, gateway_key=gateway_key, ca_file=ca_file, update=update)
        except InvalidJobError as error:
            raise ValueError(str(error)) from None
    spec = made.parsed_job.spec
    if not spec.workers.code.files and "*" not in spec.workers.code.may_differ:
        print(f"warning: {spec.task.worker_entrypoint} was not found here, so sites compare their code with each other", file=sys.stderr)
    print(f"created {made.file_name}; send it to {', '.join(site.name for site in spec.workers.sites)}, along with the task's code")
    print(f"fingerprint of the invitation: {made.fingerprint}")
    print(f"next, with their replies: fedcore site {'admit' if gateway_key else 'serve'} *.reply")


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site join study.invitation hospital-a --data /data/study[/bold]")
def join(
    *,
    invitation: Annotated[Path, typer.Argument(metavar="FILE", help="The organizer's invitation.")],
    name: Annotated[str, typer.Argument(help="Name of this site in the invitation.")],
    data: Annotated[Path | None, typer.Option(help="File or folder with this site's data for the job.")] = None,
    person: Annotated[str, typer.Option(metavar="COLUMN", help="Column that identifies a person. Default: each row is one person.")] = "",
    allow: Annotated[str, typer.Option(metavar="LEVEL", help="Highest disclosure level: noisy, aggregate (the default) or detailed.")] = "",
    reveal: Annotated[str, typer.Option(metavar="METRIC,...", help="Metrics that may leave the site. Default: none.")] = "",
    update: Annotated[bool, typer.Option("--update", help="Change the policy that is here, and keep a copy of it.")] = False,
) -> None:
    """Answer an invitation.

    Creates a key, a policy that allows the job, and a reply for the organizer, all in this folder.

    Nothing is sent, and the job still needs approval. The private key, NAME.key, never leaves the site.
    """
    from fedcore._util.text import printable
    from fedcore.protocol.auth.keys import show_fingerprint
    from fedcore.sites.invitation import Invitation
    from fedcore.sites.joining import join_job

    with _reporting():
        given = Invitation.read(invitation)
        metrics = [metric.strip() for metric in reveal.split(",") if metric.strip()]
        rules = {field: value for field, value in {"person": person, "allow": allow}.items() if value}
        reply, problems = join_job(given, name, _POLICY, data=data, rules=rules, metrics=metrics, update=update)
    print(printable(f"{_POLICY} allows the job {given.parsed_job.name} at {given.address}; {name}.key is your private key"))
    print(f"fingerprint of the invitation: {given.fingerprint}\nfingerprint of your key:       {show_fingerprint(reply.public_key)}")
    for problem in problems:
        print(printable(f"warning: the site cannot take part yet: {problem}"), file=sys.stderr)
    print(f"next: send {name}.reply to the organizer, compare the fingerprints by phone, and run fedcore site run --ask")


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site admit *.reply[/bold]")
def admit(
    *,
    replies: Annotated[list[Path], typer.Argument(metavar="REPLY", help="Replies of the sites.")],
    hub_dir: _HubDir = _HUB,
    replace: _Replace = False,
) -> None:
    """Add the keys from the sites' replies to the job."""
    from fedcore.protocol.auth.keys import show_fingerprint
    from fedcore.sites.hub_directory import HubDirectory

    hub = HubDirectory(hub_dir)
    with _reporting():
        sites = hub.admit(replies, replace=replace)
    print(f"fingerprints of the keys in {hub.job}:")
    for site in sites:
        print(f"  {site.name:<16} {show_fingerprint(site.public_key) if site.public_key else 'no reply yet'}", flush=True)


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site serve *.reply[/bold]")
def serve(
    *,
    replies: Annotated[list[Path] | None, typer.Argument(metavar="REPLY", help="Replies that have not been admitted yet.")] = None,
    hub_dir: _HubDir = _HUB,
    replace: _Replace = False,
    run_dir: Annotated[
        Path | None, typer.Option(help="Output directory; a run in it is resumed. Default: run in the hub's directory.")
    ] = None,
    metrics_port: Annotated[int | None, typer.Option(help="Local port for metrics and the live page; 0 picks one. Default: 9464.")] = None,
) -> None:
    """Admit the sites' replies, and start the job's coordinator.

    Other options of fedcore coordinator are read from their environment variables, such as FEDCORE_PORT.
    """
    from fedcore.cli.process_command import coordinator_app
    from fedcore.sites.hub_directory import HubDirectory

    if replies:
        admit(replies=replies, hub_dir=hub_dir, replace=replace)
    with _reporting():
        arguments, variables = HubDirectory(hub_dir).coordinator_options()
    for name, value in variables.items():
        os.environ.setdefault(name, value)
    arguments = [*arguments, *([] if metrics_port is None else [f"--metrics-port={metrics_port}"])]
    coordinator_app()([*arguments, f"--run-dir={run_dir or hub_dir / 'run'}"], prog_name="fedcore site serve")


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site init hospital-a[/bold]")
def init(name: Annotated[str, typer.Argument(help="Name of the site in the job.")]) -> None:
    """Create a site's key without an invitation.

    Prints the lines that the organizer adds to the job.

    NAME.key is the private key. It never leaves the site, and nobody can participate under the site's name without it. An existing key is
    kept.
    """
    from pydantic import ValidationError

    from fedcore.protocol.auth.keys import create_site_key, public_text, read_site_key
    from fedcore.spec import Site

    file = Path(f"{name}.key")
    with _reporting():
        try:
            Site.model_validate({"name": name, "indexes": "0", "publicKey": f"ed25519:{'A' * 43}="})
        except ValidationError as error:
            raise ValueError(error.errors()[0]["msg"].removeprefix("Value error, ")) from None
        made = create_site_key(file)
        public = public_text(read_site_key(file))
    print(
        f"{'created' if made else 'found'} {file}; send these lines to the organizer of the job, who chooses the indexes:", file=sys.stderr
    )
    print(f'- name: {name}\n  indexes: "0"\n  publicKey: {public}')


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site coordinator token.key[/bold]")
def coordinator(
    key: Annotated[Path, typer.Argument(metavar="KEY", help="Key file, as passed to fedcore coordinator --token-key.")],
) -> None:
    """Print a coordinator's public key.

    Each site adds this key to its policy. The key file is created if it does not exist.
    """
    from fedcore.protocol.auth.keys import coordinator_key, public_text
    from fedcore.protocol.auth.tokens import create_key, read_key

    with _reporting():
        create_key(key)
        print(public_text(coordinator_key(read_key(key))))


_Hub = Annotated[
    str | None,
    typer.Option("--hub", envvar="FEDCORE_HUB", metavar="URL", help="URL of the organizer's hub. Default: all hubs in the policy."),
]
_HubKey = Annotated[
    str | None,
    typer.Option("--hub-key", envvar="FEDCORE_HUB_KEY", metavar="ed25519:...", help="Public key of that hub, if it is not in the policy."),
]
_Key = Annotated[
    Path,
    typer.Option(
        "--key",
        envvar="FEDCORE_SITE_KEY",
        help="Private key from fedcore site init, in a file named after the site, or a folder that contains only that key.",
    ),
]
_Policy = Annotated[
    Path, typer.Option("--policy", envvar="FEDCORE_POLICY", help="Policy file that defines what this site allows (docs/sites.md).")
]
_StateDir = Annotated[
    Path, typer.Option("--state-dir", envvar="FEDCORE_STATE_DIR", help="Directory for approvals, the audit log, models and reports.")
]
_CaFile = Annotated[
    Path | None, typer.Option("--ca-file", envvar="FEDCORE_CA_FILE", help="CA certificates to trust for https instead of the system's.")
]
_Insecure = Annotated[
    bool,
    typer.Option(
        "--insecure",
        envvar="FEDCORE_INSECURE",
        help="Send weights to another machine without TLS. Anyone on the network path can read them.",
    ),
]
_Files = Annotated[bool, typer.Option("--files", help="List the files that an approval covers, with their checksums.")]
_HERE, _POLICY, _STATE = Path(), Path("site.yaml"), Path("site")


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site run --key hospital-a.key --policy site.yaml[/bold]")
def run(
    *,
    key: _Key = _HERE,
    hub: _Hub = None,
    hub_key: _HubKey = None,
    policy: _Policy = _POLICY,
    state_dir: _StateDir = _STATE,
    ca_file: _CaFile = None,
    insecure: _Insecure = False,
    ask: Annotated[bool, typer.Option("--ask", help="Show each job that needs approval, and ask for it in this terminal.")] = False,
) -> None:
    """Connect to the hub, and work on the jobs that the policy allows.

    Runs until Ctrl-C. It makes only outbound connections, so the site needs no open port.
    """
    from fedcore.sites.runner import JOBS, SiteRunner

    with _reporting():
        runner = SiteRunner(_settings(key, hub, hub_key, policy, state_dir, ca_file, insecure=insecure))
        if ask:
            (state_dir / JOBS).unlink(missing_ok=True)  # its offers are from the last start
            threading.Thread(target=_ask_for_approvals, args=(state_dir,), name="approvals", daemon=True).start()
        runner.run()


def _ask_for_approvals(state_dir: Path) -> None:
    """Ask once about each job that waits, and again if its terms change. Return at the end of the input."""
    asked: dict[str, object] = {}
    while True:
        time.sleep(_ASK_SECONDS)
        try:
            waiting = [job for job in _read_jobs(state_dir)["jobs"] if job["state"] == "waiting"]
        except (OSError, ValueError):
            continue
        before, asked = asked, {job["id"]: (job["offer"]["specSha256"], job["codeSha256"], job["why"]) for job in waiting}
        for job in (job for job in waiting if before.get(job["id"]) != asked[job["id"]]):
            answer = _read_answer(f"{_terms(job, 'waiting', job['why'])}\nTake part? [y/N]: ")
            if answer is None or answer.lower() not in {"y", "yes"}:
                print(f"not approved; to approve it later, run fedcore site approve {job['id']}", flush=True)
                if answer is None:
                    return
                continue
            try:
                _record_approval(state_dir, job)
                print("approved", flush=True)
            except OSError as error:
                print(f"error: cannot record the approval in {state_dir}: {error.strerror}", file=sys.stderr)


def _read_answer(question: str) -> str | None:
    """Return a line of input, or None at its end. It bypasses `sys.stdin`, whose lock would keep the interpreter from exiting."""
    import termios

    if os.isatty(0):
        termios.tcflush(0, termios.TCIFLUSH)  # what was typed earlier is no answer to this question
    print(question, end="", flush=True)
    line = b""
    while (byte := os.read(0, 1)) not in {b"", b"\n"}:
        line += byte
    return line.decode(errors="replace").strip() if line or byte else None


def _record_approval(state_dir: Path, job: Mapping[str, Any]) -> None:
    from fedcore.reporting.run_directory import write_json
    from fedcore.sites.runner import APPROVALS, Approval, read_approvals

    approval = Approval(job["offer"]["specSha256"], job["codeSha256"], time.time(), job.get("files"), job["offer"])
    write_json(state_dir / APPROVALS, {**read_approvals(state_dir), job["id"]: approval})


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site unit --key hospital-a.key > fedcore-site.service[/bold]")
def unit(
    *,
    key: _Key = _HERE,
    hub: _Hub = None,
    hub_key: _HubKey = None,
    policy: _Policy = _POLICY,
    state_dir: _StateDir = _STATE,
    ca_file: _CaFile = None,
    insecure: _Insecure = False,
) -> None:
    """Print a systemd unit for fedcore site run.

    The unit runs it with the given options, as the current user.

    It keeps the proxy, path and certificate settings of this shell. Those with a password go into a file in the state directory that only
    you can read.
    """
    from fedcore.sites.unit import make_unit
    from fedcore.supervision.processes import COMMAND

    with _reporting():
        settings = _settings(key, hub, hub_key, policy, state_dir, ca_file, insecure=insecure)
    arguments = [
        *COMMAND,
        "site",
        "run",
        "--key",
        settings.key.absolute(),
        "--policy",
        policy.absolute(),
        "--state-dir",
        state_dir.absolute(),
    ]
    arguments += [] if settings.hub is None else ["--hub", settings.hub.url, "--hub-key", settings.hub.key]
    arguments += [] if ca_file is None else ["--ca-file", ca_file.absolute()]
    arguments += ["--insecure"] if insecure else []
    with _reporting():
        text, secrets = make_unit(settings.site, [str(argument) for argument in arguments], os.environ, state_dir.absolute())
    if secrets is not None:
        print(f"wrote the settings with a password to {secrets}", file=sys.stderr)
    print(text)


def _settings(
    key: Path, hub: str | None, hub_key: str | None, policy: Path, state_dir: Path, ca_file: Path | None, *, insecure: bool
) -> SiteSettings:
    """Check the options of ``fedcore site run``; raise ValueError if they cannot be used."""
    from pydantic import ValidationError

    from fedcore.client.options import check_encrypted
    from fedcore.protocol.auth.keys import read_site_key
    from fedcore.sites.policy import HubAddress, read_policy
    from fedcore.sites.runner import SiteSettings

    if key.is_dir():
        found = sorted(key.glob("*.key"))
        if len(found) != 1:
            raise ValueError(f"--key: specify the site's key; {key.absolute()} has {len(found) or 'no'} files NAME.key")
        (key,) = found
    read_site_key(key)
    hubs = {one.url: one for one in read_policy(policy).hubs}
    chosen = None
    if hub is not None:
        try:
            chosen = HubAddress(url=hub, key=hub_key) if hub_key else hubs.get(hub.rstrip("/"))
        except ValidationError as error:
            raise ValueError(error.errors()[0]["msg"].removeprefix("Value error, ")) from None
        if chosen is None:
            raise ValueError(f"pass --hub-key, or list {hub} and its key under hubs in {policy}")
        if (listed := hubs.get(chosen.url)) is not None and listed.key == chosen.key:
            chosen = listed
    elif not hubs:
        raise ValueError(f"pass --hub and --hub-key, or list hubs in {policy}")
    for one in hubs.values() if chosen is None else [chosen]:
        if not insecure:
            check_encrypted("--hub", one.url)
    return SiteSettings(key, policy, state_dir, chosen, ca_file, insecure)


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site jobs[/bold]")
def jobs(*, state_dir: _StateDir = _STATE, files: _Files = False) -> None:
    """List the jobs that are offered to this site, and their states."""
    from fedcore.sites.runner import find_write_problem
    from fedcore.tables.statistics.releases import ReleaseLog

    with _reporting():
        known = _read_jobs(state_dir)
    for hub in known["hubs"]:
        if hub["problem"]:
            print(f"{hub['url']}: {hub['problem']}", file=sys.stderr)
    problem = find_write_problem(state_dir)
    if problem:
        print(f"{problem}, so this list may be out of date", file=sys.stderr)
    if not known["jobs"]:
        print("no jobs are offered")
    for job in known["jobs"]:
        state, why = ("paused", problem) if problem and job["state"] in {"approved", "paused"} else (job["state"], job["why"])
        print(_terms(job, state, why, files=files))
    with _reporting():
        if any(log.pending() for log in ReleaseLog.of_site(state_dir)):
            print("a release is waiting for approval; see fedcore site release")


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site approve study[/bold]")
def approve(
    *,
    job: Annotated[str, typer.Argument(metavar="JOB", help="Name or ID of the job, as shown by fedcore site jobs.")],
    state_dir: _StateDir = _STATE,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Approve a job that is waiting.

    The approval covers the job's terms, its code and the keys of its partners. If any of them changes, it needs approval again.
    """
    from fedcore.sites.runner import read_approvals

    with _reporting():
        found = [one for one in _read_jobs(state_dir)["jobs"] if job in {one["id"], one["offer"]["name"], _title(one)}]
        if len(found) != 1:
            raise ValueError(f"{len(found) or 'no'} jobs are named {job}; fedcore site jobs lists all jobs with their IDs")
        (chosen,) = found
        if chosen["state"] != "waiting":
            raise ValueError(f"{job} is not waiting for approval: it is {chosen['state']}; see fedcore site jobs")
        print(_terms(chosen, "waiting", chosen["why"] if chosen["id"] in read_approvals(state_dir) else ""))
        if not yes:
            typer.confirm("Take part?", abort=True)
        _record_approval(state_dir, chosen)
    print("approved")


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site report[/bold]")
def report(state_dir: _StateDir = _STATE) -> None:
    """Compare the global model with one that this site trained alone.

    Shows whether taking part paid off. The job must have evaluation.baselines.

    Exit codes: 0 shown, 2 there is no comparison.
    """
    from fedcore.reporting.views.terminal import align
    from fedcore.simulation.baselines.site_report import COMPARISON, SiteComparison

    with _reporting():
        paths = sorted(state_dir.rglob(COMPARISON), key=lambda path: path.stat().st_mtime)
        if not paths:
            raise ValueError(f"{state_dir} has no comparison; it is written at the end of a job with evaluation.baselines")
        for path in paths:
            comparison, page = SiteComparison.model_validate_json(path.read_bytes()), path.with_suffix(".html")
            tables = [align([table.head, *table.rows]) for table in comparison.tables()]
            print(
                f"{comparison.site} after {comparison.rounds} rounds ({page if page.exists() else path})",
                *comparison.notes,
                *tables,
                sep="\n",
            )


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site release[/bold]")
def release(
    *,
    prefix: Annotated[str, typer.Argument(metavar="ID", help="ID of the release, or its start. Needed if several are waiting.")] = "",
    state_dir: _StateDir = _STATE,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Approve it even if it differs from an earlier one by only a few people.")] = False,
) -> None:
    """Review and approve new statistics or a regression.

    All but the first statistics of a dataset need approval, and so does whatever differs from an earlier release by only a few people.

    Exit codes: 0 approved, 1 not approved, 2 no release or several releases are waiting.
    """
    from fedcore._util.text import count, printable
    from fedcore.cli.stats import describe
    from fedcore.tables.statistics.releases import ReleaseLog

    with _reporting():
        logs = {log: log.released() for log in ReleaseLog.of_site(state_dir)}
        found = [(log, one) for log in logs for one in log.pending() if one.id.startswith(prefix)]
        if not found:
            raise ValueError(f"no {'such ' if prefix else ''}release is waiting in {state_dir}; pass the site's directory as --state-dir")
        if len({one.id for _, one in found}) > 1:
            raise ValueError("several releases are waiting; choose one of " + ", ".join(f"{one.id[:8]} ({one.data})" for _, one in found))
    log, chosen = found[0]
    earlier = logs[log]
    content = f"{chosen.people} people: {printable(chosen.title)}" if chosen.summary is None else describe([chosen.summary])
    print(f"release {chosen.id[:8]} of dataset {log.dataset} ({chosen.data})\n\n{content}\n\n{count(len(earlier), 'earlier release')}:")
    for one in earlier:
        print(f"  {one.at:%Y-%m-%d %H:%M} UTC  {one.data}  {one.people} people: {printable(one.title)}")
    risks = chosen.risks(earlier)
    for risk in risks:
        print(f"warning: {printable(risk)}")
    if risks and not force:
        print("not approved: the difference between the releases could reveal their values; wait for more data, or pass --force")
        raise typer.Exit(1)
    if not yes:
        typer.confirm("Release this?", abort=True)
    log.approve(chosen)
    print("approved")


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore site check job.yaml --policy site.yaml[/bold]")
def check(
    *,
    job: Annotated[Path, typer.Argument(metavar="JOB.yaml", help="The organizer's job file.")],
    policy: _Policy = _POLICY,
    site: Annotated[
        str | None, typer.Option("--site", metavar="NAME", help="Name of the site in the job. Default: that of NAME.key in this folder.")
    ] = None,
    files: _Files = False,
) -> None:
    """Check whether the site's policy allows a job.

    Nothing is sent.

    Exit codes: 0 allowed, 1 refused, 2 one of the files cannot be used.
    """
    from fedcore.sites.approved_files import read_approved_files
    from fedcore.sites.offers import Offer
    from fedcore.sites.policy import read_policy
    from fedcore.sites.runner import decide, describe_files
    from fedcore.sites.terms import describe_terms
    from fedcore.spec.loading import InvalidJobError, load_job

    with _reporting():
        rules = read_policy(policy)
        try:
            loaded = load_job(job)
        except InvalidJobError as error:
            raise ValueError(str(error)) from None
        own = _find_site(loaded.spec, site)
    offer = Offer.of(loaded.spec, own, uid="0", name=loaded.name, coordinator_key="")
    with _reporting():
        project = read_approved_files(offer.entrypoint, None, rules.own_files)
    decision = decide(rules, offer, project.sha256, None, started=0, deviated=0)
    terms = {"offer": offer.model_dump(by_alias=True), **describe_files(project), "terms": describe_terms(offer, rules, decision.grant)}
    print(_terms(terms, decision.state, decision.why, files=files))
    raise typer.Exit(int(decision.state == "refused"))


def _find_site(spec: Spec, name: str | None) -> Site | None:
    """Return the site with this name, or the one whose key is here. Return None if it is unknown, and all sites of the job train."""
    sites = spec.workers.sites
    found = [site for site in sites if (Path(f"{site.name}.key").exists() if name is None else site.name == name)]
    if len(found) == 1:
        return found[0]
    names = ", ".join(site.name for site in sites) or "none"
    if name is not None:
        raise ValueError(f"--site: the job has no site {name}; its sites: {names}")
    if any(min(site.slots) in range(spec.workers.trainers, spec.workers.replicas) for site in sites):
        raise ValueError(f"the terms differ for sites that only evaluate (workers.evaluators); pass --site with one of: {names}")
    return None


def _read_jobs(state_dir: Path) -> dict[str, Any]:
    from fedcore.sites.runner import JOBS

    try:
        known: dict[str, Any] = json.loads((state_dir / JOBS).read_text("utf-8"))
    except FileNotFoundError:
        raise ValueError(f"{state_dir / JOBS} does not exist; start fedcore site run, or pass its --state-dir") from None
    return known


def _title(job: Mapping[str, Any]) -> str:
    offer = job["offer"]
    return f"{offer['namespace']}/{offer['name']}" if offer["namespace"] else str(offer["name"])


def _terms(job: Mapping[str, Any], state: str, why: str = "", *, files: bool = False) -> str:
    """Return lines that describe a job's state and the terms that the site would agree to."""
    from fedcore._util.text import printable

    offer = job["offer"]
    lines = {
        "id": job.get("id"),
        "entrypoint": offer["entrypoint"],
        "codeSha256": job["codeSha256"] or "not installed",
        "files": f"{len(job['files'])} in {job['folder']}" if job.get("files") else None,
    }
    title = f"{_title(job)}: {state}{f' ({why})' if why else ''}"
    shown = [(name, value) for name, value in (*lines.items(), *job["terms"]) if value is not None]
    if files:
        shown += [(digest[:12], name) for name, digest in job.get("files", {}).items()]
        shown += [("not covered", f"{name} ({reason})") for name, reason in sorted(job.get("leftOut", {}).items())]
    return "\n".join([printable(title), *(printable(f"  {name:<12} {value}") for name, value in shown)])
