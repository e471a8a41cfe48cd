"""The command ``fedcore``.

Subcommands import what they need when they run, so that ``fedcore --help`` is fast.
"""

from __future__ import annotations

import copy
import os
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar

import typer

from fedcore.cli.hints import ARGUMENTS, HintingCommand, HintingGroup
from fedcore.cli.hub import app as hub_app
from fedcore.cli.hub import reporting_errors, submit
from fedcore.cli.init import DEFAULT, TRAINERS_HINT, templates
from fedcore.cli.repeated_options import parse_assignments, parse_each
from fedcore.cli.site import app as site_app
from fedcore.protocol.privacy_delta import DEFAULT_DELTA, MAX_DELTA, MIN_DELTA
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Iterator

_USAGE = 2
_INTERRUPTED = 130
_STARTED_OFTEN = {"run", "coordinator", "worker", "strategy"}
_PRELOAD = (
    "fedcore.cli.main",
    "fedcore.cli.process_command",
    "fedcore.cli.warm_up",
    "fedcore.reporting.views.live_page",
    "fedcore.coordinator.config",
    "fedcore.coordinator.main",
    "fedcore.federation.coordinator_api",
    "fedcore.client.options",
    "fedcore.worker.main",
    "fedcore.worker.worker",
    "fedcore.reporting.baseline_comparison",
    "fedcore.tasks.entrypoint_check",
    "numpy.random",
)
"""What the processes of a local run import."""


class _FedcoreGroup(HintingGroup):
    sections: ClassVar = {
        "Train": ("init", "validate", "run", "sweep", "stop"),
        "Inspect": ("list", "watch", "why", "logs", "report", "compare"),
        "Use a model": ("predict", "evaluate", "export"),
        "Several organizations": ("hub", "submit", "site", "stats", "privacy"),
        "Advanced": ("coordinator", "worker", "token", "crd"),
    }


app = typer.Typer(
    name="fedcore",
    cls=_FedcoreGroup,
    help="Federated learning on this computer or on Kubernetes, from the same job file.",
    epilog="Try the demo: [bold]fedcore run[/bold]\n\n"
    "Start a project: [bold]fedcore init my-project && fedcore run my-project/job.yaml[/bold]\n\n"
    "Run it on Kubernetes: [bold]kubectl fedjob submit my-project[/bold]",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    rich_markup_mode="rich",
)
app.add_typer(hub_app, name="hub")
app.add_typer(site_app, name="site")
_command = partial(app.command, cls=HintingCommand)
_command(epilog="Example: [bold]fedcore submit my-project --validation-sites hospital-d[/bold]")(
    submit
)


def main() -> None:
    """Run the command ``fedcore``."""
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")  # the terminal may not be able to print ● and ✔
    command = sys.argv[1] if len(sys.argv) > 1 else ""
    application = _with_only(command) if command in _STARTED_OFTEN else app
    application(prog_name="fedcore")


def _with_only(name: str) -> typer.Typer:
    """Return the application with one command. Building all the others would take each process of a
    run a tenth of a second.
    """
    reduced = copy.copy(app)
    reduced.registered_commands = [
        one for one in app.registered_commands if getattr(one.callback, "__name__", "") == name
    ]
    reduced.registered_groups = []
    return reduced


def _show_version(wanted: bool) -> None:  # noqa: FBT001 - typer's form of a callback
    if wanted:
        print(f"fedcore {build_version()}")
        raise typer.Exit


