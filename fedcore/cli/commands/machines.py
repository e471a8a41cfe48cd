"""The commands that run a job on several machines without Kubernetes.

Each also starts the bare process, with the options of `fedcore.cli.process_command`. Pods and
``fedcore run`` use that form.
"""

from __future__ import annotations

import os
import re
import socket
import sys
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.main import get_command

from fedcore._util.process.launcher import Launcher, importing, limit_threads
from fedcore._util.process.ports import RPC_PORT
from fedcore.cli.commands.train import assign, use_data
from fedcore.cli.error_output import fail
from fedcore.cli.hints import HintingCommand
from fedcore.cli.job_command import Assignments, LogFormat  # noqa: TC001 - typer reads the annotations
from fedcore.cli.repeated_options import only_value
from fedcore.jobs.errors import JobError

app = typer.Typer()
_Project = Annotated[
    Path,
    typer.Argument(
        metavar="PROJECT",
        show_default=False,
        help="Job file, or a folder containing job.yaml. Default: the current folder.",
    ),
]
_BARE_CONTEXT = "fedcore.bare_process"
_BARE_PROCESS_SIGNS = {
    "coordinator": ("--job", "FEDCORE_JOB_FILE"),
    "worker": ("--coordinator", "FEDCORE_COORDINATOR"),
}
"""The option, and its variable, that each bare process requires and the other form lacks."""


class _ProcessCommand(HintingCommand):
    """Starts the bare process if the arguments or the environment ask for it."""

    def parse_args(self, ctx: Any, args: list[str]) -> Any:
        flag, variable = _BARE_PROCESS_SIGNS[str(self.name)]
        has_flag = any(word.partition("=")[0] == flag for word in args)
        if not (has_flag or os.environ.get(variable)):
            return super().parse_args(ctx, args)

        from fedcore.cli.process_command import coordinator_app, worker_app

        program = coordinator_app() if self.name == "coordinator" else worker_app()
        ctx.meta[_BARE_CONTEXT] = get_command(program).make_context(self.name, args, ctx.parent)
        return []

    def invoke(self, ctx: Any) -> Any:
        bare = ctx.meta.get(_BARE_CONTEXT)
        return super().invoke(ctx) if bare is None else bare.command.invoke(bare)


def _check_host(host: str) -> str:
    try:
        return str(ip_address(host.strip("[]")))
    except ValueError:
        if re.fullmatch(r"[\w.-]+", host, re.ASCII):
            return host
    raise typer.BadParameter(
        "give only a host name or an IP address, such as lab-1; a port goes after --port",
        param_hint="--address",
    )


@app.command(
    cls=_ProcessCommand,
    epilog=(
        "Example: [bold]fedcore coordinator my-project --address lab-1[/bold]\n\n"
        "For certificates of your own, see fedcore coordinator --job JOB.yaml --help."
    ),
)
def coordinator(
    project: _Project = Path(),
    *,
    address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST",
            help="Name or IP address by which the workers reach this machine. Default: its name.",
        ),
    ] = None,
    port: Annotated[
        int, typer.Option(min=1, max=65535, help="Port that the workers connect to.")
    ] = RPC_PORT,
    workers: Annotated[
        int | None, typer.Option(help="Number of workers (spec.workers.replicas).")
    ] = None,
    rounds: Annotated[int | None, typer.Option(help="Number of rounds (spec.rounds).")] = None,
    assignments: Assignments = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            help="Output directory. A run that it contains continues. Default: runs/<job>."
        ),
    ] = None,
    metrics_port: Annotated[
        int | None,
        typer.Option(
            min=1, max=65535, help="Local port of the metrics. Default: 9464, or another free port."
        ),
    ] = None,
    tracker: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Send metrics to tensorboard or mlflow. Repeatable."),
    ] = None,
    log_format: LogFormat = "text",
    job_dir: Annotated[Path | None, typer.Option(hidden=True)] = None,
) -> None:
    """Coordinate a job whose workers run on other machines.

    Prints the command for each worker, and follows the job as run does. The connections use TLS and
    tokens, which this command creates. After a crash or Ctrl-C, the same command continues the job.

    Exit codes: the same as for run.
    """
    limit_threads(os.environ)
    with importing():
        from fedcore.cli.run import run_here
        from fedcore.jobs.local.plan import RunOptions
        from fedcore.reporting.views.choose_view import ViewOptions
        from fedcore.runs.trackers import split_names

    options = RunOptions(
        assign(assignments, workers=workers, rounds=rounds),
        run_dir,
        port,
        metrics_port,
        trackers=split_names(tracker or ()),
        log_format=log_format,
        address=_check_host(address or socket.gethostname()),
    )
    view_options = ViewOptions(log_format=log_format)
    try:
        raise typer.Exit(run_here(project, job_dir, options, Launcher(), view_options))
    except JobError as error:
        raise typer.Exit(fail(error)) from None


@app.command(
    cls=_ProcessCommand,
    epilog=(
        "Example: [bold]fedcore worker my-project --join worker-0.txt --data images[/bold]\n\n"
        "For certificates of your own, see fedcore worker --coordinator URL --help."
    ),
)
def worker(
    project: _Project = Path(),
    *,
    join: Annotated[
        str,
        typer.Option(
            envvar="FEDCORE_JOIN",
            metavar="STRING|FILE",
            help="This worker's join string from fedcore coordinator, or a file that contains it.",
        ),
    ],
    data: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="PATH",
            help="Folder or file with this worker's data. {index} is replaced by its index.",
        ),
    ] = None,
    no_data: Annotated[
        bool,
        typer.Option("--no-data", help="Train on what the script uses if it is given no data."),
    ] = False,
    state_dir: Annotated[
        Path | None,
        typer.Option(
            help="Folder for what the worker keeps across restarts. Default: one for this run in "
            "~/.local/state/fedcore."
        ),
    ] = None,
    model_file: Annotated[
        Path | None, typer.Option(help="Write the final model to this file when the job has ended.")
    ] = None,
    metrics_port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help="Serve Prometheus metrics on this local port."),
    ] = None,
) -> None:
    """Train as one worker of a job that fedcore coordinator runs.

    The data stays on this machine; weights and metrics go to the coordinator. After a crash or
    Ctrl-C, the same command continues.

    Exit codes: 0 the job has ended, 1 the training failed, 2 refused, 3 too few workers, 4 the
    coordinator cannot be reached, 5 the disk is full.
    """
    from fedcore.jobs.machines.join import read_join
    from fedcore.jobs.machines.worker import prepare_worker
    from fedcore.supervision.processes import COMMAND

    if only_value("--data", data) and no_data:
        raise typer.BadParameter("choose one of them", param_hint="--data / --no-data")
    use_data(data)
    try:
        parts = read_join(join)
        start = prepare_worker(project, parts, state_dir, needs_data=not no_data)
    except JobError as error:
        raise typer.Exit(fail(error)) from None
    print(
        f"worker-{parts.index} joins {parts.address}, and keeps its state in {start.state_dir}",
        file=sys.stderr,
        flush=True,
    )
    passed_on = {"--model-file": model_file, "--metrics-port": metrics_port}
    options = [f"{flag}={value}" for flag, value in passed_on.items() if value is not None]
    # A new interpreter has the job's variables from its start, and no secret in its command line.
    os.execve(COMMAND[0], [*COMMAND, *start.arguments, *options], start.environment)  # noqa: S606 - no shell is needed
