"""Submit, follow, explain and stop the jobs of a hub.

All of this goes through the hub's directory.
"""

from __future__ import annotations

import json
import sys
import time
from typing import TYPE_CHECKING, Literal

from fedcore._util.text import first_names, printable
from fedcore.federation.hub.jobs import HubJob, list_jobs
from fedcore.federation.hub.overview import read_overview
from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.local.runs import find_run, follow
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.run_files import REPORT
from fedcore.reporting.views.final_message import describe_metrics, final_lines, short
from fedcore.reporting.views.terminal import align
from fedcore.reporting.write_report import INSTALL_HINT, NoRunError, can_draw, read_summary

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from fedcore.federation.hub.directory import HubDirectory
    from fedcore.federation.hub.overview import JobOverview

_LOOK_SECONDS = 0.5
_STOP_SECONDS = 120.0
_INTERRUPTED = 130


def as_hub_job(run_dir: Path) -> HubJob | None:
    """Return the job in a run directory, or None unless a hub has it."""
    job = HubJob(run_dir)
    return job if job.request_file.exists() and job.hub.record.exists() else None


def describe(job: HubJob) -> JobOverview:
    """Return the current state of a job."""
    return read_overview(job, job.hub.read(), job.hub.read_server())


def submit(
    hub: HubDirectory,
    project: Path,
    overrides: Sequence[tuple[str, str]],
    sites: Sequence[str],
    validators: Sequence[str],
) -> HubJob:
    """Queue a job, and say what its sites get. Raise ValueError if it cannot be submitted."""
    from fedcore.jobs.hub.add_job import add_job

    request = RunRequest(project, tuple(overrides), tuple(sites), tuple(validators))
    try:
        job = add_job(hub, request, TerminalMessenger())
    except JobError as error:
        raise ValueError(str(error)) from None
    _say(f"submitted {job.id}")
    return job


def resume(run: str, rounds: int | None, *, detach: bool) -> int:
    """Continue a job that has ended, and return an exit code.

    Raise ValueError if it cannot continue.
    """
    try:
        job = as_hub_job(find_run(run))
    except NoRunError as error:
        raise ValueError(str(error)) from None
    if job is None:
        raise ValueError(f"{run} is not a hub job; `fedcore why {run}` says how to continue it")
    job.resume(rounds)
    return attach(job, detach=detach)


def attach(job: HubJob, *, detach: bool) -> int:
    """Follow a job that was just queued, or only print its directory. Return an exit code."""
    if not detach:
        return watch(job)
    if job.hub.read_server() is None:
        _say(describe(job).waiting)
    print(short(job.path))
    return 0


def watch(job: HubJob, log_format: Literal["text", "json"] = "text") -> int:
    """Show a job until it ends, and return its exit code."""
    server, changes = job.hub.read_server(), _show_changes(job, log_format)
    if server is not None and log_format == "text":
        _say(f"live page: {server.page}")
    try:
        if any(overview.status.phase == "Running" for overview in changes):
            follow(
                job.path,
                log_format=log_format,
                steps=changes,
                page=None if server is None else f"{server.page}jobs/{job.id}/",
            )
    except KeyboardInterrupt:
        _say(
            f"The job stays on the hub. `fedcore watch {short(job.path)}` follows it, and "
            f"`fedcore stop {short(job.path)}` ends it."
        )
        return _INTERRUPTED
    summary, page = read_summary(job.path), job.path / REPORT
    # The message already quotes the notes that have reached the coordinator.
    notes = [
        f"{site.name} says: {site.note}"
        for site in describe(job).sites
        if site.note and site.note not in summary.site_notes.values()
    ]
    next_commands = [resume_command(job)] if summary.exit_code else []
    report = page if page.exists() else None
    print("\n".join(final_lines(summary, next_commands, report, notes=notes)))
    if not page.exists() and not can_draw():
        _say(
            f"note: for plots and report.html, {INSTALL_HINT}, then `fedcore report "
            f"{short(job.path)}`"
        )
    return summary.exit_code


def _show_changes(job: HubJob, log_format: str) -> Iterator[JobOverview]:
    """Print what the sites say, and yield periodically until the job has ended, and once more."""
    shown: list[str] = []
    while not (overview := describe(job)).status.has_ended:
        for line in overview.lines:
            if line not in shown:
                _say(
                    line
                    if log_format == "text"
                    else json.dumps({"event": "hub_status", "job": job.id, "message": line})
                )
        shown = overview.lines
        yield overview
        time.sleep(_LOOK_SECONDS)
    yield overview


def resume_command(job: HubJob) -> str:
    """Return the command that continues a job."""
    return f"fedcore hub resume {short(job.path)}"


def stop(job: HubJob) -> int:
    """End a job, wait until the hub has done so, and return an exit code."""
    if job.current_status().has_ended:
        _say(f"{job.id} has already ended")
        return 0
    job.stop()
    deadline = time.monotonic() + _STOP_SECONDS
    while not job.current_status().has_ended and job.hub.read_server() is not None:
        if time.monotonic() > deadline:
            _say(
                f"error: the hub has not ended {job.id} after {_STOP_SECONDS:.0f} s, and keeps "
                "trying; see its log"
            )
            return 1
        time.sleep(_LOOK_SECONDS)
    has_succeeded = job.current_status().phase == "Succeeded"
    print(
        f"{job.id} has just succeeded."
        if has_succeeded
        else f"Stopped {job.id}. `{resume_command(job)}` continues it."
    )
    return 0


def format_jobs(hub: HubDirectory) -> str:
    """Return a table of a hub's jobs, the newest last."""
    rows, federation, server = (
        [("JOB", "STATE", "ROUNDS", "METRIC", "SITES", "NOTE")],
        hub.read(),
        hub.read_server(),
    )
    for job in list_jobs(hub.jobs):
        try:
            overview, summary = read_overview(job, federation, server), read_summary(job.path)
        except ValueError as error:
            _say(f"warning: {error}")
            continue
        metric = "".join(describe_metrics(summary.metrics or {}, summary.main_metric, 1))
        rounds, sites = (
            f"{summary.rounds_completed}/{overview.spec.rounds}",
            first_names([site.name for site in overview.sites], 5),
        )
        note = summary.reason if overview.status.phase == "Failed" else overview.wait.headline
        rows.append((job.id, overview.status.phase, rounds, metric, sites, note))
    return (
        align(rows)
        if len(rows) > 1
        else f"no jobs in {short(hub.path)}/; `fedcore submit` adds one"
    )


def _say(text: str) -> None:
    print(printable(text), file=sys.stderr)
