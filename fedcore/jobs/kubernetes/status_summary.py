"""Summarize a job from its status, in the format of a run's summary.json."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.jobs.errors import INTERRUPTED
from fedcore.jobs.kubernetes.snapshot import metric_values, number
from fedcore.jobs.kubernetes.watcher import is_at_rest
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.runs.degradation import Degradation
from fedcore.runs.summary import BestModel, QuorumCounts, RunSummary

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.jobs.kubernetes.snapshot import Snapshot


def summarize_status(snapshot: Snapshot, now: datetime) -> RunSummary:
    """Return what the status says about a job. The summary has no ``run_dir``."""
    status = snapshot.status
    began = status.start_time or snapshot.created
    ended = status.completion_time or now
    suspended = snapshot.condition("Suspended")
    if status.phase == "Suspended" and suspended is not None:
        ended = max(began, suspended.last_transition_time)
    late = 0 if status.progress is None else status.progress.late
    summary = RunSummary(
        job=snapshot.name,
        run_id=snapshot.uid,
        rounds_completed=snapshot.rounds_completed,
        rounds_target=snapshot.rounds,
        metrics_pooled=None,
        duration_s=round((ended - began).total_seconds(), 3),
        quorum=QuorumCounts(
            required=snapshot.required, rounds_with_quorum=snapshot.rounds_completed
        ),
        updates={"late": late, "rejected": None},
        worker_restarts=status.workers.restarts,
        coordinator_restarts=status.coordinator.restarts,
    )
    _add_phase(summary, snapshot)
    if snapshot.caveats:
        summary.stated_caveats = snapshot.caveats
    _add_metrics(summary, snapshot)
    _add_degradation(summary, snapshot)
    return summary


def _add_degradation(summary: RunSummary, snapshot: Snapshot) -> None:
    account = snapshot.status.summary
    if account is None or account.degradation is None:
        return
    found = account.degradation
    first = number(found.first)
    if first is not None:
        summary.degradation = Degradation(found.metric, first, number(found.last))


def _add_phase(summary: RunSummary, snapshot: Snapshot) -> None:
    """Set the summary's phase, and its reason, message and exit code where they apply."""
    if snapshot.end is not None and snapshot.result is not None:
        summary.phase = str(snapshot.result.phase)
        summary.reason = snapshot.end.reason
        summary.message = snapshot.end.message
        summary.exit_code = snapshot.result.exit_code
        was_resumed = snapshot.status.attempt_base > 1
        if was_resumed:
            scope = "the time counts from the last resume, but a report covers the whole run"
            summary.message = "; ".join(filter(None, [summary.message, scope]))
    elif is_at_rest(snapshot):
        summary.phase = str(Phase.INTERRUPTED)
        summary.reason = str(EndReason.INTERRUPTED)
        summary.message = "the job is suspended"
        summary.exit_code = INTERRUPTED
    elif snapshot.status.phase == "Queued":
        summary.phase = snapshot.status.phase
        summary.reason = snapshot.status.reason
    else:
        summary.phase = str(Phase.RUNNING)
        if snapshot.status.phase != "Running":
            summary.reason = snapshot.status.phase or "Pending"


def _add_metrics(summary: RunSummary, snapshot: Snapshot) -> None:
    report = snapshot.status.result
    # The progress of a job that has ended may be older than its last model.
    if report is None and snapshot.end is not None:
        return
    latest = report or snapshot.status.progress
    if latest is None:
        return
    summary.metrics = metric_values(latest.metrics) or None
    if latest.metrics:
        summary.main_metric = latest.metrics[0].name
    best = latest.best
    if best is not None and number(best.value) is not None:
        summary.main_metric = best.metric
        summary.best = BestModel(round=best.round, metrics={best.metric: float(best.value)})
