"""``fedcore sweep``: check all settings, and run those that have no result yet."""

from __future__ import annotations

import os
import shlex
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.text import count, one_line
from fedcore.cli.error_output import fail
from fedcore.jobs.errors import FAILED, INTERRUPTED
from fedcore.jobs.follow import ViewOptions, open_view
from fedcore.jobs.local.job_files import find_job_file
from fedcore.jobs.local.plan import RunOptions, load_local_job
from fedcore.jobs.sweep.errors import SweepError
from fedcore.jobs.sweep.grid import describe, expand
from fedcore.jobs.sweep.runner import RUNS, Sweep
from fedcore.protocol.reasons import Phase
from fedcore.reporting.views import terminal
from fedcore.reporting.views.final_message import headline, short
from fedcore.runs.event_reader import read_end
from fedcore.supervision.signals import interruptible

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore._util.process.launcher import Launcher
    from fedcore.jobs.sweep.grid import Axis, Setting


@dataclass(frozen=True, slots=True)
class SweepOptions:
    """The options of ``fedcore sweep``."""

    arguments: Sequence[str]
    """The command line after ``fedcore sweep``, which also resumes the sweep."""
    job: Path
    axes: Sequence[Axis]
    seeds: int
    overrides: Setting
    simulate: bool
    sweep_dir: Path | None


def sweep(options: SweepOptions, launcher: Launcher) -> int:
    """Run a sweep and return the exit code."""
    try:
        with interruptible(), closing(_open(options, launcher)) as opened:
            stop_code = _run_trials(opened, launcher)
            failure_code = _report_failures(opened)
            runs = shlex.quote(str(opened.path / RUNS))
            print(f"To see the results: fedcore compare {runs}/*", flush=True)
    except SweepError as error:
        for problem in error.problems:
            print(problem, file=sys.stderr)
        return fail(f"{error}; nothing was started")
    except KeyboardInterrupt:
        stop_code = INTERRUPTED
    if not stop_code:
        return failure_code

    command = shlex.join(["fedcore", "sweep", *options.arguments])
    if data := os.environ.get("FEDCORE_DATA"):
        command = f"FEDCORE_DATA={shlex.quote(data)} {command}"
    print(f"To resume the sweep: {command}", file=sys.stderr)
    return stop_code


def _open(options: SweepOptions, launcher: Launcher) -> Sweep:
    """Check all settings, and lock the sweep's directory."""
    path = find_job_file(options.job)
    job_dir = path.resolve().parent
    launcher.keep_visible(job_dir)
    trials = expand(
        options.axes,
        options.overrides,
        options.seeds,
        lambda overrides: load_local_job(
            path, job_dir, RunOptions(overrides=overrides, simulate=options.simulate), launcher
        ),
    )
    if any(trial.job.spec.coordinator.checkpoint.url is not None for trial in trials):
        raise SweepError(
            "spec.coordinator.checkpoint.url is the location of a single run; remove it for a sweep"
        )
    sweep_dir = options.sweep_dir or Path("sweeps", trials[0].job.name)
    return Sweep(sweep_dir, trials, job_dir)


def _run_trials(opened: Sweep, launcher: Launcher) -> int:
    """Run the unfinished trials. Return 0 if all have ended, even by failing, or an exit code."""
    waiting = opened.unfinished()
    total = len(opened.trials)
    finished = total - len(waiting)
    progress = f", {finished} already finished" if finished else ""
    print(f"{count(total, 'run')} in {short(opened.path)}{progress}", file=sys.stderr)
    view_options = ViewOptions(quiet=not terminal.can_draw())
    try:
        for position, trial in enumerate(waiting, finished + 1):
            setting = (*trial.setting, ("spec.seed", str(trial.seed)))
            label = one_line(describe(setting))
            print(f"[{position}/{total}] {label}", file=sys.stderr, flush=True)

            summary = opened.run(
                trial, launcher, lambda plan: open_view(plan.job, view_options, plan.page_url, "")
            )
            outcome = headline(
                summary.phase, summary.reason, summary.rounds_completed, summary.duration_s
            )
            print(f"  {outcome}", file=sys.stderr)
    except KeyboardInterrupt:
        return INTERRUPTED
    except SweepError as error:
        return fail(error, FAILED)
    return 0


def _report_failures(opened: Sweep) -> int:
    """Name the runs that have failed, also in an earlier call, and return the exit code."""
    exit_code = 0
    for trial in opened.trials:
        run_dir = opened.run_dir(trial)
        end = read_end(run_dir)
        if end is not None and end.phase != Phase.SUCCEEDED:
            message = f"{short(run_dir)} has failed ({end.reason}); delete it to try again"
            exit_code = fail(message, FAILED)
    return exit_code
