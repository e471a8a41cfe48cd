"""The command ``kubectl-fedjob``, which kubectl runs as ``kubectl fedjob``.

Subcommands import what they need when they run.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar

import typer

from fedcore.cli.help import CliCommand, CliGroup
from fedcore.cli.repeated_options import parse_assignments
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.jobs.kubernetes.backend import KubernetesBackend, KubernetesJob

_TERMINATED = 143
_INTERRUPTED = 130
_DURATION = re.compile(r"(?:(\d+)h)?(?:(\d+)m)?(?:(\d+)s?)?")


class _FedjobGroup(CliGroup):
    sections: ClassVar = {
        "Train": ("submit", "resume", "evaluate"),
        "Inspect": ("watch", "open", "why", "logs", "report"),
        "Several organizations": ("invite", "admit", "sites"),
    }


app = typer.Typer(
    cls=_FedjobGroup,
    name="kubectl fedjob",
    help="Submit, watch and explain FedCore jobs on a cluster, and fetch their logs and reports.",
    epilog=(
        "First steps: [bold]kubectl fedjob submit FOLDER[/bold]  ·  [bold]kubectl fedjob report "
        "JOB --model[/bold]  ·  if something is wrong, [bold]kubectl fedjob why JOB[/bold]"
    ),
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    add_completion=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    rich_markup_mode="rich",
)
_command = partial(app.command, cls=CliCommand)


def main() -> None:
    """Run the command ``kubectl-fedjob``."""
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(_TERMINATED))  # so that the proxy is stopped
    try:
        app(prog_name="kubectl fedjob")
    except BrokenPipeError:  # the reader has closed the pipe, as `| head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _show_version(wanted: bool) -> None:  # noqa: FBT001 - typer's form of a callback
    if wanted:
        print(f"kubectl-fedjob {build_version()}")
        raise typer.Exit


@app.callback()
def fedjob(
    *,
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_show_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    """Submit, watch and explain FedCore jobs on a cluster, and fetch their logs and reports."""


def _jobs(context: typer.Context, incomplete: str) -> list[str]:
    from fedcore.cli.fedjob.cluster_names import job_names

    given = context.params
    return [
        name
        for name in job_names(given.get("namespace"), given.get("context"), given.get("kubeconfig"))
        if name.startswith(incomplete)
    ]


def _contexts(context: typer.Context, incomplete: str) -> list[str]:
    from fedcore.cli.fedjob.cluster_names import context_names

    return [
        name
        for name in context_names(context.params.get("kubeconfig"))
        if name.startswith(incomplete)
    ]


def _namespaces(context: typer.Context, incomplete: str) -> list[str]:
    from fedcore.cli.fedjob.cluster_names import namespace_names

    given = context.params
    return [
        name
        for name in namespace_names(given.get("context"), given.get("kubeconfig"))
        if name.startswith(incomplete)
    ]


def _roles(incomplete: str) -> list[str]:
    return [role for role in ("coordinator", "worker") if role.startswith(incomplete)]


def _seconds(text: str | None) -> float | None:
    """Parse a duration in kubectl's format: 90, 90s, 5m, 1h30m."""
    if text is None:
        return None
    match = _DURATION.fullmatch(text)
    if match is None or not text:
        raise typer.BadParameter(
            f'invalid duration "{text}"; use a value such as 90s, 5m, 1h30m', param_hint="--timeout"
        )
    hours, minutes, seconds = (int(part or 0) for part in match.groups())
    return float(hours * 3600 + minutes * 60 + seconds)


def _names(text: str) -> tuple[str, ...]:
    return tuple(text.replace(",", " ").split())