@app.callback()
def fedcore(
    *,
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_show_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    """Federated learning on this computer or on Kubernetes, from the same job file."""


_FAULTS = "Fault injection"
_OUTPUT = "Output"


@_command(
    epilog=(
        "Examples: [bold]fedcore run job.yaml --workers 8 --set spec.quorum.percent=100[/bold]  "
        "·  [bold]fedcore run job.yaml --kill worker-2@3 --kill coordinator@4 --slow "
        "worker-1=4[/bold]"
    ),
)
def run(
    context: typer.Context,
    *,
    job: Annotated[
        Path | None,
        typer.Argument(
            metavar="JOB.yaml",
            help=(
                "Job file, or a folder containing job.yaml or a Flower app. Default: job.yaml, or "
                "a built-in MNIST example."
            ),
        ),
    ] = None,
    workers: Annotated[
        int | None, typer.Option(help="Number of workers (spec.workers.replicas).")
    ] = None,
    rounds: Annotated[int | None, typer.Option(help="Number of rounds (spec.rounds).")] = None,
    seed: Annotated[int | None, typer.Option(help="Random seed (spec.seed).")] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="PATH=VALUE",
            help="Set any field of the job, for example spec.quorum.percent=100. Repeatable.",
        ),
    ] = None,
    simulate: Annotated[
        bool,
        typer.Option(
            "--simulate",
            help=(
                "Simulate up to 100,000 workers, with one process per core instead of one per "
                "worker."
            ),
        ),
    ] = False,
    fork: Annotated[
        bool,
        typer.Option(
            envvar="FEDCORE_FORK",
            help=(
                "Start faster by importing FedCore and PyTorch once for all processes. Has no "
                "effect on macOS."
            ),
        ),
    ] = True,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            envvar="FEDCORE_RUN_DIR",
            help=(
                "Output directory. A run in it continues if it was interrupted, has failed, or "
                "gets more rounds. Default: runs/<UTC>-<job>."
            ),
        ),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            envvar="FEDCORE_PORT",
            min=1,
            max=65535,
            help="Port that the workers connect to. Default: 8470, or another free port.",
        ),
    ] = None,
    metrics_port: Annotated[
        int | None,
        typer.Option(
            envvar="FEDCORE_METRICS_PORT",
            min=1,
            max=65535,
            help="Port of the live page and the metrics. Default: 9464, or another free port.",
        ),
    ] = None,
    kill: Annotated[
        list[str] | None,
        typer.Option(
            metavar="WORKER@ROUND",
            rich_help_panel=_FAULTS,
            help="Kill a process once, for example worker-2@3 or coordinator@4. Repeatable.",
        ),
    ] = None,
    slow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="WORKER=FACTOR",
            rich_help_panel=_FAULTS,
            help="Slow down a worker: with worker-1=4, it takes four times as long. Repeatable.",
        ),
    ] = None,
    tracker: Annotated[
        list[str] | None,
        typer.Option(
            envvar="FEDCORE_TRACKERS",
            metavar="NAME",
            rich_help_panel=_OUTPUT,
            help=(
                "Send metrics to tensorboard, mlflow or your own MODULE:CLASS. Repeatable, or "
                "comma-separated."
            ),
        ),
    ] = None,
    json: Annotated[
        bool,
        typer.Option("--json", rich_help_panel=_OUTPUT, help="Print a JSON summary at the end."),
    ] = False,
    quiet: Annotated[
        bool, typer.Option("--quiet", "-q", rich_help_panel=_OUTPUT, help="Do not show progress.")
    ] = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", rich_help_panel=_OUTPUT, help="Print every event.")
    ] = False,
    log_format: Annotated[
        str,
        typer.Option(
            envvar="FEDCORE_LOG_FORMAT",
            metavar="text|json",
            rich_help_panel=_OUTPUT,
            help="Output format.",
        ),
    ] = "text",
    report: Annotated[
        bool,
        typer.Option(
            "--report/--no-report",
            rich_help_panel=_OUTPUT,
            help="Write plots and report.html at the end.",
        ),
    ] = True,
) -> None:
    """Train a model on this computer.

    Starts a coordinator and the workers of a job, and restarts processes that fail. Everything that
    the run produces goes to its run directory.

    Exit codes: 0 succeeded, 1 failed, 2 not started, 3 too few workers, 130 interrupted (resume
    with the same --run-dir).
    """
    if quiet and verbose:
        raise typer.BadParameter("choose one of them", param_hint="--quiet / --verbose")
    if log_format not in {"text", "json"}:
        raise typer.BadParameter(
            f'invalid log format "{log_format}"; choose text or json', param_hint="--log-format"
        )
    from fedcore._util.process.launcher import Launcher, importing, limit_threads

    limit_threads(os.environ)
    # First, so that the fork server's imports run beside ours.
    launcher = Launcher(_PRELOAD if fork else ())
    with importing():
        from fedcore.cli.run import RunOptions
        from fedcore.cli.run import run as run_now
        from fedcore.integrations.flower.detection import PYPROJECT, is_flower_app
        from fedcore.runs.trackers import split_names
        from fedcore.supervision.fault_injection import parse_kill, parse_slow

    kills, slows = parse_each("--kill", parse_kill, kill), parse_each("--slow", parse_slow, slow)
    overrides = parse_assignments(assignments)
    for path, value in (
        ("spec.workers.replicas", workers),
        ("spec.rounds", rounds),
        ("spec.seed", seed),
    ):
        if value is not None:
            overrides.append((path, str(value)))

    if job is None and Path("job.yaml").is_file():
        job = Path("job.yaml")
    elif job is None and is_flower_app(Path(PYPROJECT)):
        job = Path(PYPROJECT)
    options = RunOptions(
        arguments=context.meta[ARGUMENTS],
        job=job,
        overrides=overrides,
        run_dir=run_dir,
        port=port,
        metrics_port=metrics_port,
        kills=kills,
        slows=slows,
        trackers=split_names(tracker or ()),
        json=json,
        quiet=quiet,
        verbose=verbose,
        log_format="json" if log_format == "json" else "text",
        report=report,
        simulate=simulate,
    )
    raise typer.Exit(run_now(options, launcher))


