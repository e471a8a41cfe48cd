"""The commands that create, start, stop and continue jobs."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedcore._util.files.data_path import find_matches, is_per_worker, join_paths
from fedcore._util.process.launcher import Launcher, importing, limit_threads
from fedcore._util.text import count, first_names
from fedcore.cli.help import STUDIES
from fedcore.cli.hints import ARGUMENTS, HintingCommand
from fedcore.cli.init import DEFAULT, TRAINERS_HINT, templates
from fedcore.cli.job_command import (
    CLUSTER,
    LOCAL,
    AsJson,
    Assignments,
    Detach,
    JobCommand,
    JobName,
    LogFormat,
    UploadData,
    UploadDataToCluster,
    open_backend,
    open_job,
    split_names,
)
from fedcore.cli.repeated_options import parse_assignments, parse_each
from fedcore.extension import require_extension

if TYPE_CHECKING:
    from fedcore.jobs.interface import RunRequest
    from fedcore.reporting.views.choose_view import ViewOptions

PRELOAD = (
    "fedcore.cli.main",
    "fedcore.cli.process_command",
    "fedcore.cli.warm_up",
    "fedcore.coordinator.config",
    "fedcore.coordinator.main",
    "fedcore.client.options",
    "fedcore.worker.main",
    "fedcore.worker.worker",
    "fedcore.reporting.baseline_comparison",
    "fedcore.tasks.entrypoint_check",
    "numpy.random",
)
"""What the processes of a local run import."""

app = typer.Typer()
_FORK_HELP = "Start faster by importing FedCore and PyTorch only once. Has no effect on macOS."
_DATA_HELP = (
    "Folder or file with the data. A pattern in quotes, such as 'hospitals/*', starts a worker for "
    "each match, and so does each --data if there are several. {index} is replaced by each "
    "worker's index, from 0. Default: FEDCORE_DATA."
)
_SHOWN_FOLDERS = 8
_SIMULATE_HELP = (
    "Simulate up to 100,000 workers, with a process for each core instead of each worker."
)


def start_launcher(*, fork: bool = True) -> Launcher:
    """Start the fork server. Call this first, so that its imports run beside those of a command."""
    limit_threads(os.environ)
    return Launcher(PRELOAD if fork else ())


def exit_after_detaching(context: typer.Context) -> None:
    """Repeat this command in the background and exit, unless this is that repetition."""
    from fedcore.cli.job_output import print_detached
    from fedcore.jobs.local.backend import LocalJob
    from fedcore.jobs.local.launch import ANSWER_VARIABLE, start_in_background
    from fedcore.jobs.messenger import TerminalMessenger

    is_in_background = ANSWER_VARIABLE in os.environ
    if is_in_background:
        return
    messenger = TerminalMessenger()
    arguments = [str(context.info_name), *context.meta[ARGUMENTS]]
    run_dir = start_in_background(arguments, messenger, detach=True)
    raise typer.Exit(print_detached(LocalJob(run_dir, messenger)))


def use_data(paths: list[Path] | None, run_dir: Path | None = None) -> list[Path]:
    """Pass the paths of ``--data`` on to the processes that this one starts.

    If there are several, or a pattern, return the data of each worker. Those of an earlier start
    in ``run_dir`` keep their workers.
    """
    if not paths:
        return []
    paths = [path.expanduser() for path in paths]  # the shell leaves ~ alone within quotes
    try:
        if len(paths) == 1 and "*" not in str(paths[0]):
            if not is_per_worker(paths[0]):
                _expand_data(paths[0])
            os.environ["FEDCORE_DATA"] = str(paths[0].absolute())
            return []
        matches = [match for path in paths for match in _expand_data(path)]
        as_given = {Path(os.path.abspath(match)): match for match in matches}  # noqa: PTH100 - it keeps links
        if len(as_given) < len(matches):
            raise typer.BadParameter("it names a path twice", param_hint="--data")
        folders = list(as_given)
        if run_dir is not None and run_dir.is_dir():
            from fedcore.jobs.local.data_owners import keep_owners

            folders = keep_owners(folders, run_dir)
        os.environ["FEDCORE_DATA"] = str(join_paths(folders))
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--data") from None
    return [as_given[folder] for folder in folders[: len(matches)]]


def _expand_data(path: Path) -> list[Path]:
    """Return a pattern's matches, or the path itself. Raise ValueError if there is no such data."""
    matches = find_matches(path) if "*" in str(path) else []
    if not (matches or path.exists()):
        raise ValueError(f"{path} does not exist; check the path")
    return matches or [path]