_INVITATION = Path("federation.invitation")
_CLUSTER = "Cluster"
Job = Annotated[str, typer.Argument(metavar="JOB", help="Name of the job.", autocompletion=_jobs)]
Namespace = Annotated[
    str | None,
    typer.Option(
        "--namespace",
        "-n",
        rich_help_panel=_CLUSTER,
        help="Namespace of the job. Default: the context's namespace.",
        autocompletion=_namespaces,
    ),
]
Context = Annotated[
    str | None,
    typer.Option(
        "--context",
        rich_help_panel=_CLUSTER,
        help="Kubeconfig context. Default: the current one.",
        autocompletion=_contexts,
    ),
]
Kubeconfig = Annotated[
    Path | None,
    typer.Option(
        "--kubeconfig",
        rich_help_panel=_CLUSTER,
        help="Kubeconfig file. Default: $KUBECONFIG or ~/.kube/config.",
    ),
]


@contextmanager
def _errors() -> Iterator[None]:
    """End the command with the message and exit code of an error."""
    from fedcore.jobs.errors import JobError

    try:
        yield
    except JobError as error:
        print(f"error: {error}", file=sys.stderr)
        raise typer.Exit(error.exit_code) from None
    except KeyboardInterrupt:
        raise typer.Exit(_INTERRUPTED) from None


@contextmanager
def _cluster(
    namespace: str | None, context: str | None, kubeconfig: Path | None
) -> Iterator[KubernetesBackend]:
    """Return the backend, and handle errors."""
    from fedcore.jobs.kubernetes.backend import KubernetesBackend
    from fedcore.jobs.kubernetes.kubectl import Target
    from fedcore.jobs.messenger import TerminalMessenger

    target = Target(namespace, context, kubeconfig)
    with _errors(), KubernetesBackend(target, TerminalMessenger(), "kubectl fedjob") as backend:
        yield backend


def _show(job: KubernetesJob, seconds: float | None = None, log_format: str = "text") -> int:
    """Follow a job, print its result, and return its exit code."""
    import time

    from fedcore.jobs.errors import TIMED_OUT, JobError
    from fedcore.reporting.views.choose_view import make_view
    from fedcore.reporting.views.final_message import headline
    from fedcore.reporting.views.worker_status import WorkerState

    spec = job.definition().spec
    began = time.monotonic()
    with make_view(
        job.name,
        spec.rounds,
        spec.workers.replicas,
        spec.quorum,
        evaluators=spec.workers.evaluators,
        registered=WorkerState.READY,
        log_format="json" if log_format == "json" else "text",
    ) as view:
        for event in job.events(follow=True):
            if event is not None:
                view.event(event)
            elif seconds is not None and time.monotonic() - began >= seconds:
                raise JobError(f"--timeout expired; job {job.name} continues", TIMED_OUT)
            view.refresh()
    summary = job.summary()
    print(headline(summary.phase, summary.reason, summary.rounds_completed, summary.duration_s))
    print(f"  {summary.message}")
    print(f"  Next    {job.command('why' if summary.exit_code else 'report')}")
    return summary.exit_code


