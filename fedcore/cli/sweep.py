"""``fedcore sweep``: carry out the runs that are missing, and print the table of all."""

from __future__ import annotations

import json
import os
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

from fedcore._util.files.sync import write_atomically
from fedcore._util.text import count, first_names, printable
from fedcore.jobs.errors import FAILED, INTERRUPTED, JobError, as_job_error
from fedcore.jobs.sweep.plan import SweepPlan
from fedcore.jobs.sweep.runners import KubernetesRunner
from fedcore.jobs.sweep.table import DURATION, SweepTable, describe_run, to_csv
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import EVENTS, LOGS
from fedcore.reporting import write_report
from fedcore.reporting.views import terminal
from fedcore.reporting.views.final_message import describe_task_error, list_run_warnings
from fedcore.runs.locks import COORDINATOR_LOCK, RunDirectoryLockedError, lock_run_dir

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore.jobs.sweep.plan import Runner, SweepRequest, SweepRun
    from fedcore.runs.summary import RunSummary

_MAX_NAMES = 5


@as_job_error()
def sweep(request: SweepRequest, runner: Runner, *, as_json: bool) -> int:
    """Return 0 if all runs have succeeded, and otherwise 1. Raises `JobError`."""
    plan = SweepPlan(request, runner)
    with _locked(plan.folder):
        plan.version.save()
        _announce(plan)
        try:
            summaries = _complete(plan, runner)
        except KeyboardInterrupt:
            jobs = ", but its submitted jobs go on" if isinstance(runner, KubernetesRunner) else ""
            _say(f"the sweep has stopped{jobs}; the same command continues it")
            return INTERRUPTED
        table = SweepTable([describe_run(run, summaries[run.digest]) for run in plan.runs])
        files = _write_files(table, plan.folder)

    print(json.dumps(table.runs) if as_json else table, flush=True)
    for run in plan.runs:
        for remark in _remarks(run, summaries[run.digest]):
            _say(f"{run.setting}, seed {run.seed}: {remark}")
    _name_written_files(plan)
    _say(f"in {plan.folder}/: {', '.join(files)}, and the run directories")
    return FAILED if any(row["failed"] for row in table) else 0


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Create and lock the sweep's folder. The lock's file also keeps it out of any project."""
    folder.mkdir(parents=True, exist_ok=True)
    names = {path.name for path in folder.iterdir()}
    if names and (COORDINATOR_LOCK not in names or EVENTS in names):
        raise JobError(f"{folder} is neither empty nor the folder of a sweep; choose another")
    try:
        lock = lock_run_dir(folder)
    except RunDirectoryLockedError:
        raise JobError(f"another sweep is using {folder}") from None
    try:
        yield
    finally:
        os.close(lock)


def _announce(plan: SweepPlan) -> None:
    changed = plan.version.changed
    if changed:
        _say(
            f"note: the project has changed ({first_names(changed, _MAX_NAMES)}), so the runs of "
            "the last sweep are not used; list files that do not matter in .fedcoreignore"
        )
    budgets = [run.job.spec.privacy for run in plan.runs if run.job.spec.privacy is not None]
    if len(budgets) > 1:
        epsilon = sum(budget.epsilon for budget in budgets)
        delta = sum(budget.delta for budget in budgets)
        _say(
            f"warning: on the same data, the budgets of {len(budgets)} private runs add up, to at "
            f"most epsilon {epsilon:g} and delta {delta:g}"
        )


def _name_written_files(plan: SweepPlan) -> None:
    outputs = plan.version.list_outputs()
    if outputs:
        names = first_names(outputs, _MAX_NAMES)
        _say(f"note: taken as output of the runs, and not as a change of the project: {names}")
    edits = plan.version.list_edits_during_runs()
    if edits:
        _say(
            f"warning: {first_names(edits, _MAX_NAMES)} changed during a run, so the runs may not "
            "be comparable, and the next sweep repeats them; list files that do not matter in "
            ".fedcoreignore"
        )


def _complete(plan: SweepPlan, runner: Runner) -> dict[str, RunSummary]:
    """Carry out the runs that have not ended, and return the summaries of all by digest."""
    results = {run.digest: run.result() for run in plan.runs}
    summaries = {digest: summary for digest, summary in results.items() if summary is not None}
    total = len(plan.runs)
    _say(f"{count(total, 'run')}, {len(summaries)} of them done")

    def missing() -> Iterator[SweepRun]:
        for run in plan.runs:
            if results[run.digest] is None:
                plan.check_unchanged()
                yield run

    columns: list[Any] = [BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()]
    has_bar = terminal.can_draw()
    console = Console(stderr=True, quiet=not has_bar)
    with Progress(*columns, console=console, transient=True, disable=not has_bar) as progress:
        bar = progress.add_task("", total=total, completed=len(summaries))
        for run, summary in runner.run(missing(), plan.version):
            summaries[run.digest] = summary
            progress.advance(bar)
            if not has_bar or summary.phase != Phase.SUCCEEDED:
                _say(f"[{len(summaries)}/{total}] {run.setting}, seed {run.seed}: {summary.phase}")
            if summary.phase != Phase.SUCCEEDED:
                for line in describe_task_error(run.directory / LOGS) or [f"  {summary.message}"]:
                    _say(line)
    return summaries


def _write_files(table: SweepTable, folder: Path) -> list[str]:
    tables = {"table.csv": table, "runs.csv": table.runs}
    for name, rows in tables.items():
        write_atomically(folder / name, to_csv(rows))
    plot = folder / "curves.png"
    plot.unlink(missing_ok=True)
    if set(table.figures) <= {"epsilon", DURATION}:  # nothing was evaluated
        return list(tables)
    if not write_report.can_draw():
        _say(f"note: for {plot.name}, {write_report.INSTALL_HINT}, and repeat the command")
        return list(tables)
    from fedcore.jobs.sweep.plot import draw_curves  # needs matplotlib

    draw_curves(table, plot)
    return [*tables, plot.name]


def _remarks(run: SweepRun, summary: RunSummary) -> list[str]:
    if summary.phase == Phase.SUCCEEDED:
        return list_run_warnings(summary, run.directory)
    details = f"; see `fedcore why {run.directory}`" if run.directory.exists() else ""
    return [f"{summary.message or summary.reason}{details}"]


def _say(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)
