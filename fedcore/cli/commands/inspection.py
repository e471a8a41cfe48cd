"""The commands that show what jobs do, and what they have produced."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal

import typer

from fedcore.cli.completion import complete_jobs
from fedcore.cli.help import STUDIES
from fedcore.cli.hints import HintingCommand
from fedcore.cli.job_command import (
    CLUSTER,
    LOCAL,
    AsJson,
    JobCommand,
    JobName,
    LogFormat,
    default_job_name,
    open_backend,
    open_job,
)
from fedcore.jobs.errors import as_job_error
from fedcore.protocol.privacy_delta import DEFAULT_DELTA, MAX_DELTA, MIN_DELTA

_DURATION = re.compile(r"(?:(\d+)h)?(?:(\d+)m)?(?:(\d+)s?)?")

app = typer.Typer()


@app.command("list", cls=JobCommand, epilog="Example: [bold]fedcore list[/bold]")
def list_jobs(
    context: typer.Context,
    folder: Annotated[
        Path | None,
        typer.Argument(rich_help_panel=LOCAL, help="Folder of run directories. Default: runs/."),
    ] = None,
) -> None:
    """List the jobs, with their state and results."""
    from fedcore.cli.job_output import print_jobs

    if folder is not None:
        context.obj["on"] = "local"
    with open_backend(context) as backend:
        if folder is not None:
            backend = replace(backend, folder=folder)  # noqa: PLW2901
        print_jobs(backend.jobs())


def parse_duration(text: str | None) -> float:
    """Return the seconds of a duration in kubectl's format, such as 90, 90s, 5m or 1h30m."""
    if text is None:
        return math.inf
    match = _DURATION.fullmatch(text)
    if match is None or not text:
        raise typer.BadParameter(
            f'invalid duration "{text}"; use a value such as 90s, 5m, 1h30m', param_hint="--timeout"
        )
    hours, minutes, seconds = map(int, match.groups("0"))
    return hours * 3600 + minutes * 60 + seconds


@app.command(cls=JobCommand, epilog="Example: [bold]fedcore watch[/bold]")
def watch(
    context: typer.Context,
    job: JobName = None,
    *,
    timeout: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Stop watching after this long, such as 90s or 1h."),
    ] = None,
    log_format: LogFormat = "text",
) -> None:
    """Show the live progress of a job.

    Follows the job until it ends. Ctrl-C stops watching without affecting it.

    Exit codes: the same as for run, and 124 if --timeout has expired.
    """
    from fedcore.cli.job_output import watch_job
    from fedcore.reporting.views.choose_view import ViewOptions

    seconds = parse_duration(timeout)
    options = ViewOptions(log_format=log_format)
    with open_job(context, job, log_format) as handle:
        raise typer.Exit(watch_job(handle, options, timeout_seconds=seconds))


@app.command(
    cls=JobCommand,
    epilog="Examples: [bold]fedcore why[/bold]  ·  [bold]fedcore why s3://bucket/run[/bold]",
)
def why(context: typer.Context, job: JobName = None) -> None:
    """Explain the state of a job and what to do about it."""
    from fedcore.jobs.local.backend import explain_bucket
    from fedcore.jobs.local.download import S3
    from fedcore.jobs.local.runs import check_place
    from fedcore.reporting.views.explanations import paragraphs
    from fedcore.reporting.views.terminal import wrapped

    if job is not None and job.startswith(S3):
        check_place(job, context.obj["on"])
        remarks = explain_bucket(job.rstrip("/"))
    else:
        with open_job(context, job) as handle:
            remarks = handle.explain()
    print(wrapped(paragraphs(remarks)))