@_command(
    epilog=(
        "Examples: [bold]kubectl fedjob submit my-project --set spec.rounds=20[/bold]  ·  "
        "[bold]kubectl fedjob resume my-project --project .[/bold]  ·  [bold]kubectl fedjob submit "
        "my-project --dry-run > all.yaml[/bold]"
    )
)
def submit(
    folder: Annotated[
        Path,
        typer.Argument(
            metavar="FOLDER", help="Folder with a job.yaml, or a job file, whose folder is shipped."
        ),
    ],
    *,
    name: Annotated[
        str | None, typer.Option(help="Name of the job. Default: the name in the job file.")
    ] = None,
    image: Annotated[
        str | None,
        typer.Option(help="Worker image. Default: the one set in the job file or by the operator."),
    ] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="PATH=VALUE",
            help="Set any field of the job, as with fedcore run. Repeatable.",
        ),
    ] = None,
    sites: Annotated[
        str,
        typer.Option(
            metavar="NAMES",
            help=(
                "Training sites, comma-separated. Default with spec.study: all sites in the "
                "namespace."
            ),
        ),
    ] = "",
    validation_sites: Annotated[
        str, typer.Option(metavar="NAMES", help="Sites that only evaluate, separated by commas.")
    ] = "",
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="Delete a job of the same name first. Its volume is kept by default."
        ),
    ] = False,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach", "-d", help="Return when the job is accepted, instead of watching it."
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="Print the objects as YAML, without contacting the cluster."
        ),
    ] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Run a project on the cluster, without building an image.

    Submits the job, then shows its progress. Ctrl-C stops watching without affecting it.

    Exit codes: 0 succeeded, 1 failed or deleted, 2 the project or job is invalid or refused, 3 too
    few workers, 4 cluster unreachable or access denied, 130 interrupted.
    """
    from fedcore.jobs.interface import RunRequest

    shortcuts = {"metadata.name": name, "spec.workers.image": image}
    changes = list(parse_assignments(assignments))
    changes += [(field, value) for field, value in shortcuts.items() if value is not None]
    request = RunRequest(folder, tuple(changes), _names(sites), _names(validation_sites), replace)
    with _cluster(namespace, context, kubeconfig) as backend:
        if dry_run:
            print(backend.manifests(request), end="")
            return
        job = backend.submit(request)
        if not detach:
            raise typer.Exit(_show(job))
        print(f"next: {job.command('watch')}")


@_command(epilog="Example: [bold]kubectl fedjob evaluate runs/my-model --sites hospital-d[/bold]")
def evaluate(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN",
            help="Run directory on this computer, such as one from kubectl fedjob report --model.",
        ),
    ],
    *,
    sites: Annotated[
        str, typer.Option(metavar="NAMES", help="Sites that evaluate, separated by commas.")
    ],
    best: Annotated[
        bool,
        typer.Option(
            "--best", help="Use the model with the best main metric instead of the last one."
        ),
    ] = False,
    project: Annotated[
        Path | None,
        typer.Option(metavar="FOLDER", help="Folder with the task's code, unless it is built in."),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(help="Name of the job. Default: the run's name followed by -validation."),
    ] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="PATH=VALUE",
            help="Set any field of the job, as with fedcore run. Repeatable.",
        ),
    ] = None,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach", "-d", help="Return when the job is accepted, instead of watching it."
        ),
    ] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Evaluate a finished model at other sites.

    Submits a job that trains nothing, and waits for each site's approval. Exit codes: the same as
    for submit.
    """
    from fedcore.cli.hub import reporting_errors
    from fedcore.jobs.evaluation_project import evaluation_project

    with (
        reporting_errors(),
        evaluation_project(run, project, best=best, ships=True, sites=sites) as made,
    ):
        submit(
            made.file,
            name=name,
            assignments=assignments,
            sites=sites,
            detach=detach,
            namespace=namespace,
            context=context,
            kubeconfig=kubeconfig,
        )


@_command(
    epilog=(
        "Examples: [bold]kubectl fedjob watch mnist[/bold]  ·  [bold]kubectl fedjob watch mnist "
        "-n team --timeout 30m | tee log[/bold]"
    )
)
def watch(
    job: Job,
    *,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
    timeout: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION", help="Stop watching after this long, for example 90s, 5m or 1h30m."
        ),
    ] = None,
    log_format: Annotated[str, typer.Option(metavar="text|json", help="Output format.")] = "text",
) -> None:
    """Show the live progress of a job.

    Follows the job until it ends. Ctrl-C stops watching without affecting it.

    Exit codes: 0 succeeded, 1 failed or deleted, 2 job not found, 3 too few workers, 4 cluster
    unreachable or access denied, 124 --timeout expired, 130 interrupted.
    """
    if log_format not in {"text", "json"}:
        raise typer.BadParameter(
            f'invalid log format "{log_format}"; choose text or json', param_hint="--log-format"
        )
    seconds = _seconds(timeout)
    with _cluster(namespace, context, kubeconfig) as backend:
        raise typer.Exit(_show(backend.find(job), seconds, log_format))