@_command(
    epilog="Examples: [bold]fedcore evaluate latest --data new-patients.csv[/bold]  ·  "
    "[bold]fedcore evaluate my-job --sites hospital-d[/bold]"
)
def evaluate(
    context: typer.Context,
    finished: Annotated[
        str, typer.Argument(metavar="RUN", help="Run directory, name of a hub's job, or latest.")
    ],
    *,
    data: Annotated[
        Path | None, typer.Option(exists=True, help="Evaluate locally on this table or folder.")
    ] = None,
    sites: Annotated[
        str, typer.Option(metavar="NAME,NAME", help="Evaluate at these sites of your hub.")
    ] = "",
    best: Annotated[
        bool,
        typer.Option(
            "--best", help="Use the model with the best main metric instead of the last one."
        ),
    ] = False,
    project: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Folder with the task's code. Default: the folder that the run used.",
        ),
    ] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="PATH=VALUE",
            help="Set any field of the job, as with fedcore run. Repeatable.",
        ),
    ] = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(help="With --data: output directory. Default: runs/<UTC>-<job>-validation."),
    ] = None,
    detach: Annotated[
        bool,
        typer.Option("--detach", "-d", help="With --sites: return instead of following the job."),
    ] = False,
) -> None:
    """Evaluate a finished model on other data.

    Runs a job that trains nothing. With --sites, it waits until each site has approved or declined.
    Your own task or script must choose to evaluate all rows; see docs/guides/validation.md.

    Exit codes: the same as for fedcore run.
    """
    if (data is None) != bool(sites.strip(", ")):
        raise typer.BadParameter("choose one of them", param_hint="--data / --sites")
    if run_dir if data is None else detach:
        raise typer.BadParameter("--run-dir needs --data, and --detach needs --sites")
    from fedcore._util.process.launcher import Launcher, limit_threads

    limit_threads(os.environ)
    from fedcore.cli.run import RunOptions
    from fedcore.cli.run import run as run_now
    from fedcore.jobs.evaluation_project import evaluation_project
    from fedcore.jobs.local.runs import find_hub

    with (
        reporting_errors(),
        evaluation_project(finished, project, best=best, ships=data is None, sites=sites) as made,
    ):
        if data is None:
            submit(
                made.file, sites=sites, assignments=assignments, detach=detach, hub_dir=find_hub()
            )
            return
        os.environ["FEDCORE_DATA"] = str(data.absolute())
        options = RunOptions(
            context.meta[ARGUMENTS],
            "evaluate",
            made.file,
            made.code,
            parse_assignments(assignments),
            run_dir,
        )
        raise typer.Exit(run_now(options, Launcher(_PRELOAD)))


