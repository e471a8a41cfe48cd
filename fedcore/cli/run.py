"""``fedcore run``: check the job and the options, run the job, and write the report."""

from __future__ import annotations

import json
import os
import sys
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import asdict, dataclass
from importlib.resources import as_file, files
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import psutil

from fedcore._util.process.ports import METRICS_PORT, RPC_PORT, PortInUseError, reserve
from fedcore.cli.validate import count_problems
from fedcore.jobs.local.bucket import open_working_copy
from fedcore.jobs.local.job_files import find_job_file, read_project
from fedcore.jobs.local.resume_command import resume_command, save_command
from fedcore.jobs.local.runner import Plan, run_job
from fedcore.jobs.local.validation import check_draft_and_entrypoint, data_directory
from fedcore.protocol.run_files import STATE
from fedcore.reporting.views.choose_view import make_view
from fedcore.reporting.views.final_message import final_lines, short
from fedcore.reporting.views.live_state import describe_clients
from fedcore.reporting.views.plain_view import SilentView
from fedcore.runs.directory import RunDirectoryError, open_run_directory
from fedcore.runs.trackers import TrackerError, find_trackers
from fedcore.simulation.job import simulate
from fedcore.simulation.rejections import describe_rejections
from fedcore.spec.loading import InvalidJobError, Problem
from fedcore.supervision.fault_injection import problems
from fedcore.supervision.signals import interruptible

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore._util.process.launcher import Launcher
    from fedcore.jobs.local.runner import View
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob
    from fedcore.supervision.fault_injection import Kill, Slow

_INVALID = 2


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The options of ``fedcore run``."""

    arguments: Sequence[str] = ()
    """The command line after ``fedcore run``, for the command that resumes the run."""
    command: str = "run"
    job: Path | None = None
    job_dir: Path | None = None
    """Folder of the task's code, if it is not that of the job file."""
    overrides: Sequence[tuple[str, str]] = ()
    run_dir: Path | None = None
    port: int | None = None
    metrics_port: int | None = None
    kills: Sequence[Kill] = ()
    slows: Sequence[Slow] = ()
    trackers: Sequence[str] = ()
    json: bool = False
    quiet: bool = False
    verbose: bool = False
    log_format: Literal["text", "json"] = "text"
    report: bool = True
    simulate: bool = False
    """Train the workers as simulated clients, in one process per core."""


class _NotStartedError(Exception):
    """The job or an option is invalid. The message has a line for each error."""


def run(options: RunOptions, launcher: Launcher) -> int:
    """Run a job and return the exit code."""
    with ExitStack() as stack:
        try:
            plan = _prepare(options, stack, launcher)
        except _NotStartedError as error:
            print(error, file=sys.stderr)
            return _INVALID
        with run_view(plan, options) as view:
            summary = run_job(plan, view, launcher)
        page = _report(plan.directory.path, summary) if options.report else None
    if options.json:
        print(json.dumps(summary.to_json(), ensure_ascii=False))
    else:
        print(
            "\n".join(
                final_lines(summary, _next_commands(options, summary.phase, summary.run_dir), page)
            )
        )
    for warning in describe_rejections(plan.directory.path / STATE):
        print(f"warning: {warning}", file=sys.stderr)
    return summary.exit_code


def _report(run_dir: Path, summary: RunSummary) -> Path | None:
    """Write the report, while the run directory is still locked. A failure does not change the
    run's exit code.
    """
    from fedcore.reporting.write_report import INSTALL_HINT, can_draw, write_report

    again = f"`fedcore report {short(run_dir)}`"
    if not can_draw():
        print(f"note: for plots and report.html, {INSTALL_HINT}, then {again}", file=sys.stderr)
        return None
    try:
        with interruptible():
            return write_report(run_dir, summary)
    except KeyboardInterrupt:
        print(f"note: the report was interrupted; run {again} to write it", file=sys.stderr)
    except Exception as error:  # noqa: BLE001 - whatever goes wrong here, the run itself has ended
        print(
            f"note: the report could not be written: {error}; run {again} to retry", file=sys.stderr
        )
    return None