@_command(
    epilog=(
        "Examples: [bold]kubectl fedjob resume mnist[/bold]  ·  [bold]kubectl fedjob resume mnist "
        "--rounds 40[/bold]"
    )
)
def resume(
    job: Job,
    *,
    rounds: Annotated[
        int | None,
        typer.Option(
            min=1, help="New total number of rounds. To continue a job that succeeded, increase it."
        ),
    ] = None,
    project: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="Ship the changed files of this folder.")
    ] = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Continue a job from its latest checkpoint.

    Works for failed, succeeded and suspended jobs.

    Exit codes: 0 it continues, 2 job not found or it cannot continue, 4 cluster unreachable or
    access denied.
    """
    with _cluster(namespace, context, kubeconfig) as backend:
        handle = backend.find(job)
        handle.resume(project=project, assignments=[("spec.rounds", str(rounds))] if rounds else [])
        print(f"next: {handle.command('watch')}")


@_command("open", epilog="Example: [bold]kubectl fedjob open mnist -n team[/bold]")
def open_(
    job: Job,
    *,
    browser: Annotated[
        bool,
        typer.Option(
            "--browser/--no-browser", help="Open the page in a browser, or only print its URL."
        ),
    ] = True,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show the live page of a job in a browser until the job ends.

    Exit codes: 0 the job has ended, 1 deleted, 2 job not found or already ended, 4 cluster
    unreachable or access denied, 130 interrupted.
    """
    import webbrowser

    with _cluster(namespace, context, kubeconfig) as backend:
        handle = backend.find(job)
        with handle.live_page() as address:
            print(f"Live page: {address or 'none, because the job has ended'}", flush=True)
            if address and browser:
                webbrowser.open(address)
            raise typer.Exit(_show(handle))


@_command(
    epilog=(
        "Examples: [bold]kubectl fedjob report mnist[/bold]  ·  [bold]kubectl fedjob report mnist "
        "--run-dir runs/first --model[/bold]"
    )
)
def report(
    job: Job,
    *,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            help=(
                "Target directory. An earlier copy of the same run is replaced. Default: "
                "runs/<UTC start>-<job>."
            )
        ),
    ] = None,
    model: Annotated[  # noqa: ARG001 - the model is always copied
        bool, typer.Option("--model", help="Also download the final and the best model.")
    ] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Download a job's run directory and write its report.

    For a job that has ended or was deleted, a temporary pod reads the volume. Without one, the
    report is based only on the job's status.

    Exit codes: 0 written, 1 written without plots and report.html (matplotlib is missing), 2 job
    not found or nothing to copy yet, 4 cluster unreachable or access denied.
    """
    from fedcore.cli.report import report as write_report

    with _cluster(namespace, context, kubeconfig) as backend:
        copy = backend.find(job).files(run_dir)
    raise typer.Exit(write_report(str(copy)))


@_command(
    epilog=(
        "Examples: [bold]kubectl fedjob logs mnist[/bold]  ·  [bold]kubectl fedjob logs mnist "
        "--role worker --index 3 --previous[/bold]  ·  [bold]kubectl fedjob logs mnist -f --role "
        "coordinator --tail 20[/bold]"
    )
)
def logs(
    job: Job,
    *,
    role: Annotated[
        str | None,
        typer.Option(
            metavar="coordinator|worker",
            help="Show only the coordinator or only the workers.",
            autocompletion=_roles,
        ),
    ] = None,
    index: Annotated[
        list[int] | None, typer.Option(min=0, help="Show only this worker. Repeatable.")
    ] = None,
    previous: Annotated[
        bool,
        typer.Option(
            "--previous", "-p", help="Show the previous attempt, for example to see why it ended."
        ),
    ] = False,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow", "-f", help="Keep streaming until the job ends, including from new pods."
        ),
    ] = False,
    tail: Annotated[
        int | None,
        typer.Option(min=0, help="Number of recent lines to show per container. Default: all."),
    ] = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Print the logs of a job's pods, prefixing each line with the pod name.

    Lines from other containers, such as the strategy's, also show the container name.

    If a pod replaced another, the log of its immediate predecessor is printed first. Older logs are
    not kept.
    """
    if role not in {None, "coordinator", "worker"}:
        raise typer.BadParameter(
            f'invalid role "{role}"; choose coordinator or worker', param_hint="--role"
        )
    if index and role == "coordinator":
        raise typer.BadParameter("the coordinator has no index", param_hint="--index")
    if previous and follow:
        raise typer.BadParameter("cannot be combined with --follow", param_hint="--previous")
    from fedcore.jobs.interface import LogSelection

    selection = LogSelection(role, tuple(index or ()), tail, follow, previous)  # type: ignore[arg-type]
    with _cluster(namespace, context, kubeconfig) as backend:
        for line in backend.find(job).logs(selection):
            print(line, flush=follow)