def _with_worker_for_each(
    matches: list[Path], overrides: tuple[tuple[str, str], ...]
) -> tuple[tuple[str, str], ...]:
    """Return the assignments with a worker for each match of ``--data``."""
    path = "spec.workers.replicas"
    needed = str(len(matches))
    asked = dict(overrides).get(path, needed)
    if asked != needed:
        raise typer.BadParameter(
            f"it has {count(len(matches), 'match', 'matches')}, but the number of workers is "
            f"{asked}; leave that number out, or change the pattern",
            param_hint="--data",
        )
    return (*overrides, (path, needed))


def assign(texts: list[str] | None, **shortcuts: int | None) -> tuple[tuple[str, str], ...]:
    """Return the assignments of ``--set``, and of the options that are short for one."""
    assignments = parse_assignments(texts)
    paths = {"workers": "spec.workers.replicas", "rounds": "spec.rounds", "seed": "spec.seed"}
    for option, value in shortcuts.items():
        if value is not None:
            assignments.append((paths[option], str(value)))
    return tuple(assignments)


class _InitCommand(HintingCommand):
    """Lists the templates in its help. Finding them would slow down every other command."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        listing = [f"[bold]{name}[/bold]  {text}" for name, text in templates().items()]
        self.epilog = "\n\n".join([self.epilog or "", "Templates:", *listing, TRAINERS_HINT])


@app.command(
    cls=_InitCommand,
    epilog="Example: [bold]fedcore init my-project && fedcore run my-project[/bold]",
)
def init(
    *,
    path: Annotated[str, typer.Argument(help="Folder for the project. The job is named after it.")],
    template: Annotated[
        str, typer.Option("--template", "-t", help="Template to start from; see the list below.")
    ] = DEFAULT,
    directory: Annotated[
        Path | None,
        typer.Option("--directory", "-C", help="Parent directory. Default: the current one."),
    ] = None,
) -> None:
    """Create a project from a template.

    The project is ready to run. It contains a job.yaml, the training code and a README. A folder
    that already has your training script gets only a job.yaml.
    """
    from fedcore.cli.init import init as init_now

    raise typer.Exit(init_now(path, directory or Path(), template))


@app.command(
    cls=HintingCommand,
    epilog=(
        "Examples: [bold]fedcore validate job.yaml[/bold]  ·  [bold]fedcore validate --resolved "
        "job.yaml[/bold]  ·  [bold]fedcore validate examples/*.yaml[/bold]"
    ),
)
def validate(
    *,
    jobs: Annotated[
        list[Path],
        typer.Argument(
            metavar="JOB.yaml", help="Job files, or folders of projects or Flower apps."
        ),
    ],
    assignments: Assignments = None,
    resolved: Annotated[
        bool, typer.Option(help="Print each job with all defaults and the source of each value.")
    ] = False,
    trial: Annotated[
        bool,
        typer.Option(
            "--try", help="Also create the task of worker 0 and train one batch or epoch."
        ),
    ] = False,
    data: Annotated[
        list[Path] | None, typer.Option(metavar="PATH", help="With --try: the data, as for run.")
    ] = None,
) -> None:
    """Check job files without running them.

    Lists all errors, each with its file and line.

    Exit codes: 0 all files are valid, 2 there are errors.
    """
    from fedcore.cli.validate import validate as validate_now

    if data and not trial:
        raise typer.BadParameter("only --try reads data", param_hint="--data")
    use_data(data)
    raise typer.Exit(
        validate_now(jobs, parse_assignments(assignments), resolved=resolved, trial=trial)
    )


@app.command(
    cls=JobCommand,
    epilog=(
        "Examples: [bold]fedcore run my-project --data 'hospitals/*'[/bold]  ·  "
        "[bold]fedcore run job.yaml --workers 8 --set spec.quorum.percent=100[/bold]  ·  "
        "[bold]fedcore run my-project --on kubernetes -n team[/bold]"
    ),
)
def run(
    context: typer.Context,
    *,
    job: Annotated[
        Path | None,
        typer.Argument(
            metavar="PROJECT",
            help=(
                "Job file, or a folder containing job.yaml or a Flower app. Default: the current "
                "folder, or a built-in MNIST example."
            ),
        ),
    ] = None,
    data: Annotated[
        list[Path] | None, typer.Option(metavar="PATH", rich_help_panel=LOCAL, help=_DATA_HELP)
    ] = None,
    workers: Annotated[
        int | None, typer.Option(help="Number of workers (spec.workers.replicas).")
    ] = None,
    rounds: Annotated[int | None, typer.Option(help="Number of rounds (spec.rounds).")] = None,
    seed: Annotated[int | None, typer.Option(help="Random seed (spec.seed).")] = None,
    assignments: Assignments = None,
    sites: Annotated[
        str,
        typer.Option(
            metavar="NAME,NAME",
            rich_help_panel=STUDIES,
            help="Sites that train. Default: all except the validation sites.",
        ),
    ] = "",
    validation_sites: Annotated[
        str,
        typer.Option(
            metavar="NAME,NAME", rich_help_panel=STUDIES, help="Sites that only evaluate the model."
        ),
    ] = "",
    upload_data: UploadData = False,
    detach: Detach = False,
    json: AsJson = False,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Do not show progress.")] = False,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Print every event.")] = False,
    log_format: LogFormat = "text",
    simulate: Annotated[
        bool, typer.Option("--simulate", rich_help_panel=LOCAL, help=_SIMULATE_HELP)
    ] = False,
    fork: Annotated[
        bool, typer.Option(envvar="FEDCORE_FORK", rich_help_panel=LOCAL, help=_FORK_HELP)
    ] = True,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            envvar="FEDCORE_RUN_DIR",
            rich_help_panel=LOCAL,
            help="Output directory. A run that it contains continues. Default: runs/<UTC>-<job>.",
        ),
    ] = None,
    job_dir: Annotated[Path | None, typer.Option(hidden=True, rich_help_panel=LOCAL)] = None,
    port: Annotated[
        int | None,
        typer.Option(
            envvar="FEDCORE_PORT",
            min=1,
            max=65535,
            rich_help_panel=LOCAL,
            help="Port that the workers connect to. Default: 8470, or another free port.",
        ),
    ] = None,
    metrics_port: Annotated[
        int | None,
        typer.Option(
            envvar="FEDCORE_METRICS_PORT",
            min=1,
            max=65535,
            rich_help_panel=LOCAL,
            help="Port of the metrics. Default: 9464, or another free port.",
        ),
    ] = None,
    kill: Annotated[
        list[str] | None,
        typer.Option(
            metavar="WORKER@ROUND",
            rich_help_panel=LOCAL,
            help="Kill a process once, for example worker-2@3 or coordinator@4. Repeatable.",
        ),
    ] = None,
    slow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="WORKER=FACTOR",
            rich_help_panel=LOCAL,
            help="Slow down a worker: with worker-1=4, it takes four times as long. Repeatable.",
        ),
    ] = None,
    tracker: Annotated[
        list[str] | None,
        typer.Option(
            envvar="FEDCORE_TRACKERS",
            metavar="NAME",
            rich_help_panel=LOCAL,
            help=(
                "Send metrics to tensorboard, mlflow or your own MODULE:CLASS. Repeatable, or "
                "comma-separated."
            ),
        ),
    ] = None,
    report: Annotated[
        bool, typer.Option(rich_help_panel=LOCAL, help="Write plots and report.html at the end.")
    ] = True,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            rich_help_panel=CLUSTER,
            help="Print the objects as YAML, without contacting the cluster.",
        ),
    ] = False,
    keep_jobs: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="N",
            rich_help_panel=CLUSTER,
            help=(
                "Submit only if the jobs with the same metadata.generateName have ended. Then "
                "delete them, except for the newest N and the last successful one."
            ),
        ),
    ] = None,
) -> None:
    """Run a job, and follow it until it ends.

    On this computer, everything that the run produces goes to its run directory, and Ctrl-C stops
    it. Elsewhere, the job gets a snapshot of the project, and Ctrl-C does not affect the job.

    Exit codes: 0 succeeded, 1 failed, 2 not started, 3 too few workers, 4 cluster unreachable or
    access denied, 130 interrupted or stopped.
    """
    if quiet and verbose:
        raise typer.BadParameter("choose one of them", param_hint="--quiet / --verbose")
    is_followed = not (detach or dry_run)
    if not is_followed and (json or verbose):
        raise typer.BadParameter("the job is not followed", param_hint="--json / --verbose")
    if dry_run and keep_jobs is not None:
        raise typer.BadParameter("choose one of them", param_hint="--dry-run / --keep-jobs")
    is_local = context.obj["on"] in {None, "local"}
    if is_local:
        _refuse_remote_options(has_sites=bool(sites or validation_sites), upload_data=upload_data)
    overrides = assign(assignments, workers=workers, rounds=rounds, seed=seed)

    if not is_local:
        limit_threads(os.environ)
        with importing():
            from fedcore.jobs.interface import RunRequest
            from fedcore.reporting.views.choose_view import ViewOptions

        request = RunRequest(
            job or Path(),
            overrides,
            split_names(sites),
            split_names(validation_sites),
            keep_jobs=keep_jobs,
            upload_data=upload_data,
        )
        if dry_run:
            raise typer.Exit(_print_manifests(context, request, log_format))
        view_options = ViewOptions(quiet, verbose, log_format)
        raise typer.Exit(_submit(context, request, view_options, detach=detach, as_json=json))

    # On this computer, this very process carries out the run, or a copy of it in the background.
    matches = use_data(data, run_dir)
    if matches:
        overrides = _with_worker_for_each(matches, overrides)
    if matches and not quiet and log_format == "text":
        owners = [f"worker-{index} {match}" for index, match in enumerate(matches)]
        print(f"data: {first_names(owners, _SHOWN_FOLDERS)}", file=sys.stderr)
    if detach:
        exit_after_detaching(context)
    # The fork server starts first, so that its imports run beside those below.
    launcher = start_launcher(fork=fork)
    with importing():
        from fedcore.cli.run import run_here
        from fedcore.jobs.local.plan import RunOptions
        from fedcore.reporting.views.choose_view import ViewOptions
        from fedcore.runs import trackers
        from fedcore.supervision.fault_injection import parse_kill, parse_slow

    options = RunOptions(
        overrides,
        run_dir,
        port,
        metrics_port,
        kills=parse_each("--kill", parse_kill, kill),
        slows=parse_each("--slow", parse_slow, slow),
        trackers=trackers.split_names(tracker or ()),
        log_format=log_format,
        report=report,
        simulate=simulate,
        fork=fork,
    )
    view_options = ViewOptions(quiet, verbose, log_format)
    raise typer.Exit(run_here(job, job_dir, options, launcher, view_options, as_json=json))


def _refuse_remote_options(*, has_sites: bool, upload_data: bool) -> None:
    """Refuse what a hub and a cluster both take, but a run on this computer does not."""
    if has_sites:
        require_extension("a job with sites")
        raise typer.BadParameter("sites need --on hub or --on kubernetes")
    if upload_data:
        raise typer.BadParameter("it needs --on hub or --on kubernetes", param_hint="--upload-data")


def _print_manifests(context: typer.Context, request: RunRequest, log_format: str) -> int:
    """Print the objects that a cluster would get, and return the exit code 0."""
    with open_backend(context, log_format) as backend:
        print(backend.manifests(request), end="")
    return 0


def _submit(
    context: typer.Context,
    request: RunRequest,
    view_options: ViewOptions,
    *,
    detach: bool,
    as_json: bool,
) -> int:
    """Send a job to a hub or a cluster, follow it unless detached, and return the exit code."""
    with ExitStack() as stack:
        with importing():  # most of a submission's time goes to imports
            from fedcore.cli.job_output import print_detached, watch_job

            backend = stack.enter_context(open_backend(context, view_options.log_format))
            job = backend.submit(request)
        if detach:
            return print_detached(job)
        return watch_job(job, view_options, as_json=as_json)


@app.command(cls=JobCommand, epilog="Example: [bold]fedcore stop[/bold]")
def stop(context: typer.Context, job: JobName = None) -> None:
    """Stop a job so that it can be resumed, and wait until it has stopped."""
    from fedcore.jobs.follow import stop_job

    with open_job(context, job) as handle:
        print(stop_job(handle))


@app.command(cls=JobCommand, epilog="Example: [bold]fedcore resume latest --rounds 50[/bold]")
def resume(
    context: typer.Context,
    job: JobName = None,
    *,
    rounds: Annotated[int | None, typer.Option(min=1, help="New total number of rounds.")] = None,
    project: Annotated[
        Path | None,
        typer.Option(metavar="FOLDER", help="Continue with the files in this folder."),
    ] = None,
    assignments: Assignments = None,
    upload_data: UploadDataToCluster = False,
    detach: Detach = False,
) -> None:
    """Continue a job from its latest checkpoint.

    Works for jobs that have stopped or failed. To continue one that has succeeded, increase
    --rounds. Exit codes: the same as for run.
    """
    from fedcore.cli.job_output import print_detached, watch_job
    from fedcore.protocol.events import current_time
    from fedcore.reporting.views.choose_view import ViewOptions

    changes = assign(assignments, rounds=rounds)
    options = ViewOptions(since=current_time())
    with open_job(context, job, detach=detach) as handle:
        handle.resume(project=project, assignments=changes, upload_data=upload_data)
        if detach:
            raise typer.Exit(print_detached(handle))
        is_local = handle.place == "local"
        raise typer.Exit(watch_job(handle, options, stops_on_interrupt=is_local))