def _prepare(options: RunOptions, stack: ExitStack, launcher: Launcher) -> Plan:
    path, shipped = options.job, options.job is None
    if path is None:
        name = "mnist-torch.yaml" if find_spec("torch") else "mnist-numpy.yaml"
        path = stack.enter_context(as_file(files("fedcore.cli") / "demos" / name))
        if not options.quiet:
            kind = (
                "a convolutional network in PyTorch"
                if find_spec("torch")
                else "a multilayer perceptron in numpy (PyTorch is not installed)"
            )
            print(
                f"No job file given. Running the example: handwritten digits with {kind}.",
                file=sys.stderr,
            )
    path = find_job_file(path)
    job_dir = None if shipped else options.job_dir or path.resolve().parent
    if job_dir is not None:
        launcher.keep_visible(job_dir)
    try:
        job = load_local_job(path, job_dir, options, launcher)
    except InvalidJobError as error:
        _hand_over_problems(error.problems)
        problems_of_job = [str(problem) for problem in error.problems]
        raise _NotStartedError(
            "\n".join(
                [*problems_of_job, f"error: {count_problems(error, path)}; nothing was started"]
            )
        ) from None
    wrong_faults = problems(
        options.kills,
        options.slows,
        job.spec.workers.replicas,
        job.spec.rounds,
        job.spec.workers.evaluators,
    )
    if wrong_faults:
        raise _NotStartedError(
            "\n".join(f"error: {problem}; nothing was started" for problem in wrong_faults)
        )
    try:
        find_trackers(options.trackers)
    except TrackerError as error:
        raise _NotStartedError(
            f"error: --tracker (or FEDCORE_TRACKERS): {error}; nothing was started"
        ) from None
    try:
        rpc = reserve(options.port, RPC_PORT)
        stack.callback(rpc.release)
        metrics = reserve(options.metrics_port, METRICS_PORT)
        stack.callback(metrics.release)
        if (url := job.spec.coordinator.checkpoint.url) is None:
            directory = open_run_directory(job, options.run_dir, Path("runs"))
        else:
            directory = open_working_copy(job, url, options.run_dir, Path("runs"))
    except (PortInUseError, RunDirectoryError) as error:
        raise _NotStartedError(f"error: {error}; nothing was started") from None
    stack.callback(directory.close)
    save_command(directory.path, options.arguments, job_dir, options.command)
    return Plan(
        job,
        job_dir,
        directory,
        rpc.port,
        metrics.port,
        kills=options.kills,
        slows=options.slows,
        trackers=options.trackers,
        log_format=options.log_format,
    )


def _hand_over_problems(problems_of_job: Sequence[Problem]) -> None:
    """Write the problems of an invalid job as JSON, if `fedcore.run` has asked for them."""
    if file := os.environ.get("FEDCORE_PROBLEMS_FILE"):
        Path(file).write_text(json.dumps([asdict(problem) for problem in problems_of_job]), "ascii")


def load_local_job(
    path: Path, job_dir: Path | None, options: RunOptions, launcher: Launcher
) -> FederatedJob:
    """Read a job, apply the options, and check it and its task for a run on this machine.

    Raises
    ------
    InvalidJobError
        The job is invalid, or its task cannot be created.
    """
    draft = read_project(path, options.overrides, simulated=options.simulate)
    if options.simulate:
        simulate(draft, usable_cores())
    job = check_draft_and_entrypoint(draft, job_dir, data_directory(), launcher)
    if job.spec.task.script is not None and (
        problem := _find_data_problem(job.spec.task.script.args, data_directory())
    ):
        location = draft.location(("spec", "task", "script", "args"))
        raise InvalidJobError([Problem.at(location, "spec.task.script.args", problem)])
    if not job.spec.workers.sites:
        return job
    # Sites are remote; in a local run, every worker slot is a local process.
    workers = job.spec.workers.model_copy(update={"sites": ()})
    return job.model_copy(update={"spec": job.spec.model_copy(update={"workers": workers})})


def _find_data_problem(arguments: Sequence[str], data: Path | None) -> str:
    """Return why ``data`` cannot replace ``{data}`` in a script's arguments, or an empty string."""
    for argument in arguments:
        if "{data}" in argument and data is None:
            return f'"{argument}" needs the path of your data, but FEDCORE_DATA is not set'
        if "{data}/" in argument and data is not None and data.is_file():
            return (
                f'"{argument}" needs a folder, but {data} is a file; to pass this file, use '
                '"{data}" alone'
            )
    return ""


def usable_cores() -> int:
    """Return the number of cores that this process may run on."""
    process = psutil.Process()
    # macOS has no affinity
    return (
        len(process.cpu_affinity()) if hasattr(process, "cpu_affinity") else psutil.cpu_count() or 1
    )


def run_view(plan: Plan, options: RunOptions) -> AbstractContextManager[View]:
    """Return the view that the options ask for."""
    if options.quiet:
        return nullcontext(SilentView())
    spec = plan.job.spec
    return make_view(
        plan.job.metadata.name,
        spec.rounds,
        spec.workers.replicas,
        spec.quorum,
        evaluators=spec.workers.evaluators,
        subtitle=" · ".join(describe_clients(spec.simulation)),
        verbose=options.verbose,
        log_format=options.log_format,
        extras={
            "run_started": {"page": plan.page_url},
            "run_finished": {"run_dir": str(plan.directory.path)},
        },
    )


def _next_commands(options: RunOptions, phase: str, run_dir: str) -> list[str]:
    if phase in {"Interrupted", "Failed"}:
        return [resume_command(Path(run_dir))]
    if options.job is None:
        return ["fedcore init my-project"]
    return []
