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
from fedcore.cli.run import RunOptions, load_local_job, run_view
from fedcore.jobs.local.job_files import find_job_file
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

_FAILED, _INVALID, _INTERRUPTED = 1, 2, 130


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
            stopped = _run_trials(opened, options, launcher)
            failed = _report_failures(opened)
            print(
                f"To see the results: fedcore compare {shlex.quote(str(opened.path / RUNS))}/*",
                flush=True,
            )
    except SweepError as error:
        print(*error.problems, f"error: {error}; nothing was started", sep="\n", file=sys.stderr)
        return _INVALID
    except KeyboardInterrupt:
        stopped = _INTERRUPTED
    if stopped:
        data = (
            [f"FEDCORE_DATA={shlex.quote(folder)}"]
            if (folder := os.environ.get("FEDCORE_DATA"))
            else []
        )
        print(
            "To resume the sweep:",
            *data,
            shlex.join(["fedcore", "sweep", *options.arguments]),
            file=sys.stderr,
        )
        return stopped
    return failed


def _open(options: SweepOptions, launcher: Launcher) -> Sweep:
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
    return Sweep(options.sweep_dir or Path("sweeps", trials[0].job.metadata.name), trials, job_dir)


def _run_trials(opened: Sweep, options: SweepOptions, launcher: Launcher) -> int:
    """Run the unfinished trials. Return 0 if all have ended, even by failing, or else the exit
    code.
    """
    waiting, total = opened.unfinished(), len(opened.trials)
    finished = total - len(waiting)
    print(
        f"{count(total, 'run')} in {short(opened.path)}"
        + (f", {finished} already finished" if finished else ""),
        file=sys.stderr,
    )
    view_options = RunOptions(quiet=not terminal.can_draw())
    try:
        for position, trial in enumerate(waiting, finished + 1):
            own = (*trial.setting, ("spec.seed", str(trial.seed)))
            print(f"[{position}/{total}] {one_line(describe(own))}", file=sys.stderr, flush=True)
            assignments = [
                word
                for path, value in (*options.overrides, *own)
                for word in ("--set", f"{path}={value}")
            ]
            arguments = [
                str(options.job),
                *assignments,
                *(["--simulate"] if options.simulate else []),
            ]
            summary = opened.run(
                trial, launcher, lambda plan: run_view(plan, view_options), arguments
            )
            print(
                " ",
                headline(
                    summary.phase,
                    summary.reason,
                    summary.rounds_completed,
                    summary.duration_s,
                ),
                file=sys.stderr,
            )
    except KeyboardInterrupt:
        return _INTERRUPTED
    except SweepError as error:
        print(f"error: {error}", file=sys.stderr)
        return _FAILED
    return 0


def _report_failures(opened: Sweep) -> int:
    """Name the runs that have failed, also in an earlier call, and return the exit code."""
    exit_code = 0
    for trial in opened.trials:
        end = read_end(opened.run_dir(trial))
        if end is not None and end.phase != Phase.SUCCEEDED:
            print(
                (
                    f"error: {short(opened.run_dir(trial))} has failed ({end.reason}); delete it "
                    "to try again"
                ),
                file=sys.stderr,
            )
            exit_code = _FAILED
    return exit_code