@_command(
    epilog=(
        "Example: [bold]fedcore sweep job.yaml --grid spec.workload.epochs=1,5 --grid "
        "spec.task.parameters.learningRate=0.01,0.1[/bold]"
    )
)
def sweep(
    context: typer.Context,
    *,
    job: Annotated[
        Path, typer.Argument(metavar="JOB.yaml", help="Job file, or a folder containing job.yaml.")
    ],
    grid: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH=VALUE,VALUE",
            help="Values to try for a field of the job. Repeatable; all combinations are run.",
        ),
    ] = None,
    seeds: Annotated[
        int,
        typer.Option(
            min=1,
            max=1000,
            help="Number of seeds for each combination, counting up from spec.seed.",
        ),
    ] = 3,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="PATH=VALUE", help="Set a field of the job in all runs. Repeatable."
        ),
    ] = None,
    simulate: Annotated[
        bool, typer.Option("--simulate", help="Simulate the workers, as in fedcore run.")
    ] = False,
    fork: Annotated[
        bool, typer.Option(envvar="FEDCORE_FORK", help="Fork the processes, as in fedcore run.")
    ] = True,
    sweep_dir: Annotated[
        Path | None,
        typer.Option(
            help=(
                "Output directory. Its finished runs are kept, and others are resumed. Default: "
                "sweeps/<job>."
            )
        ),
    ] = None,
) -> None:
    """Run a job with several settings and seeds.

    Afterwards, fedcore compare shows the mean and standard deviation of the results for each
    setting.

    Exit codes: 0 all runs succeeded, 1 some did not, 2 not started, 130 interrupted (repeat the
    command to resume).
    """
    from fedcore._util.process.launcher import Launcher, importing, limit_threads

    limit_threads(os.environ)
    launcher = Launcher(_PRELOAD if fork else ())
    with importing():
        from fedcore.cli.sweep import SweepOptions
        from fedcore.cli.sweep import sweep as sweep_now
        from fedcore.jobs.sweep.grid import parse_axis

    axes, overrides = parse_each("--grid", parse_axis, grid), tuple(parse_assignments(assignments))
    raise typer.Exit(
        sweep_now(
            SweepOptions(context.meta[ARGUMENTS], job, axes, seeds, overrides, simulate, sweep_dir),
            launcher,
        )
    )


_Latest = Annotated[
    str,
    typer.Argument(metavar="RUN", help="Run directory, or a job on your hub. Default: the newest."),
]
_Stored = Annotated[
    str,
    typer.Argument(
        metavar="RUN",
        help="Run directory, s3:// location, or a job on your hub. Default: the newest.",
    ),
]


@contextmanager
def _finding_run() -> Iterator[None]:
    """End the command with a message if there is no such run."""
    from fedcore.reporting.write_report import NoRunError

    try:
        with reporting_errors():
            yield
    except NoRunError as problem:
        print(f"error: {problem}", file=sys.stderr)
        raise typer.Exit(_USAGE) from None
    except KeyboardInterrupt:
        raise typer.Exit(_INTERRUPTED) from None


@_command("list", epilog="Example: [bold]fedcore list[/bold]")
def list_(
    folder: Annotated[
        Path | None,
        typer.Argument(
            help="Folder of run directories, or a hub directory. Default: runs/ and hub/."
        ),
    ] = None,
) -> None:
    """List the runs and hub jobs on this computer."""
    from fedcore.cli.runs import list_runs

    with _finding_run():
        raise typer.Exit(list_runs(folder))