@_command(
    epilog="Example: [bold]kubectl fedjob invite --sites hospital-a,hospital-b,hospital-c[/bold]"
)
def invite(
    *,
    sites: Annotated[
        str, typer.Option(metavar="NAMES", help="Names of the sites, separated by commas.")
    ],
    address: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Address at which sites reach the gateway. Default: its gateway.host.",
        ),
    ] = None,
    ca_file: Annotated[
        Path | None,
        typer.Option(help="CA that issued the gateway's certificate, if it is not a public CA."),
    ] = None,
    invitation: Annotated[Path, typer.Option(help="Invitation file to write.")] = _INVITATION,
    gateway_namespace: Annotated[
        str, typer.Option(rich_help_panel=_CLUSTER, help="Namespace in which FedCore is installed.")
    ] = "fedcore-system",
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Write the invitation that sites use to join the gateway.

    Exit codes: 0 written, 2 no gateway or an invalid option, 4 cluster unreachable or access
    denied.
    """
    with _cluster(None, context, kubeconfig) as backend:
        written = backend.invite(
            _names(sites),
            invitation,
            address=address,
            ca_file=ca_file,
            gateway_namespace=gateway_namespace,
        )
    print(
        f"wrote {invitation} for {written.address}; send it to the sites, and compare its "
        f"fingerprint by phone:\n  {written.fingerprint}"
    )
    named = "" if invitation == _INVITATION else f" --invitation {shlex.quote(str(invitation))}"
    print(f"next: kubectl fedjob admit *.reply{named} -n NAMESPACE")


@_command(epilog="Example: [bold]kubectl fedjob admit *.reply -n study[/bold]")
def admit(
    replies: Annotated[
        list[Path], typer.Argument(metavar="REPLY...", help="Reply files that the sites sent back.")
    ],
    *,
    invitation: Annotated[
        Path, typer.Option(help="Invitation that the sites replied to.")
    ] = _INVITATION,
    replace: Annotated[
        bool, typer.Option("--replace", help="Accept a new key for a known site.")
    ] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Admit sites to the jobs of a namespace.

    Exit codes: 0 admitted, 2 a reply cannot be used, 4 cluster unreachable or access denied.
    """
    with _cluster(namespace, context, kubeconfig) as backend:
        backend.admit(replies, replace=replace, invitation=invitation)
        print("compare each fingerprint with its site by phone:")
        for site in backend.sites():
            print(f"  {site.fingerprint}  {site.name}")
        print(f"next: kubectl fedjob submit FOLDER -n {backend.kubectl.namespace}")


@_command(epilog="Example: [bold]kubectl fedjob sites -n study[/bold]")
def sites(
    *, namespace: Namespace = None, context: Context = None, kubeconfig: Kubeconfig = None
) -> None:
    """List a namespace's sites and their connected workers.

    Exit codes: 0 listed, 4 cluster unreachable or access denied.
    """
    with _cluster(namespace, context, kubeconfig) as backend:
        for site in backend.sites():
            print(site.name, site.state, site.note, sep="  ")


@_command(epilog="Example: [bold]kubectl fedjob why mnist -n team[/bold]")
def why(
    job: Job, *, namespace: Namespace = None, context: Context = None, kubeconfig: Kubeconfig = None
) -> None:
    """Explain the state of a job and what to do about it.

    Exit codes: 0 explained, 2 job not found, 4 cluster unreachable or access denied.
    """
    from fedcore.reporting.views.explanations import paragraphs
    from fedcore.reporting.views.terminal import wrapped

    with _cluster(namespace, context, kubeconfig) as backend:
        print(wrapped(paragraphs(backend.find(job).explain())))


if __name__ == "__main__":
    main()
