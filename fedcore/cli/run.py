"""``fedcore run`` on this machine: this very process carries out the run."""

from __future__ import annotations

import os
import shlex
import sys
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.cli.job_output import print_end
from fedcore.integrations.flower.detection import PYPROJECT, is_flower_app
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.backend import LocalJob
from fedcore.jobs.local.environment import data_directory
from fedcore.jobs.local.job_files import find_job_file
from fedcore.jobs.local.launch import ANSWER_VARIABLE, answer_starter
from fedcore.jobs.local.plan import open_plan
from fedcore.jobs.local.runner import run_job
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.run_files import JOB
from fedcore.reporting.views.choose_view import ViewOptions, open_view
from fedcore.reporting.views.final_message import short
from fedcore.reporting.write_report import INSTALL_HINT, can_draw
from fedcore.supervision.signals import interruptible

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore._util.process.launcher import Launcher
    from fedcore.jobs.local.plan import RunOptions
    from fedcore.jobs.local.runner import Plan
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import Spec

_DEMOS = Path(__file__).with_name("demos")


def run_here(
    path: Path | None,
    job_dir: Path | None,
    options: RunOptions,
    launcher: Launcher,
    view_options: ViewOptions,
    *,
    as_json: bool = False,
    check_result: Callable[[Path], None] = lambda _run_dir: None,
) -> int:
    """Run a job and return the exit code.

    ``path`` is a job file or its folder; by default the current folder, or else the demo.
    ``job_dir`` is the folder of the task's code, if that is not the job file's.
    ``check_result`` is called with the run directory, after the result has been printed.
    """
    if ANSWER_VARIABLE in os.environ:  # nobody is looking
        view_options = ViewOptions(quiet=True)
    is_demo = path is None and not Path(JOB).is_file() and not is_flower_app(Path(PYPROJECT))
    next_commands = []
    if is_demo:
        file = _choose_demo(view_options)
        next_commands.append("fedcore init my-project")
    else:
        file = find_job_file(path or Path())
        job_dir = job_dir or file.resolve().parent

    messenger = TerminalMessenger(view_options.log_format)
    try:
        with open_plan(file, job_dir, options, launcher, messenger) as plan:
            run_dir = plan.directory.path
            if options.address is not None:
                _invite_workers(plan, options.address, path or Path())
            elif not view_options.quiet:
                _note_shared_data(plan.job.spec, messenger)
            answer_starter(run_dir=str(run_dir))
            with open_view(plan.job, view_options, str(run_dir)) as view:
                summary = run_job(plan, view, launcher)
            if options.report:
                _write_report(run_dir, summary)
    except JobError as error:
        answer_starter(message=error.message, problems=list(map(asdict, error.problems)))
        raise
    job = LocalJob(run_dir, messenger)
    exit_code = print_end(job, summary, *next_commands, as_json=as_json)
    check_result(run_dir)
    return exit_code


def _note_shared_data(spec: Spec, messenger: TerminalMessenger) -> None:
    """Say if all workers get one folder of subfolders, and their script cannot tell its share."""
    data = data_directory(spec)
    script = spec.task.script
    if data is None or script is None or spec.workers.replicas == 1 or not data.is_dir():
        return
    is_told_index = any("{index}" in argument for argument in script.args)
    entries = (entry for entry in data.iterdir() if not entry.name.startswith("."))
    if not is_told_index and all(entry.is_dir() for entry in entries):
        pattern = shlex.quote(f"{short(data)}/*")
        messenger.say(
            "warning: all workers get the same folder; to give each of its subfolders a worker, "
            f"use --data {pattern}"
        )


def _invite_workers(plan: Plan, host: str, project: Path) -> None:
    """Write the workers' join strings, and print the command for each machine."""
    from fedcore.jobs.machines.credentials import write_join_files

    files = write_join_files(plan.directory.path, plan.job, host, plan.port)
    # A join string is a secret. Output that goes to no terminal may end up in a log.
    shows_secrets = sys.stdout.isatty()
    if shows_secrets:
        print("Copy the project to each machine, and start its worker there:")
    else:
        print("Copy the project and one of these files to each machine, and start its worker:")
    for index, file in enumerate(files):
        join = file.read_text().strip() if shows_secrets else short(file)
        command = shlex.join(["fedcore", "worker", str(project), "--join", join])
        print(f"  worker {index}:  {command} --data DATA", flush=True)


def _choose_demo(view_options: ViewOptions) -> Path:
    if find_spec("torch"):
        name = "mnist-torch.yaml"
        model = "a convolutional network in PyTorch"
    else:
        name = "mnist-numpy.yaml"
        model = "a multilayer perceptron in numpy (PyTorch is not installed)"
    if not view_options.quiet:
        print(
            f"No job file given. Running the example: handwritten digits with {model}.",
            file=sys.stderr,
        )
    return _DEMOS / name


def _write_report(run_dir: Path, summary: RunSummary) -> None:
    """Write the report. A failure does not change the run's exit code."""
    again = f"`fedcore report {short(run_dir)}`"
    if not can_draw():
        print(f"note: for plots and report.html, {INSTALL_HINT}, then {again}", file=sys.stderr)
        return
    try:
        with interruptible():
            from fedcore.jobs.report import write_job_report

            write_job_report(run_dir, summary)
    except KeyboardInterrupt:
        print(f"note: the report was interrupted; run {again} to write it", file=sys.stderr)
    except Exception as error:  # noqa: BLE001 - whatever goes wrong here, the run itself has ended
        print(
            f"note: the report could not be written: {error}; run {again} to retry", file=sys.stderr
        )