@_command(epilog="Example: [bold]fedcore watch[/bold]")
def watch(
    run: _Latest = "latest",
    *,
    log_format: Annotated[str, typer.Option(metavar="text|json", help="Output format.")] = "text",
) -> None:
    """Show the live progress of a run.

    Follows a run that was started elsewhere until it ends. Ctrl-C stops watching without affecting
    the run.

    Exit codes: the same as for fedcore run.
    """
    from fedcore.cli.runs import watch as watch_now

    with _finding_run():
        raise typer.Exit(watch_now(run, log_format="json" if log_format == "json" else "text"))


@_command(
    epilog=(
        "Examples: [bold]fedcore why[/bold]  ·  [bold]fedcore why runs/20261124-091103-mnist[/bold]"
    )
)
def why(run: _Stored = "latest") -> None:
    """Explain the state of a run and what to do about it."""
    from fedcore.cli.runs import why as explain

    with _finding_run():
        raise typer.Exit(explain(run))


@_command(
    epilog=(
        "Examples: [bold]fedcore logs[/bold]  ·  [bold]fedcore logs latest --role worker --index "
        "3 --tail 20 -f[/bold]"
    )
)
def logs(
    run: _Latest = "latest",
    *,
    role: Annotated[
        str | None,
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
        bool, typer.Option("--follow", "-f", help="Keep streaming until the run ends.")
    ] = False,
) -> None:
    """Print the logs of a run's coordinator and workers.

    Each line starts with the name of its process.
    """
    if role not in {None, "coordinator", "worker"}:
        raise typer.BadParameter(
            f'invalid role "{role}"; choose coordinator or worker', param_hint="--role"
        )
    from fedcore.cli.runs import logs as print_logs

    with _finding_run():
        raise typer.Exit(print_logs(run, role=role, indexes=index or (), tail=tail, follow=follow))


@_command(epilog="Example: [bold]fedcore stop[/bold]")
def stop(run: _Latest = "latest") -> None:
    """Stop a run or a hub's job on this computer.

    To continue it later, pass its directory to fedcore run --run-dir, or to fedcore hub resume.
    """
    from fedcore.cli.runs import stop as stop_now

    with _finding_run():
        raise typer.Exit(stop_now(run))


@_command(
    epilog=(
        "Examples: [bold]fedcore report[/bold]  ·  [bold]fedcore report runs/fit runs/validation "
        "--study study.html[/bold]"
    )
)
def report(
    runs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="RUN",
            help="Run directories, s3:// locations, or jobs on your hub. Default: the newest.",
        ),
    ] = None,
    study: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Write a study report. Default for several runs: study.html."
        ),
    ] = None,
    title: Annotated[
        str | None, typer.Option(metavar="TEXT", help="Title of the study report.")
    ] = None,
) -> None:
    """Write the report of a run, or of a whole study.

    For one run, it writes report.html and the plots, and once the run has ended, also its tables
    and summary. For several, it writes one document with their methods, results and protections.

    Exit codes: 0 written, 1 written without plots and report.html (matplotlib is missing), 2 no run
    found.
    """
    from fedcore.cli.report import report as report_now
    from fedcore.cli.report import report_study

    runs = runs or ["latest"]
    if len(runs) > 1 or study or title:
        raise typer.Exit(report_study(runs, study or Path("study.html"), title or "Study report"))
    raise typer.Exit(report_now(runs[0]))


_Model = Annotated[
    str,
    typer.Argument(
        metavar="RUN",
        help="Run directory, job on your hub, a site's job folder, model.safetensors, or latest.",
    ),
]
_Best = Annotated[
    bool,
    typer.Option("--best", help="Use the model with the best main metric instead of the last one."),
]


