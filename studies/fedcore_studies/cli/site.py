"""``fedcore site``: commands for an organization that participates in cross-silo jobs."""

from __future__ import annotations

import getpass
import os
import sys
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, TypeVar

import typer

from fedcore._util.text import printable
from fedcore.cli.error_output import fail
from fedcore.cli.help import CliGroup
from fedcore.cli.hints import HintingCommand

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from fedcore_studies.federation.console.request import RequestStatus, StudyStatus
    from fedcore_studies.federation.site.settings import SiteSettings
    from fedcore_studies.federation.site.steward import Steward

_POLL_SECONDS = 0.25
_Command = TypeVar("_Command", bound="Callable[..., None]")


class _SiteGroup(CliGroup):
    sections: ClassVar = {
        "Set up a site": ("join", "add-dataset", "allow-code", "run"),
        "Decide without the console": (
            "jobs",
            "try",
            "review",
            "approve",
            "decline",
            "tell",
            "receipt",
        ),
        "Advanced": ("unit",),
    }


app = typer.Typer(
    cls=_SiteGroup,
    no_args_is_help=True,
    help=(
        "Take part in a federation with other organizations.\n\n"
        "A site is an organization that keeps its data on its own machines. Sites connect to the "
        "organizer's hub, which offers them jobs. Each site has its own key, and a policy file "
        "that says what it allows."
    ),
    epilog="Start with [bold]join[/bold], [bold]add-dataset[/bold] and [bold]run[/bold]",
)


def _command(example: str, name: str | None = None) -> Callable[[_Command], _Command]:
    """Return a decorator that adds a command, with example arguments of ``fedcore site``."""
    epilog = f"Example: [bold]fedcore site {example}[/bold]"
    return app.command(name, cls=HintingCommand, epilog=epilog)


@contextmanager
def _reporting() -> Iterator[None]:
    """Exit with the error's message if one is raised."""
    try:
        yield
    except ValueError as error:
        raise typer.Exit(fail(error)) from None


_Key = Annotated[
    Path,
    typer.Option(
        "--key",
        envvar="FEDCORE_SITE_KEY",
        help=(
            "Private key from fedcore site join, in a file named after the site, or a folder that "
            "contains only that key."
        ),
    ),
]
_Policy = Annotated[
    Path,
    typer.Option(
        "--policy",
        envvar="FEDCORE_POLICY",
        help="Policy file that defines what this site allows (docs/reference/site-policy.md).",
    ),
]
_StateDir = Annotated[
    Path,
    typer.Option(
        "--state-dir",
        envvar="FEDCORE_STATE_DIR",
        help="Directory for approvals, the audit log, models and reports.",
    ),
]
_Insecure = Annotated[
    bool,
    typer.Option(
        "--insecure",
        envvar="FEDCORE_INSECURE",
        help=(
            "Send weights to another machine without TLS. Anyone on the network path can read them."
        ),
    ),
]
_HERE = Path()
_POLICY = Path("site.yaml")
_STATE = Path("site")
_Job = Annotated[
    str, typer.Argument(metavar="JOB", help="Name or ID of the job, as shown by fedcore site jobs.")
]
_Name = Annotated[str, typer.Argument(metavar="NAME", help="Name or ID of a study or a job.")]
_Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]
_By = Annotated[
    str,
    typer.Option(
        "--by", metavar="NAME", help="Your name, for the record. Default: your account name."
    ),
]


def _report_sandbox(file: Path) -> None:
    """Try the sandbox of a policy, and print what code from a hub could do."""
    from fedcore_studies.federation.site.policy import SitePolicy
    from fedcore_studies.federation.site.terms import describe_sandbox
    from fedcore_studies.sandbox.bubblewrap import find_sandbox_problem

    with _reporting():
        policy = SitePolicy.read(file)
    print(describe_sandbox(policy.sandbox))
    if not policy.sandbox.enabled:
        return
    if policy.launcher:
        print("the running site tests the sandbox through the launcher")
        return
    problem = find_sandbox_problem(policy.sandbox)
    print(f"for now, code is refused: {problem}" if problem else "the sandbox works")


