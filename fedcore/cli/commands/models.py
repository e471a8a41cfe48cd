"""The commands that use a finished model."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from fedcore.cli.commands.train import exit_after_detaching, start_launcher
from fedcore.cli.help import STUDIES
from fedcore.cli.hints import HintingCommand
from fedcore.cli.job_command import (
    LOCAL,
    Assignments,
    Best,
    Detach,
    JobCommand,
    UploadData,
    open_backend,
    split_names,
)
from fedcore.cli.repeated_options import only_value, parse_assignments

app = typer.Typer()
_Project = Annotated[
    Path | None,
    typer.Option(
        metavar="FOLDER",
        help="Folder with the task's code. Default: the folder that the run used.",
    ),
]
FinishedModel = Annotated[
    str,
    typer.Argument(
        metavar="RUN",
        help="Run directory, name or folder of a job, model.safetensors, or latest.",
    ),
]


@app.command(
    cls=JobCommand,
    epilog="Example: [bold]fedcore evaluate latest --data new-patients.csv[/bold]",
)
def evaluate(
    context: typer.Context,
    finished: Annotated[
        str, typer.Argument(metavar="JOB", help="Run directory, name of a job, or latest.")
    ],
    *,
    paths: Annotated[
        list[Path] | None,
        typer.Option(
            "--data", exists=True, rich_help_panel=LOCAL, help="Evaluate on this table or folder."
        ),
    ] = None,
    sites: Annotated[
        str,
        typer.Option(
            metavar="NAME,NAME",
            rich_help_panel=STUDIES,
            help=(
                "Evaluate at these sites, by default of your hub. Waits until each has approved "
                "or declined."
            ),
        ),
    ] = "",
    best: Best = False,
    project: _Project = None,
    assignments: Assignments = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            rich_help_panel=LOCAL, help="Output directory. Default: runs/<UTC>-<job>-validation."
        ),
    ] = None,
    upload_data: UploadData = False,
    detach: Detach = False,
) -> None:
    """Evaluate a finished model on other data.

    Runs a job that trains nothing. Your own task or script must choose to evaluate all rows; see
    docs/guides/validation.md.

    Exit codes: the same as for run.
    """
    data = only_value("--data", paths)
    site_names = split_names(sites)
    if (data is not None) == bool(site_names):  # both, or neither
        raise typer.BadParameter("choose one of them", param_hint="--data / --sites")
    if site_names and (run_dir or context.obj["on"] == "local"):
        raise typer.BadParameter(
            "cannot be combined with --run-dir or --on local", param_hint="--sites"
        )
    if upload_data and not site_names:
        raise typer.BadParameter("it needs --sites", param_hint="--upload-data")
    overrides = tuple(parse_assignments(assignments))

    if data is None:
        exit_code = _evaluate_at_sites(
            context,
            finished,
            project,
            site_names,
            overrides,
            best=best,
            detach=detach,
            upload_data=upload_data,
        )
    else:
        if detach:
            exit_after_detaching(context)
        exit_code = _evaluate_here(finished, project, data, overrides, run_dir, best=best)
    raise typer.Exit(exit_code)


def _evaluate_here(
    finished: str,
    project: Path | None,
    data: Path,
    overrides: tuple[tuple[str, str], ...],
    run_dir: Path | None,
    *,
    best: bool,
) -> int:
    """Evaluate a finished job's model on data of this computer, and return the exit code."""
    # The fork server starts first, so that its imports run beside those below.
    launcher = start_launcher()

    from fedcore.cli.run import run_here
    from fedcore.jobs.evaluation_data import provide_data, warn_of_known_result
    from fedcore.jobs.evaluation_project import evaluation_project
    from fedcore.jobs.local.plan import RunOptions
    from fedcore.jobs.messenger import TerminalMessenger
    from fedcore.reporting.views.choose_view import ViewOptions

    messenger = TerminalMessenger()
    with evaluation_project(finished, project, messenger, best=best) as evaluation:
        os.environ.update(provide_data(data, evaluation, overrides))
        return run_here(
            evaluation.file,
            evaluation.code,
            RunOptions(overrides, run_dir),
            launcher,
            ViewOptions(),
            check_result=partial(
                warn_of_known_result, evaluation.trained_run, messenger=messenger, best=best
            ),
        )


def _evaluate_at_sites(
    context: typer.Context,
    finished: str,
    project: Path | None,
    sites: tuple[str, ...],
    overrides: tuple[tuple[str, str], ...],
    *,
    best: bool,
    detach: bool,
    upload_data: bool,
) -> int:
    """Ask sites to evaluate a finished job's model, and return the exit code."""
    from fedcore.cli.job_output import print_detached, watch_job
    from fedcore.jobs.evaluation_project import TargetCluster, evaluation_project
    from fedcore.jobs.interface import RunRequest
    from fedcore.jobs.local.runs import is_run_location
    from fedcore.jobs.messenger import TerminalMessenger
    from fedcore.reporting.views.choose_view import ViewOptions

    messenger = TerminalMessenger()
    context.obj["on"] = context.obj["on"] or "hub"
    with open_backend(context) as backend:
        # Only the backend finds the jobs of a cluster, or of a hub in another directory.
        is_on_cluster = context.obj["on"] == "kubernetes"
        trained_job = None
        if (is_on_cluster or context.obj["hub_dir"]) and not is_run_location(finished):
            trained = backend.find(finished)
            # The claim of a deleted job can still be read, but no job can start from it.
            if is_on_cluster and any(job.name == trained.name for job in backend.jobs()):
                trained_job = trained.name
            finished = str(trained.files())
        cluster = TargetCluster(trained_job) if is_on_cluster else None
        with evaluation_project(
            finished, project, messenger, best=best, sites=sites, cluster=cluster
        ) as evaluation:
            has_name = "metadata.name" in dict(overrides)
            request = RunRequest(
                evaluation.file, overrides, sites, may_rename=not has_name, upload_data=upload_data
            )
            job = backend.submit(request)
        if detach:
            return print_detached(job)
        return watch_job(job, ViewOptions())


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore export latest -o risk-model[/bold]")
def export(
    run: FinishedModel,
    *,
    output: Annotated[
        Path,
        typer.Option(
            "--output", "-o", metavar="FOLDER", help="Output folder. It must be new or empty."
        ),
    ] = Path("exported-model"),
    best: Best = False,
    data: Annotated[
        list[Path] | None,
        typer.Option(exists=True, help="Stand-in data, if the script loads any before it trains."),
    ] = None,
    project: _Project = None,
    assignments: Assignments = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Run another party's script without asking.")
    ] = False,
) -> None:
    """Export a model for use without FedCore.

    A script runs here without training, and saves the global model with its own code, so that its
    library can load it; see docs/guides/export.md, also for other kinds of models.

    Exit codes: 0 written, 2 there is no such model, the script does not save it, or the folder
    cannot be written.
    """
    from fedcore.cli.export import ScriptOptions
    from fedcore.cli.export import export as export_now

    overrides = tuple(parse_assignments(assignments))
    options = ScriptOptions(project, only_value("--data", data), overrides, is_confirmed=yes)
    raise typer.Exit(export_now(run, output, options, best=best))