@_command(
    epilog=(
        "Example: [bold]fedcore predict latest new-patients.csv --keep patient_id -o "
        "risks.csv[/bold]"
    )
)
def predict(
    run: _Model,
    table: Annotated[
        Path, typer.Argument(metavar="TABLE", help="CSV or Parquet file, or a folder of them.")
    ],
    *,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output", "-o", help="CSV or Parquet file to write. Default: standard output."
        ),
    ] = None,
    keep: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN", help="Copy a column, such as an ID, to the output. Repeatable."
        ),
    ] = None,
    best: _Best = False,
    unknown_categories: Annotated[
        str,
        typer.Option(
            metavar="error|missing",
            help="Refuse unknown categories, or treat them as missing values.",
        ),
    ] = "error",
    absent_columns: Annotated[
        str,
        typer.Option(
            metavar="error|missing",
            help="Refuse a table that lacks a column, or treat its values as missing.",
        ),
    ] = "error",
) -> None:
    """Apply a finished model to a table.

    Works for regressions, boosting and table networks, with the same preprocessing as in training.

    Exit codes: 0 written, 2 there is no such model, or the table does not fit it.
    """
    from fedcore.cli.predict import predict as predict_now

    raise typer.Exit(
        predict_now(
            run,
            table,
            output,
            best=best,
            keep=keep or (),
            unknown=unknown_categories,
            absent=absent_columns,
        )
    )


@_command(epilog="Example: [bold]fedcore export latest -o risk-model[/bold]")
def export(
    run: _Model,
    *,
    output: Annotated[
        Path,
        typer.Option(
            "--output", "-o", metavar="FOLDER", help="Output folder. It must be new or empty."
        ),
    ] = Path("exported-model"),
    best: _Best = False,
) -> None:
    """Export a model for use without FedCore.

    The folder contains a regression, boosting model or table network in a standard format, its
    preprocessing, predict.py and a model card.

    Exit codes: 0 written, 2 there is no such model, or the folder cannot be written.
    """
    from fedcore.cli.predict import export as export_now

    raise typer.Exit(export_now(run, output, best=best))


@_command(
    epilog=(
        "Examples: [bold]fedcore stats patients.csv[/bold]  ·  [bold]fedcore stats latest "
        "--schema schema.json[/bold]"
    ),
)
def stats(
    *,
    paths: Annotated[
        list[str],
        typer.Argument(
            metavar="PATH", help="Table files, or the run directory of a statistics job."
        ),
    ],
    schema: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Also write a schema file, which tasks use to encode tables."
        ),
    ] = None,
    outcome: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN", help="Column to predict, which the schema does not encode."),
    ] = None,
    person: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN", help="Column that identifies a person. Default: each row is a person."
        ),
    ] = None,
    min_count: Annotated[
        int,
        typer.Option(
            min=1,
            help="Suppress statistics that cover fewer people than this; 1 suppresses nothing.",
        ),
    ] = 10,
    json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
) -> None:
    """Summarize the columns of tables.

    Shows categories, means and quantiles of your own tables, or of all sites' tables after a
    statistics job.

    Exit codes: 0 shown, 2 a path has no statistics.
    """
    from fedcore.cli.stats import stats as show_stats

    raise typer.Exit(
        show_stats(
            paths,
            person=person,
            min_count=min_count,
            as_json=json,
            schema=schema,
            outcome=outcome or (),
        )
    )


@_command(epilog="Example: [bold]fedcore privacy patients.ledger[/bold]")
def privacy(
    *,
    ledger: Annotated[
        Path,
        typer.Argument(
            metavar="LEDGER",
            help="A worker's --privacy-ledger, or state/WORKER.ledger in a run directory.",
        ),
    ],
    delta: Annotated[
        float,
        typer.Option(min=MIN_DELTA, max=MAX_DELTA, help="Delta at which epsilon is computed."),
    ] = DEFAULT_DELTA,
    json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
) -> None:
    """Show the privacy budget that a dataset has spent.

    Lists the epsilon of each run with differential privacy, and the total.

    Exit codes: 0 shown, 2 the ledger cannot be read.
    """
    from fedcore.cli.privacy import show_ledger

    raise typer.Exit(show_ledger(ledger, delta, as_json=json))