@_command("join federation.invitation hospital-a")
def join(
    *,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The organizer's invitation.")],
    name: Annotated[str, typer.Argument(help="Name of this site in the invitation.")],
    code_reviewer: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="Allow code from the hub if this person approves it. Repeatable."
        ),
    ] = None,
    replace: Annotated[
        bool,
        typer.Option("--replace", help="Accept a new key, address or certificate for a known hub."),
    ] = False,
) -> None:
    """Reply to an invitation.

    Creates a key, a policy and a reply for the organizer, all in this folder.

    Nothing is sent, and each study needs approval. The private key, NAME.key, never leaves the
    site.
    """
    from fedcore.protocol.auth.keys import show_fingerprint
    from fedcore_studies.federation.invitation import Invitation
    from fedcore_studies.federation.site.joining import join_federation

    with _reporting():
        invitation = Invitation.read(file)
        reply = join_federation(invitation, name, _POLICY, code_reviewer or (), replace=replace)
    print(
        printable(f"{_POLICY} names the hub at {invitation.address}; keep the .key files private")
    )
    print(
        f"fingerprint of the invitation: {invitation.fingerprint}\n"
        f"fingerprint of your key:       {show_fingerprint(reply.public_key)}"
    )
    if code_reviewer:
        _report_sandbox(_POLICY)
    print(
        f"next: send {name}.reply to the organizer, compare the fingerprints by phone, and run "
        "fedcore site add-dataset NAME PATH"
    )


@_command("add-dataset stays /data/stays.csv --person patient_id")
def add_dataset(
    *,
    name: Annotated[str, typer.Argument(help="Name by which jobs ask for the dataset.")],
    path: Annotated[
        Path | None,
        typer.Argument(help="File or folder with the data. Optional if the dataset exists."),
    ] = None,
    link_target: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FOLDER",
            help="Folder to which links in the data may lead. Approved code can read all of it. "
            "Repeatable; replaces the earlier ones.",
        ),
    ] = None,
    person: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN", help="Column that identifies a person. Default: each row is a person."
        ),
    ] = None,
    columns: Annotated[
        str | None,
        typer.Option(metavar="COLUMN,...", help="Columns that jobs may use. Default: all others."),
    ] = None,
    allow: Annotated[
        str | None,
        typer.Option(
            metavar="LEVEL",
            help="Highest disclosure level: noisy, aggregate (default) or detailed.",
        ),
    ] = None,
    min_count: Annotated[
        int | None, typer.Option(help="Minimum number of people in a statistic. Default: 10.")
    ] = None,
    min_category_count: Annotated[
        int | None,
        typer.Option(help="Minimum number of people in a regression category. Default: 3."),
    ] = None,
    pooled_thresholds: Annotated[
        bool | None,
        typer.Option(
            "--pooled-thresholds/--no-pooled-thresholds",
            help="Allow studies that apply thresholds only to all sites' totals. Default: no.",
        ),
    ] = None,
    epsilon: Annotated[
        float | None,
        typer.Option(help="Allow only jobs with differential privacy, within this total budget."),
    ] = None,
    table_format: Annotated[
        list[str] | None,
        typer.Option(
            "--format",
            metavar="KEY=VALUE",
            help="A format setting, saved beside the table. Repeatable.",
        ),
    ] = None,
    hub: Annotated[
        list[str] | None,
        typer.Option(
            metavar="URL", help="Hub that may ask about it, if there are several. Repeatable."
        ),
    ] = None,
    policy: _Policy = _POLICY,
) -> None:
    """Make data available to jobs, or change its rules.

    Rules that you leave out stay as they are. A running site applies the change at once.
    """
    from fedcore_studies.federation.site import joining

    options = {
        "person": person,
        "allow": allow,
        "minCount": min_count,
        "minCategoryCount": min_category_count,
        "pooledThresholds": pooled_thresholds,
    }
    # An option that is left out keeps its rule. An empty one becomes None, which removes the rule.
    rules: dict[str, Any] = {}
    for key, value in options.items():
        if value is not None:
            rules[key] = None if value == "" else value
    if columns is not None:
        names = [column.strip() for column in columns.split(",") if column.strip()]
        rules["columns"] = names or None
    if link_target is not None:
        rules["linkTargets"] = [str(Path(target).absolute()) for target in link_target if target]
    if epsilon is not None:
        rules["privacy"] = {"epsilon": epsilon}
    with _reporting():
        format_settings = dict(map(_parse_format, table_format or ()))
        described = joining.add_dataset(policy, name, path, rules, format_settings, hub or ())
    print(printable(f"dataset {name}: {described}"))
    if allow == "detailed" or pooled_thresholds:
        print(
            "Jobs that you approve may now send details that can show individuals; see "
            "docs/explanation/disclosure.md"
        )