@app.command(
    cls=JobCommand,
    epilog="Example: [bold]fedcore logs latest --role worker --index 3 --tail 20 -f[/bold]",
)
def logs(
    context: typer.Context,
    job: JobName = None,
    *,
    role: Annotated[
        Literal["coordinator", "worker"] | None,
        typer.Option(
            metavar="coordinator|worker", help="Show only the coordinator or only the workers."
        ),
    ] = None,
    index: Annotated[
        list[int] | None, typer.Option(min=0, help="Show only this worker. Repeatable.")
    ] = None,
    tail: Annotated[
        int | None,
        typer.Option(min=0, help="Number of recent lines to show per process. Default: all."),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep streaming until the job ends.")
    ] = False,
    previous: Annotated[
        bool,
        typer.Option(
            "--previous",
            "-p",
            rich_help_panel=CLUSTER,
            help="Show only the previous attempt, for example to see why it ended.",
        ),
    ] = False,
) -> None:
    """Print the logs of a job's coordinator and workers.

    Each line starts with the name of its process or pod. A cluster keeps the logs of the current
    attempt and the one before it. If the pod of a failed worker is gone, the end of its log is read
    from that worker's volume.
    """
    from fedcore.jobs.interface import LogSelection

    if index and role == "coordinator":
        raise typer.BadParameter("the coordinator has no index", param_hint="--index")
    if previous and follow:
        raise typer.BadParameter("cannot be combined with --follow", param_hint="--previous")
    selection = LogSelection(role, tuple(index or ()), tail, follow, previous)
    with open_job(context, job) as handle:
        for line in handle.logs(selection):
            print(line, flush=follow)


@app.command(
    cls=JobCommand,
    epilog="Example: [bold]fedcore report[/bold]",
)
def report(
    context: typer.Context,
    jobs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="JOB",
            help="Run directory, s3:// location, or name of a job. Default: the newest.",
            autocompletion=complete_jobs,
        ),
    ] = None,
    study: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            rich_help_panel=STUDIES,
            help=(
                "Write one document with the methods, results and protections of all the jobs. "
                "Default for several jobs: study.html."
            ),
        ),
    ] = None,
    title: Annotated[
        str | None,
        typer.Option(metavar="TEXT", rich_help_panel=STUDIES, help="Title of the study report."),
    ] = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            rich_help_panel=CLUSTER,
            help="Directory for the copy of the job's files. Default: runs/<UTC>-<job>.",
        ),
    ] = None,
) -> None:
    """Write the report of a job.

    It writes report.html and the plots, and once the job has ended, also its tables and summary.
    The files of a job on a cluster or in a bucket, with its models, are copied to runs/ first.

    Exit codes: 0 written, 1 written without plots and report.html (matplotlib is missing), 2 no job
    found, 4 cluster unreachable or access denied.
    """
    from fedcore.cli.report import report_job, report_study
    from fedcore.jobs.local.runs import check_place, copy_if_in_bucket
    from fedcore.jobs.messenger import TerminalMessenger

    for name in jobs or ():
        check_place(name, context.obj["on"])
    with as_job_error():
        names = [copy_if_in_bucket(name, TerminalMessenger()) for name in jobs or ()]
    names = names or [default_job_name(context)]
    is_study = len(names) > 1 or study or title
    if not is_study:
        with open_job(context, names[0]) as handle:
            raise typer.Exit(report_job(handle, run_dir))
    if run_dir is not None:
        raise typer.BadParameter("cannot be used for a study report", param_hint="--run-dir")
    with open_backend(context) as backend:
        run_dirs = [backend.find(name).files() for name in names]
    raise typer.Exit(report_study(run_dirs, study or Path("study.html"), title or ""))


@app.command(
    cls=HintingCommand,
    epilog="Example: [bold]fedcore privacy runs/mine/state/worker-0.ledger[/bold]",
)
def privacy(
    *,
    ledger: Annotated[
        Path,
        typer.Argument(
            metavar="LEDGER",
            help="state/WORKER.ledger in a run directory, or a dataset's own ledger.",
        ),
    ],
    delta: Annotated[
        float,
        typer.Option(min=MIN_DELTA, max=MAX_DELTA, help="Delta at which epsilon is computed."),
    ] = DEFAULT_DELTA,
    json: AsJson = False,
) -> None:
    """Show the privacy budget that a dataset has spent.

    Lists the epsilon of each run with differential privacy, and the total.

    Exit codes: 0 shown, 2 the ledger cannot be read.
    """
    from fedcore.cli.privacy import show_ledger

    raise typer.Exit(show_ledger(ledger, delta, as_json=json))