@_command(
    epilog=(
        "Examples: [bold]fedcore compare runs/a runs/b[/bold]  ·  [bold]fedcore compare runs/* "
        "--html compared.html[/bold]  ·  [bold]fedcore compare runs/a latest --json[/bold]"
    )
)
def compare(
    *,
    runs: Annotated[
        list[str],
        typer.Argument(
            metavar="RUN", help="Two or more run directories; latest is the newest one in runs/."
        ),
    ],
    json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
    html: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write an HTML page with plots.")
    ] = None,
) -> None:
    """Compare the results, times and settings of runs.

    Runs whose jobs differ only in spec.seed share a column, with the mean and standard deviation of
    those that succeeded.

    Exit codes: 0 compared, 1 the page could not be written, 2 a run was not found.
    """
    from fedcore.cli.compare import compare as compare_now

    raise typer.Exit(compare_now(runs, as_one_object=json, html=html))


@_command(
    epilog=(
        "Examples: [bold]fedcore validate job.yaml[/bold]  ·  [bold]fedcore validate --resolved "
        "job.yaml[/bold]  ·  [bold]fedcore validate examples/*.yaml[/bold]"
    )
)
def validate(
    *,
    jobs: Annotated[
        list[Path],
        typer.Argument(
            metavar="JOB.yaml", help="Job files, or folders of projects or Flower apps."
        ),
    ],
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="PATH=VALUE",
            help="Set any field of the job, as with fedcore run. Repeatable.",
        ),
    ] = None,
    resolved: Annotated[
        bool, typer.Option(help="Print each job with all defaults and the source of each value.")
    ] = False,
    trial: Annotated[
        bool,
        typer.Option(
            "--try", help="Also create the task of worker 0 and train one batch or epoch."
        ),
    ] = False,
) -> None:
    """Check job files without running them.

    Lists all errors, each with its file and line.

    Exit codes: 0 all files are valid, 2 there are errors.
    """
    from fedcore.cli.validate import validate as validate_now

    raise typer.Exit(
        validate_now(jobs, parse_assignments(assignments), resolved=resolved, trial=trial)
    )


@_command(
    epilog=(
        "Example: [bold]fedcore init my-project && fedcore run my-project/job.yaml[/bold]\n\n"
        "Templates:\n\n"
    )
    + "\n\n".join(f"[bold]{name}[/bold]  {text}" for name, text in templates().items())
    + f"\n\n{TRAINERS_HINT}"
)
def init(
    *,
    path: Annotated[
        str, typer.Argument(help="New or empty folder for the project. The job is named after it.")
    ],
    template: Annotated[
        str, typer.Option("--template", "-t", help="Template to start from; see the list below.")
    ] = DEFAULT,
    directory: Annotated[
        Path | None,
        typer.Option("--directory", "-C", help="Parent directory. Default: the current one."),
    ] = None,
) -> None:
    """Create a project from a template.

    The project is ready to run. It contains a job.yaml, the code of its task, a Dockerfile and a
    README.
    """
    from pathlib import Path as RealPath

    from fedcore.cli.init import init as init_now

    raise typer.Exit(init_now(path, directory or RealPath(), template))


@_command(epilog="Example: [bold]fedcore crd | kubectl apply -f -[/bold]")
def crd(
    kind: Annotated[
        str, typer.Argument(metavar="KIND", help="federatedjobs or federatedsites. Default: both.")
    ] = "",
    *,
    reference: Annotated[
        bool, typer.Option(help="Print the field reference as Markdown instead.")
    ] = False,
) -> None:
    """Print the CustomResourceDefinitions for Kubernetes."""
    from fedcore.spec.crd import JOBS, SITES, definition_yaml
    from fedcore.spec.crd import reference as field_reference

    if kind not in {"", JOBS, SITES}:
        raise typer.BadParameter(
            f'unknown kind "{kind}"; choose {JOBS} or {SITES}', param_hint="KIND"
        )
    print(field_reference() if reference else definition_yaml(*filter(None, [kind])), end="")