def _parse_format(assignment: str) -> tuple[str, Any]:
    """Return the name and the value of a setting of a table's format.

    Lists and mappings are YAML. All other values stay text, such as ``,`` or ``?``.
    """
    import yaml
    from pydantic.alias_generators import to_snake

    from fedcore._util.files.yaml_size import YamlTooLargeError, check_yaml_size

    key, equals, value = assignment.partition("=")
    if not equals or key in {"path", "person"}:
        raise ValueError(
            f'--format: "{assignment}" is not KEY=VALUE with a setting from '
            "docs/reference/tables.md"
        )
    if not value.startswith(("[", "{")):
        return to_snake(key), value
    try:
        check_yaml_size(value)
        return to_snake(key), yaml.load(value, yaml.BaseLoader)  # noqa: S506 - it makes only text
    except YamlTooLargeError as error:
        raise ValueError(f"--format: {key}: {error}") from None
    except yaml.YAMLError:
        raise ValueError(f"--format: the value of {key} is not valid YAML") from None


@_command('allow-code "Head of Research IT"')
def allow_code(
    *,
    reviewers: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME", help="Names of everyone who may approve code from the hub."),
    ] = None,
    off: Annotated[bool, typer.Option("--off", help="Refuse all code from the hub again.")] = False,
    policy: _Policy = _POLICY,
) -> None:
    """Allow code from the hub, after a review.

    The names replace those given before. Without any reviewer, the site runs only code that is
    part of FedCore.
    """
    from fedcore_studies.federation.site.joining import set_reviewers

    with _reporting():
        if bool(reviewers) == off:
            raise ValueError("pass either the names of the reviewers, or --off")
        set_reviewers(policy, reviewers or ())
    if reviewers:
        print(f"code from the hub needs the approval of {' or '.join(reviewers)}")
        _report_sandbox(policy)
    else:
        print("code from the hub is refused")


@_command("run --key hospital-a.key --policy site.yaml")
def run(
    *,
    key: _Key = _HERE,
    policy: _Policy = _POLICY,
    state_dir: _StateDir = _STATE,
    insecure: _Insecure = False,
    console_port: Annotated[
        int | None,
        typer.Option(
            envvar="FEDCORE_CONSOLE_PORT",
            min=0,
            max=65535,
            help="Local port of the console. Default: 8471, or another free port.",
        ),
    ] = None,
) -> None:
    """Connect to the hub, serve the console, and run approved jobs.

    Runs until Ctrl-C. The site needs no open port: it connects to the hub, and only this machine
    can reach the console.
    """
    from fedcore_studies.federation.console.receipt import write_receipt
    from fedcore_studies.federation.console.server import start_console
    from fedcore_studies.federation.site.runner import SiteRunner

    with _reporting():
        settings = _settings(key, policy, state_dir, insecure=insecure)
        runner = SiteRunner(settings, write_receipt)
        with closing(start_console(state_dir, policy, console_port)) as console:
            print(f"console: {console.url}", flush=True)
            runner.run()


@app.command(hidden=True)
def trial(
    folder: Annotated[Path, typer.Argument(help="Folder with the offer and its policy.")],
    site_dir: Annotated[
        Path, typer.Option(envvar="FEDCORE_SITE_DIR", help="State directory of the site.")
    ],
    job_dir: Annotated[
        Path | None, typer.Option(envvar="FEDCORE_JOB_DIR", help="Folder with the job's code.")
    ] = None,
) -> None:
    """Carry out a trial for fedcore site run."""
    from fedcore_studies.federation.site.trial_process import try_offer

    exit_code = try_offer(folder, site_dir, job_dir)
    os._exit(exit_code)  # the task may have left threads behind


@_command("unit --key hospital-a.key > fedcore-site.service")
def unit(
    *,
    key: _Key = _HERE,
    policy: _Policy = _POLICY,
    state_dir: _StateDir = _STATE,
    insecure: _Insecure = False,
) -> None:
    """Print a systemd unit for fedcore site run.

    The unit runs it with the given options, as the current user.

    It keeps the proxy, path and certificate settings of this shell. Any with a password go into a
    file in the state directory that only you can read.
    """
    from fedcore.supervision.processes import COMMAND
    from fedcore_studies.federation.site.systemd_unit import make_unit

    with _reporting():
        settings = _settings(key, policy, state_dir, insecure=insecure)
        arguments = [*COMMAND, "site", "run", "--key", str(settings.key.absolute())]
        arguments += ["--policy", str(policy.absolute()), "--state-dir", str(state_dir.absolute())]
        if insecure:
            arguments.append("--insecure")
        text, secrets = make_unit(settings.site, arguments, os.environ, state_dir.absolute())
    if secrets is not None:
        print(f"wrote the settings with a password to {secrets}", file=sys.stderr)
    print(text)


