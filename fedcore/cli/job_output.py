"""What the commands print about jobs. It is the same wherever they run."""

from __future__ import annotations

import json
import math
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.jobs.errors import INTERRUPTED, JobError
from fedcore.jobs.follow import describe_unaffected, final_message, follow
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.format_number import StoredFormatError
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import STATE
from fedcore.reporting.shared_phrases import describe_phase
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.final_message import describe_best, describe_metrics
from fedcore.reporting.views.terminal import align
from fedcore.simulation.rejections import describe_rejections

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.jobs.interface import JobHandle
    from fedcore.reporting.views.choose_view import ViewOptions
    from fedcore.runs.summary import RunSummary


def watch_job(
    job: JobHandle,
    options: ViewOptions,
    *,
    as_json: bool = False,
    stops_on_interrupt: bool = False,
    timeout_seconds: float = math.inf,
) -> int:
    """Show a job until it ends, and return its exit code."""
    messenger = TerminalMessenger(options.log_format)
    try:
        summary = follow(job, options, timeout_seconds)
    except KeyboardInterrupt:
        if not stops_on_interrupt:
            messenger.say(describe_unaffected(job))
            return INTERRUPTED
        job.stop()
        summary = job.summary()
    return print_end(job, summary, as_json=as_json)


def print_end(job: JobHandle, summary: RunSummary, *next_commands: str, as_json: bool) -> int:
    """Print the final message or the summary of a job, and return its exit code."""
    if as_json:
        print(json.dumps(summary.to_json(), ensure_ascii=False))
    else:
        print(final_message(job, summary, *next_commands))
    if summary.run_dir:
        for warning in describe_rejections(Path(summary.run_dir, STATE)):
            print(f"warning: {warning}", file=sys.stderr)
    return summary.exit_code


def print_detached(job: JobHandle) -> int:
    """Print the name of a job that nobody follows, and return the exit code 0."""
    summary = job.summary()
    state = describe_phase(summary.phase, summary.reason)
    # A job that has a reason before its end is still waiting, and so is not running.
    if not summary.has_ended:
        state = summary.reason or summary.phase
    print(state, file=sys.stderr)
    print(f"next: {job.command('watch')}", file=sys.stderr)
    print(job.name)
    return 0


def print_jobs(jobs: Sequence[JobHandle]) -> None:
    """Print a table with a line for each job."""
    rows = []
    for job in jobs:
        try:
            rows.append(_describe_job(job.name, job.summary()))
        except (JobError, StoredFormatError) as error:  # one job must not hide the others
            print(f"warning: {error}", file=sys.stderr)
    if rows:
        print(align([("JOB", "STATE", "ROUNDS", "METRIC", "BEST", "TIME", "NOTE"), *rows]))
    else:
        print("no jobs found", file=sys.stderr)


def _describe_job(name: str, summary: RunSummary) -> tuple[str, ...]:
    rounds = f"{summary.rounds_completed}/{summary.rounds_target or '?'}"
    if summary.rounds_target == 0:  # the job only evaluates
        rounds = "-"
    metric = "".join(describe_metrics(summary.metrics or {}, summary.main_metric, 1))
    note = "" if summary.reason in {summary.phase, EndReason.COMPLETED} else summary.reason
    duration = span(summary.duration_s)
    return name, summary.phase, rounds, metric, describe_best(summary), duration, note