@_command(epilog="Example: [bold]fedcore token token.key 0 > worker-0.token[/bold]")
def token(
    *,
    key: Annotated[
        Path,
        typer.Argument(
            metavar="KEY",
            help="File with the job's key, as passed to fedcore coordinator --token-key.",
        ),
    ],
    index: Annotated[
        int, typer.Argument(metavar="INDEX", min=0, max=999, help="Zero-based index of the worker.")
    ],
    attempt: Annotated[
        int,
        typer.Option(
            min=1,
            help=(
                "Attempt number of the worker. A higher attempt replaces a lower one that is "
                "still running."
            ),
        ),
    ] = 1,
) -> None:
    """Print a token that lets one worker join a job.

    Pass the token to fedcore worker --token-file. The key file is created if it does not exist.
    Never give the key itself to workers.
    """
    from fedcore.protocol.auth.tokens import create_key, make_token, read_key

    try:
        if create_key(key):
            print(f"created {key}; start the coordinator with --token-key {key}", file=sys.stderr)
        print(make_token(read_key(key), index, attempt))
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        raise typer.Exit(_USAGE) from None


@app.command(hidden=True)
def strategy(
    entrypoint: Annotated[str, typer.Argument(help="The job's strategy.entrypoint.")],
    *,
    socket: Annotated[
        Path, typer.Option(help="Unix socket to listen on, as given to the coordinator.")
    ] = Path("strategy.sock"),
    socket_fd: Annotated[
        int | None, typer.Option(envvar="FEDCORE_STRATEGY_FD", hidden=True)
    ] = None,
    job_dir: Annotated[
        Path | None,
        typer.Option(envvar="FEDCORE_JOB_DIR", help="Folder to import the entrypoint from."),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            envvar="FEDCORE_DATA", help="Folder that the strategy gets as context.data_dir."
        ),
    ] = None,
) -> None:
    """Run a job's strategy for its coordinator."""
    import signal

    from fedcore.strategy.server import serve

    # The first process of a container has no default action.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    # Ctrl-C is for the coordinator.
    signal.signal(signal.SIGINT, signal.SIG_IGN if socket_fd is not None else signal.SIG_DFL)
    serve(entrypoint, socket if socket_fd is None else socket_fd, job_dir, data)


@app.command(hidden=True)
def unpack(
    command: Annotated[list[str], typer.Argument(help="The fedcore command to run afterwards.")],
    *,
    parts: Annotated[Path, typer.Option(help="Folder with the parts of the archive.")],
    sha256: Annotated[str, typer.Option(help="Digest of the archive.")],
    into: Annotated[Path, typer.Option(help="Folder for the project and its packages.")],
    requirement: Annotated[
        list[str] | None, typer.Option(help="Package that the project needs. Repeatable.")
    ] = None,
    index: Annotated[str, typer.Option(help="URL of the package index.")] = "",
) -> None:
    """Prepare a job's project in a pod, then run a command."""
    from fedcore.shipping.unpack import start

    start(command, parts, sha256, into, requirements=requirement or (), index=index)


_ANY_ARGUMENTS = {"ignore_unknown_options": True, "allow_extra_args": True}


@app.command(context_settings=_ANY_ARGUMENTS, add_help_option=False)
def coordinator(context: typer.Context) -> None:
    """Start a coordinator for workers on other machines."""
    from fedcore.cli.process_command import coordinator_app

    coordinator_app()(context.args, prog_name="fedcore coordinator")


@app.command(context_settings=_ANY_ARGUMENTS, add_help_option=False)
def worker(context: typer.Context) -> None:
    """Start one worker, which joins a running coordinator."""
    from fedcore.cli.process_command import worker_app

    worker_app()(context.args, prog_name="fedcore worker")


if __name__ == "__main__":
    main()