def _settings(key: Path, policy: Path, state_dir: Path, *, insecure: bool) -> SiteSettings:
    """Check the options of ``fedcore site run``; raise ValueError if they cannot be used."""
    from fedcore.protocol.auth.keys import read_site_key
    from fedcore_studies.federation.site.settings import SiteSettings

    if key.is_dir():
        key = _find_only_key(key)
    read_site_key(key)  # refuses an unusable key
    settings = SiteSettings(key.absolute(), policy.absolute(), state_dir.absolute(), insecure)
    settings.read_public_keys(settings.read_policy())
    return settings


def _find_only_key(folder: Path) -> Path:
    """Return the key file in a folder; raise ValueError unless there is exactly one."""
    keys = list(folder.glob("*.key"))
    if len(keys) != 1:
        raise ValueError(
            f"--key: specify the site's key; {folder.absolute()} has {len(keys) or 'no'} "
            "NAME.key files"
        )
    return keys[0]


@_command("jobs")
def jobs(*, state_dir: _StateDir = _STATE) -> None:
    """List this site's studies and their jobs."""
    from fedcore_studies.federation.console.request import SiteOverview
    from fedcore_studies.federation.site.causes import CauseKind, VerdictCause

    with _steward(state_dir) as steward:
        site = steward.site(with_archive=False)
        problem = steward.store.find_write_problem()
        for url, error in site.hubs.items():
            if error:
                print(printable(f"{url}: {error}"), file=sys.stderr)
        if problem:
            print(f"{problem}, so this list may be out of date", file=sys.stderr)
        for offer in site.unreadable:
            print(f"{offer.name}: refused ({offer.problem})")
        overview = SiteOverview(steward)
        if not overview.requests and not site.unreadable:
            print("no jobs are offered")
        for study in overview.studies.values():
            # A job without terms is its own study, and needs no heading.
            if study.record.id not in overview.requests:
                _show(study=study)
            for request in study.requests:
                # A site that cannot write pauses its jobs, and cannot record that either.
                if problem and request.record.state in {"approved", "paused"}:
                    request.record.verdict.causes = (VerdictCause(CauseKind.FAULT, problem),)
                _show(request=request)
            print()


def _show(**subjects: object) -> None:
    from fedcore_studies.federation.console.rendering import render

    print(render("terminal.txt.j2", **subjects), end="")


def _find(steward: Steward, name: str) -> tuple[StudyStatus, RequestStatus | None]:
    """Return the study with this name, or else the job with this name and its study."""
    from fedcore_studies.federation.console.request import SiteOverview, read_request

    study_id, record = steward.find(name)
    study = SiteOverview(steward, with_archive=False).studies[study_id]
    return study, read_request(steward, record.id) if record else None


def _find_request(steward: Steward, name: str) -> RequestStatus:
    """Return the job with this name, or else the request of the study with this name."""
    study, request = _find(steward, name)
    own_requests = [request for request in study.requests if request.job is None]
    return request or _only(own_requests, "request of its own")


def _only(requests: list[RequestStatus], question: str) -> RequestStatus:
    """Return the one request that a study's name stands for, or raise ValueError."""
    if not requests:
        raise ValueError(f"the study has no {question}; fedcore site jobs shows what its jobs need")
    if len(requests) > 1:
        ids = ", ".join(request.record.id for request in requests)
        raise ValueError(f"the study's jobs have different {question}; name one of {ids}")
    return requests[0]


@contextmanager
def _steward(state_dir: Path) -> Iterator[Steward]:
    from fedcore_studies.federation.site.steward import Steward

    with _reporting():
        yield Steward(state_dir)


def _signer(by: str) -> str:
    """Return the name under which a decision is recorded."""
    try:
        return by or getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        return f"user {os.getuid()}"


