"""``kubectl fedjob report``: copy the run directory of a job to this machine and write its report.

If the run directory no longer exists, the report contains what is in the job's status: result,
final metrics and the last five rounds.
"""

from __future__ import annotations

import sys
import tempfile
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, first_names
from fedcore.jobs.kubernetes.errors import USAGE, CommandError
from fedcore.jobs.kubernetes.fetch import fetch, open_reader, retained_runs
from fedcore.jobs.kubernetes.snapshot import metric_values, number
from fedcore.jobs.kubernetes.status_events import evaluation
from fedcore.jobs.kubernetes.watcher import JobSource
from fedcore.jobs.local.download import download
from fedcore.protocol.reasons import Outcome, Phase
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, JOB, MODEL, RESULTS, SUMMARY
from fedcore.reporting.run_history import RunHistory
from fedcore.reporting.views.final_message import final_lines
from fedcore.reporting.write_report import (
    INSTALL_HINT,
    NoRunError,
    can_draw,
    locked,
    rebuild,
    write_pages,
    write_report,
)
from fedcore.runs.csv_tables import ROUND_COLUMNS
from fedcore.runs.directory import write_json
from fedcore.runs.event_reader import read_run_id
from fedcore.runs.locks import RunDirectoryLockedError
from fedcore.runs.summary import RunSummary

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.api_client import Http
    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.spec.status import RecentRound


def summarize_status(snapshot: Snapshot, run_dir: Path) -> tuple[RunSummary, RunHistory, str]:
    """Return summary and history from the job's status, and a note about what is missing.

    Unknown numbers are None or 0.
    """
    status, end = snapshot.status, snapshot.end
    recent = () if status.progress is None else status.progress.recent_rounds
    rows = [_row(one) for one in recent]
    closed = snapshot.rounds_completed
    metrics = metric_values(status.result.metrics if status.result is not None else ())
    best = None if status.result is None else status.result.best
    best_metrics = (
        {} if best is None or number(best.value) is None else {best.metric: float(best.value)}
    )
    began = status.start_time or snapshot.created
    ended = status.completion_time or (end.last_transition_time if end is not None else began)
    content = {
        "job": snapshot.name,
        "run_id": snapshot.uid,
        "phase": str(Phase.INTERRUPTED if snapshot.result is None else snapshot.result.phase),
        "reason": "Suspended" if end is None else end.reason,
        "message": "" if end is None else end.message,
        "exit_code": 1 if snapshot.result is None else snapshot.result.exit_code,
        "rounds_completed": closed,
        "rounds_target": snapshot.rounds,
        "metrics": metrics or None,
        "metrics_pooled": None,
        **(
            {"main_metric": best.metric, "best": {"round": best.round, "metrics": best_metrics}}
            if best and best_metrics
            else {}
        ),
        "duration_s": round((ended - began).total_seconds(), 3),
        "quorum": {"required": snapshot.required, "rounds_with_quorum": closed},
        "updates": {
            "accepted": None,
            "late": 0 if status.progress is None else status.progress.late,
            "duplicate": None,
            "rejected": None,
        },
        "worker_restarts": status.workers.restarts,
        "coordinator_restarts": status.coordinator.restarts,
        "bytes": {"sent": None, "received": None},
        "run_dir": str(run_dir.absolute()),
    }
    history = RunHistory(
        rounds=rows,
        measured=({best.round: best_metrics} if best else {})
        | ({closed: metrics} if metrics else {}),
        declared=snapshot.replicas,
        latest=None if status.result is None else evaluation(closed, status.result.metrics, best),
        pooled=None,
        evaluators=snapshot.evaluators,
    )
    note = (
        f"the run directory of job {snapshot.name} was deleted with its coordinator's pod, so "
        "this report has only the last five rounds. To keep the directory, do not set "
        "coordinator.checkpoint.ephemeral in your next job"
    )
    return RunSummary.from_json(content), history, note


def _row(one: RecentRound) -> dict[str, Any]:
    known = {
        "round": one.round,
        "outcome": str(Outcome.QUORUM if one.late else Outcome.FULL),
        "accepted": one.accepted,
    }
    known |= {"required": one.required, "stragglers": one.late, "duration_s": number(one.seconds)}
    return {column: known.get(column) for column in ROUND_COLUMNS}


_FILES = (JOB, EVENTS, SUMMARY, RESULTS)
"""All other files except the models are generated from these."""
_WITHOUT_PLOTS = 1


@dataclass(frozen=True, slots=True)
class ReportOptions:
    """The options of ``kubectl fedjob report``."""

    run_dir: Path | None = None
    model: bool = False
    claim: str | None = None


def report(http: Http, kubectl: Kubectl, name: str, options: ReportOptions) -> int:
    """Copy the run directory, write the report and return the exit code.

    Raises
    ------
    CommandError
        The job was not found, there is nothing of its own to copy, access is denied, or the files
        cannot be written.
    """
    source = JobSource(http, kubectl.namespace, name)
    snapshot = _find_run(source, options.claim)
    for sentence in source.hidden:
        print(f"note: {sentence}", file=sys.stderr)
    run_dir = options.run_dir or _default(snapshot)
    try:
        with open_reader(http, kubectl, snapshot) as found:
            if found is None and not snapshot.url:
                return _status_alone(snapshot, run_dir)
            run_dir.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(
                dir=run_dir.parent, prefix=f".{run_dir.name}-"
            ) as fetched:
                if found is None:
                    _download(snapshot, Path(fetched), options)
                else:
                    _fetch(kubectl, snapshot, found, Path(fetched), options)
                _move(Path(fetched), run_dir)
        with locked(run_dir):
            return _finished(snapshot, run_dir)
    except (OSError, RunDirectoryLockedError) as error:
        raise CommandError(f"cannot write the report: {error}", USAGE) from error


