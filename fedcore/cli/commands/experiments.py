"""The command that compares settings."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from fedcore._util.process.launcher import importing
from fedcore.cli.commands.train import start_launcher
from fedcore.cli.job_command import (
    CLUSTER,
    LOCAL,
    AsJson,
    Assignments,
    JobCommand,
    UploadDataToCluster,
    open_backend,
)
from fedcore.cli.repeated_options import parse_assignments, parse_each

app = typer.Typer()


@app.command(
    cls=JobCommand,
    epilog="Example: [bold]fedcore sweep . --grid spec.workload.epochs=1,5 --seeds 0-4[/bold]",
)
def sweep(
    context: typer.Context,
    *,
    project: Annotated[
        Path, typer.Argument(metavar="PROJECT", help="Job file, or a folder containing job.yaml.")
    ] = Path(),
    grid: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH=VALUE,VALUE", help="Values of a field. Repeat it to try all combinations."
        ),
    ] = None,
    settings: Annotated[
        Path | None,
        typer.Option(
            help="File with named settings. Default without --grid: the project's sweep.yaml."
        ),
    ] = None,
    seeds: Annotated[
        str, typer.Option(metavar="LIST", help="Seeds, such as 0-4 or 1,7. Default: the job's.")
    ] = "",
    assignments: Assignments = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Folder for the runs. Default: runs/sweep-<job>."),
    ] = None,
    json: AsJson = False,
    simulate: Annotated[
        bool, typer.Option("--simulate", rich_help_panel=LOCAL, help="Simulate the workers.")
    ] = False,
    parallel: Annotated[
        int, typer.Option(min=1, rich_help_panel=CLUSTER, help="Number of jobs at a time.")
    ] = 4,
    upload_data: UploadDataToCluster = False,
) -> None:
    """Compare settings, with several seeds each.

    Prints the mean and the standard deviation of the final metrics. If you repeat the command, runs
    that have ended are kept.

    Exit codes: 0 all runs succeeded, 1 some failed, 2 refused, 4 cluster unreachable or access
    denied, 130 interrupted.
    """
    if context.obj["on"] == "hub":
        raise typer.BadParameter("a sweep runs locally or on Kubernetes", param_hint="--on")
    is_local = context.obj["on"] != "kubernetes"
    launcher = start_launcher(fork=is_local)
    with importing():
        from fedcore.cli.sweep import sweep as sweep_now
        from fedcore.jobs.local.job_files import find_job_file
        from fedcore.jobs.messenger import TerminalMessenger
        from fedcore.jobs.sweep import runners
        from fedcore.jobs.sweep import settings as parsing
        from fedcore.jobs.sweep.plan import Runner, SweepRequest

    file = find_job_file(project)
    axes = list(parse_each("--grid", parsing.parse_axis, grid))
    default_settings = file.parent / parsing.SETTINGS_FILE
    if settings is None and not axes and default_settings.exists():
        settings = default_settings
    if settings is not None:
        axes.insert(0, parsing.read_settings(settings))
    seed_list = parse_each("--seeds", parsing.parse_seeds, [seeds])[0] if seeds else []
    shared = tuple(parse_assignments(assignments))
    request = SweepRequest(file, parsing.combine(axes), seed_list, shared, output, settings)

    with ExitStack() as stack:
        runner: Runner
        if is_local:
            runner = runners.LocalRunner(file, launcher, TerminalMessenger(), simulate)
        else:
            backend = stack.enter_context(open_backend(context))
            runner = runners.KubernetesRunner(file, backend, parallel, upload_data)
        raise typer.Exit(sweep_now(request, runner, as_json=json))