@_command("try study", name="try")
def try_job(*, name: _Name, state_dir: _StateDir = _STATE) -> None:
    """Try a job on this site's data, or check the table against a study's codebook.

    Nothing is sent. Code that is not built in has to be approved first.

    Exit codes: 0 passed, 1 failed, 2 it cannot be tried.
    """
    from fedcore._util.files.lock import lock_file
    from fedcore_studies.federation.console.request import read_request

    with _steward(state_dir) as steward:
        record_id = _find_request(steward, name).record.id
        steward.request_trial(record_id)
        # `fedcore site run` carries out the trial. Wait for its result.
        while True:
            request = read_request(steward, record_id)
            if not request.is_trying:
                break
            # The lock is free only if the site is not running.
            lock = lock_file(steward.store.run_lock)
            if lock is not None:
                os.close(lock)
                raise ValueError("the trial will run when you start fedcore site run")
            time.sleep(_POLL_SECONDS)
        record = request.record
        result = record.trial
        if result is None or record.state == "ended" or not record.verdict.is_approvable:
            raise ValueError(f"{name} cannot be tried: it is {record.state} ({record.why})")
    _show(request=request)
    raise typer.Exit(int(result.state == "failed"))


@_command('review study --by "Head of Research IT"')
def review(*, name: _Name, by: _By = "", state_dir: _StateDir = _STATE, yes: _Yes = False) -> None:
    """Read and approve the code that the hub has sent.

    The review holds for the whole study, which has to be approved too. You must be one of the
    reviewers named with fedcore site allow-code.
    """
    with _steward(state_dir) as steward:
        study, request = _find(steward, name)
        by_archive = {
            waiting.job.offer.code_sha256: waiting
            for waiting in study.jobs
            if "review" in waiting.job.needs
        }
        request = request or _only(list(by_archive.values()), "code to review")
        chosen = request.record
        files = steward.code(chosen.id)
        for file in files:
            print(f"==> {file.name} ({file.change})")
            if file.content is None:
                continue
            if file.lines is None:
                lines = ["(not text, so it cannot be shown)"]
            else:
                lines = [f"  | {line}" for line in file.lines]
            if file.diff:
                lines += ["difference from the last approved version:", *file.diff]
            print(*lines, sep="\n")
        if files:
            _show(request=request)
            if not yes:
                typer.confirm("Approve this code?", abort=True)
        steward.review(chosen.id, chosen.version, _signer(by))
    print("code approved")


@_command("approve study")
def approve(
    *,
    name: _Name,
    by: _By = "",
    no_metrics: Annotated[
        bool, typer.Option("--no-metrics", help="Withhold the metrics that the organizer asks for.")
    ] = False,
    share_comparison: Annotated[
        bool,
        typer.Option(
            "--share-comparison",
            help="Show the organizer how the global model compares with this site's own.",
        ),
    ] = False,
    ask_each: Annotated[
        bool, typer.Option("--ask-each", help="Be asked before each further job of the study.")
    ] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Accept that a job uses nearly the same people as an earlier one."
        ),
    ] = False,
    refresh: Annotated[
        bool, typer.Option("--refresh", help="Give the study's next jobs a new copy of its table.")
    ] = False,
    state_dir: _StateDir = _STATE,
    yes: _Yes = False,
) -> None:
    """Approve a study, an amendment or a job, or resume a paused study.

    Jobs within a study's terms then run without a question. Changed terms or partners need approval
    again; --ask-each and --no-metrics then stay in force. A job without terms is approved exactly
    as it is.
    """
    from fedcore_studies.federation.console.request import JobRequest

    flags = {
        "metrics": no_metrics and "--no-metrics",
        "comparison": share_comparison and "--share-comparison",
        "ask_each": ask_each and "--ask-each",
        "force": force and "--force",
    }
    with _steward(state_dir) as steward:
        study, request = _find(steward, name)
        names_study = request is None or request.record.id == study.record.id
        if refresh or (names_study and study.state == "paused"):
            _refuse_unused(flags, set())
            _resume_or_refresh(steward, study, _signer(by), refresh=refresh, yes=yes)
            return

        request = request or _only(study.proposals, "terms to approve")
        record = request.record
        if record.state in {"waiting", "declined"}:
            _refuse_unused(flags, request.choices)
            _show(request=request, is_question=True)
            with suppress(ValueError):  # the trial explains why a table does not fit
                changes = steward.source_changes(study.record, record)
                if changes is not None:
                    _show(changes=changes)
            if record.verdict.risk and not force:
                raise ValueError(f"{record.verdict.risk}; pass --force to accept that, or decline")
            if not yes:
                typer.confirm("Take part?", abort=True)

        # Forgetting an option at an amendment must not lift a restriction.
        earlier = study.decisions.approval
        if request.is_proposal and earlier is not None:
            ask_each |= earlier.ask_each
            no_metrics |= earlier.sharing.metrics != earlier.offer.study.metrics
        steward.approve(
            record.id,
            record.version,
            _signer(by),
            metrics=not no_metrics,
            comparison=share_comparison,
            ask_each=ask_each,
            force=force,
        )
    if isinstance(request, JobRequest) and request.lacks_review:
        print(f"approved; its code still needs fedcore site review {record.id}")
    else:
        print("approved")