def _find_run(source: JobSource, claim: str | None) -> Snapshot:
    """Return the job, or the latest run that a deleted job of this name has left, or the run on a
    given claim.
    """
    if claim is None and source.find() is not None:
        return source.read()
    runs = retained_runs(source.http, source.namespace, source.name)
    chosen = [run for run in runs if claim in {None, run.claim}]
    if claim is not None and not chosen:
        known = first_names([run.claim for run in runs], 12) or "none"
        raise CommandError(
            f"--claim: {claim} was not created for a job {source.name}; found {known}", USAGE
        )
    if not chosen:
        return source.read()  # which says that there is no such job
    if claim is None:
        print(
            f"note: job {source.name} was deleted; reading its claim {chosen[-1].claim}",
            file=sys.stderr,
        )
    return chosen[-1]


def _download(snapshot: Snapshot, folder: Path, options: ReportOptions) -> None:
    try:
        manifest = download(snapshot.url, folder, models=options.model)
    except NoRunError as error:
        raise CommandError(
            (
                f"job {snapshot.name} is read from its bucket, with the AWS credentials of this "
                f"shell: {error}"
            ),
            USAGE,
        ) from None
    if manifest.uid != snapshot.uid:
        end, url = snapshot.end, snapshot.url
        failure = (
            f"job {snapshot.name} has failed ({end.reason}): {end.message}\n"
            if end is not None and end.type == "Failed"
            else ""
        )
        raise CommandError(
            (
                f"{failure}the run in {url} belongs to another job, so it was not copied; "
                f"`fedcore report {url}` reads it"
            ),
            USAGE,
        )


def _fetch(
    kubectl: Kubectl,
    snapshot: Snapshot,
    found: tuple[str, str],
    folder: Path,
    options: ReportOptions,
) -> None:
    got = fetch(kubectl, *found, (*_FILES, *((MODEL, BEST_MODEL) if options.model else ())), folder)
    if EVENTS not in got:
        raise CommandError(f"the run directory of job {snapshot.name} has no {EVENTS} yet", USAGE)
    if options.model and MODEL not in got:
        print(
            f"note: {MODEL} does not exist yet; it is written at the end of the job",
            file=sys.stderr,
        )


def _move(fetched: Path, run_dir: Path) -> None:
    """Replace an earlier copy of the same run. Leave other directories alone."""
    run_dir.mkdir(mode=0o700, exist_ok=True)
    with locked(run_dir):
        there = {entry.name for entry in run_dir.iterdir()} - {".lock", "runner.lock"}
        if there and read_run_id(run_dir) != read_run_id(fetched):
            raise CommandError(
                f"{run_dir} contains other files; choose another directory with --run-dir", USAGE
            )
        for file in [path for path in fetched.rglob("*") if path.is_file()]:
            target = run_dir / file.relative_to(fetched)
            target.parent.mkdir(exist_ok=True)
            file.replace(target)


def _finished(snapshot: Snapshot, run_dir: Path) -> int:
    summary = rebuild(run_dir, snapshot.result)
    notes = []
    if snapshot.end is None and not snapshot.deleting and summary.phase == Phase.INTERRUPTED:
        notes = [
            f"The job was {snapshot.status.phase or 'Pending'} when this was copied, "
            f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC."
        ]
        summary.phase = str(Phase.RUNNING)
        summary.reason = snapshot.status.phase or "Pending"
        summary.message = ""
    page = write_report(run_dir, summary, notes) if can_draw() else None
    return _print_result(summary, page)


def _status_alone(snapshot: Snapshot, run_dir: Path) -> int:
    summary, history, note = summarize_status(snapshot, run_dir)
    run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    if (run_dir / EVENTS).exists():
        raise CommandError(
            f"{run_dir} contains a copy with more details; choose another directory with --run-dir",
            USAGE,
        )
    write_json(run_dir / SUMMARY, summary.to_json())
    print(f"note: {note}", file=sys.stderr)
    page = write_pages(run_dir, summary, history, notes=[note]) if can_draw() else None
    return _print_result(summary, page)


def _print_result(summary: RunSummary, page: Path | None) -> int:
    first_line = ""
    if summary.phase == Phase.RUNNING:
        target = f" of {summary.rounds_target}" if summary.rounds_target else ""
        first_line = (
            f"{summary.reason}: {count(summary.rounds_completed, 'round')}{target} completed"
        )
    print("\n".join(final_lines(summary, [], page, first_line=first_line, has_logs=False)))
    if page is None:
        print(f"note: plots and report.html need matplotlib; {INSTALL_HINT}", file=sys.stderr)
        return _WITHOUT_PLOTS
    return 0


def _default(snapshot: Snapshot) -> Path:
    return (
        Path("runs")
        / f"{snapshot.status.start_time or snapshot.created:%Y%m%d-%H%M%S}-{snapshot.name}"
    )