def _refuse_unused(flags: Mapping[str, object], choices: set[str]) -> None:
    for choice, flag in flags.items():
        if flag and choice not in choices:
            raise ValueError(
                f"{flag} is not a choice here: nothing asks for it, or the policy or the study's "
                "approval has decided it"
            )


def _resume_or_refresh(
    steward: Steward, study: StudyStatus, by: str, *, refresh: bool, yes: bool
) -> None:
    _show(study=study)
    if refresh:
        changes = steward.source_changes(study.record)
        if changes is None:
            raise ValueError("--refresh: the study has no copy of a table that has changed")
        _show(changes=changes)
    if not yes:
        typer.confirm("Refresh the data?" if refresh else "Resume the study?", abort=True)
    action: Literal["refreshed", "resumed"] = "refreshed" if refresh else "resumed"
    steward.manage(study.record.id, action, by)
    print(action)


@_command('decline study --note "Not covered by our ethics approval."')
def decline(
    *,
    name: _Name,
    pause: Annotated[
        bool, typer.Option("--pause", help="Only pause the study, until fedcore site approve.")
    ] = False,
    note: Annotated[str, typer.Option(metavar="TEXT", help="Explanation for the organizer.")] = "",
    by: _By = "",
    state_dir: _StateDir = _STATE,
    yes: _Yes = False,
) -> None:
    """Decline a study or a job, or withdraw from it.

    Declining a job that asks for a new study declines that study. Workers stop, but what has
    already left the site cannot be recalled. A withdrawal deletes the jobs' copies of the data,
    their checkpoints and logs, and all files that their code has written.
    """
    from fedcore_studies.federation.site.withdrawal import WHAT_GOES

    with _steward(state_dir) as steward:
        study, request = _find(steward, name)
        subject = request.declined_subject if request else study.record.id
        is_study = subject == study.record.id
        if not pause:
            deletes_work = request.decline_deletes_work if request else study.record.has_started
            if deletes_work:
                print(WHAT_GOES)
            # A question must not keep a script from withdrawing.
            if deletes_work and _is_at_terminal() and not yes:
                typer.confirm("Withdraw?", abort=True)
            steward.decline(subject, _signer(by), note)
            print(f"declined the study {study.record.name}" if is_study else "declined this job")
        elif note or not is_study:
            raise ValueError("--pause takes the name of a study, and no --note")
        else:
            steward.manage(subject, "paused", _signer(by))
            print("paused")


def _is_at_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


@_command("tell study")
def tell(
    *,
    name: _Name,
    text: Annotated[
        str, typer.Argument(help="What to send. Default: the job's latest error.")
    ] = "",
    by: _By = "",
    state_dir: _StateDir = _STATE,
    yes: _Yes = False,
) -> None:
    """Send the organizer an error or a message.

    An error may quote the data, so this is the only way that it leaves the site.
    """
    with _steward(state_dir) as steward:
        chosen = _find_request(steward, name).record
        message = text or chosen.error
        if not message:
            raise ValueError(f"{name} has no error; pass the text to send")
        print(printable(message))
        if not (text or yes):
            typer.confirm("This may quote the data. Send it to the organizer?", abort=True)
        steward.tell(chosen.id, _signer(by), message)
    print(
        "saved; the site sends only your latest message, and only while the hub still offers the "
        "job"
    )


@_command("receipt study")
def receipt(*, job: _Job, state_dir: _StateDir = _STATE) -> None:
    """Show who approved a job, and what has left the site.

    With evaluation.baselines, this also compares the global model with one trained here alone.
    """
    from fedcore_studies.federation.console.receipt import receipt_text

    with _steward(state_dir) as steward:
        print(receipt_text(state_dir, steward.job(job).id))
