"""The coordinator's progress, as shown in the status.

It is for display: it never decides whether a job fails.
"""

from __future__ import annotations

import math
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from fedcore._util.text import one_line, whole_percent
from fedcore.protocol.progress_response import BUCKET_UNAVAILABLE
from fedcore.protocol.reasons import Phase
from fedcore.spec import format_indexes, parse_indexes
from fedcore.spec.main_metric import leading_metric, main_first
from fedcore.spec.status import (
    MISSING_CHARS,
    AwaitedWorker,
    BestRound,
    IdleStatus,
    MetricValue,
    MissingWorkers,
    OpenRound,
    ProgressStatus,
    RecentRound,
    SiteMessage,
    SlowWorker,
)
from fedcore_operator.controller.observation import parse_summary

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from fedcore.protocol.idle_time import IdleTime
    from fedcore.protocol.progress_response import Progress, RoundOutlook
    from fedcore.spec import Status
    from fedcore_operator.api.job import Job, StoredJob
    from fedcore_operator.controller.observation import JobPod, Observation, ProgressPoll

FRESH = timedelta(seconds=30)
"""How long a poll counts as current."""
_WRITE_INTERVAL = timedelta(seconds=10)
"""Minimum interval between status writes that only update the progress."""
_MAX_METRICS = 32
_MAX_COUNT = 10**9


def poll_address(job: StoredJob, pods: tuple[JobPod, ...]) -> str | None:
    """Return the IP address of the current coordinator; None while it does not run."""
    for pod in pods:
        is_current = pod.index is None and pod.attempt == job.status.coordinator.attempt
        if is_current and pod.ip and pod.running_since:
            return pod.ip
    return None


def belongs_to(job: StoredJob, progress: Progress) -> bool:
    """Return whether a progress report comes from the job's current coordinator.

    It may not, since Kubernetes reuses IP addresses.
    """
    return progress.uid == job.uid and progress.attempt == job.status.coordinator.attempt


def fresh_poll(status: Status, observed: Observation, now: datetime) -> ProgressPoll | None:
    """Return the last poll if it is recent, and the current coordinator has opened its run."""
    poll = _current_poll(status, observed, now)
    return None if poll is None or poll.progress.reason == BUCKET_UNAVAILABLE else poll


def bucket_problem(status: Status, observed: Observation, now: datetime) -> str:
    """Return why the current coordinator cannot reach its bucket, if it has just said so."""
    poll = _current_poll(status, observed, now)
    if poll is None or poll.progress.reason != BUCKET_UNAVAILABLE:
        return ""
    return poll.progress.message


def _current_poll(status: Status, observed: Observation, now: datetime) -> ProgressPoll | None:
    poll = observed.poll
    if poll is None or now - poll.at > FRESH or poll.progress.attempt != status.coordinator.attempt:
        return None
    return poll


def recent_progress(status: Status, now: datetime) -> ProgressStatus | None:
    """Return the progress in the status if it is as recent as a current poll."""
    progress = status.progress
    if progress is None or progress.observed_time is None or now - progress.observed_time > FRESH:
        return None
    return progress


def registered_sites(
    status: Status, job: Job, observed: Observation, now: datetime
) -> frozenset[int]:
    """Return the site slots whose workers are connected to the coordinator.

    Right after an operator restart, they come from the status.
    """
    poll = fresh_poll(status, observed, now)
    if poll is not None:
        return job.spec.workers.site_slots.intersection(poll.progress.sites)
    progress = recent_progress(status, now)
    if progress is None or not progress.sites:
        return frozenset()
    return job.spec.workers.site_slots & parse_indexes(progress.sites)


def run_has_ended(status: Status, observed: Observation, now: datetime) -> bool:
    """Return whether the coordinator has finished the run and only waits for its last scrape.

    It reports the result when it exits.
    """
    poll = fresh_poll(status, observed, now)
    return poll is not None and poll.progress.phase in {Phase.SUCCEEDED, Phase.FAILED}


def set_progress(status: Status, _job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with the last poll, at most once in `_WRITE_INTERVAL`."""
    poll = fresh_poll(status, observed, now)
    if poll is None or not _is_due(poll, status.progress):
        return status
    return set_final_progress(status, observed, now)


def _is_due(poll: ProgressPoll, old: ProgressStatus | None) -> bool:
    """Return whether a poll is worth a write of the status."""
    if old is None or old.observed_time is None:
        return True
    # The first round and a change of the registered workers do not wait, since the conditions
    # show them at once.
    if old.round == 0 < poll.progress.round:
        return True
    if old.registered != _limit_count(poll.progress.registered):
        return True
    return poll.at >= old.observed_time + _WRITE_INTERVAL


def set_final_progress(status: Status, observed: Observation, now: datetime) -> Status:
    """Return the status with the last poll, however recent its progress is, as when a job ends."""
    poll = fresh_poll(status, observed, now)
    if poll is None:
        return status
    # Never go back to an older report.
    old = status.progress
    if old is not None and old.observed_time is not None and poll.at < old.observed_time:
        return status
    summary = parse_summary(poll.progress.summary)
    return status.model_copy(update={"progress": _progress_status(poll), "summary": summary})


def set_last_summary(status: Status, observed: Observation) -> Status:
    """Return the status of a job that was stopped, with its coordinator's last account.

    The pod may be gone before the operator has seen its exit. The last poll then remains.
    """
    pod = observed.pods.get(None, status.coordinator.attempt - 1)
    if pod is None or pod.exit is None or pod.exit.summary is None:
        return status
    return status.model_copy(update={"summary": pod.exit.summary})


def without_outlook(status: Status) -> Status:
    """Return the status of a job that has stopped training: no open round, and no time left."""
    if status.progress is None:
        return status
    progress = status.progress.model_copy(update={"open_round": None, "seconds_left": None})
    return status.model_copy(update={"progress": progress})


def _progress_status(poll: ProgressPoll) -> ProgressStatus:
    """Return the progress in the form of the status.

    Everything is limited to what the CRD's schema allows.
    """
    progress = poll.progress
    current = _limit_count(progress.round)
    total = _limit_count(progress.rounds)
    version = progress.metrics_version
    return ProgressStatus(
        round=current,
        total_rounds=total,
        display=f"{current}/{total}",
        accepted=_limit_count(progress.accepted),
        registered=_limit_count(progress.registered),
        sites=format_indexes(progress.sites),
        # Rounded, because the estimate of a first round changes with each report.
        loss_grace_seconds=math.ceil(progress.loss_grace_seconds / 300) * 300,
        late=_limit_count(progress.late),
        workers_with_state=_limit_count(progress.workers_with_state),
        **metric_fields(format_metrics(progress.metrics, progress.main_metric)),
        best=format_best(progress.main_metric, progress.best_version, progress.best_value),
        train_metrics=_train_metrics(progress.recent_rounds[-1]) if progress.recent_rounds else (),
        metrics_version=None if version is None else _limit_count(version),
        recent_rounds=tuple(
            RecentRound(
                round=_limit_count(closed.get("round")),
                seconds=_format_number(closed.get("duration_s")),
                accepted=_limit_count(closed.get("accepted")),
                required=_limit_count(closed.get("required")),
                late=_limit_count(closed.get("stragglers")),
            )
            for closed in progress.recent_rounds
        ),
        idle=_idle_status(progress.idle),
        slowest_workers=tuple(
            SlowWorker(
                worker=one_line(str(slow.get("worker", "")))[:128],
                round=_limit_count(slow.get("round")),
                seconds=_format_number(slow.get("round_trip_s")),
            )
            for slow in progress.slowest_workers
        ),
        missing=tuple(
            MissingWorkers(
                workers=one_line(group.workers)[:MISSING_CHARS],
                reason=one_line(group.reason)[:MISSING_CHARS],
            )
            for group in progress.missing
        ),
        open_round=None if progress.outlook is None else _open_round(progress.outlook),
        seconds_left=_whole_seconds(progress.run_left_s),
        site_reports=tuple(
            SiteMessage(
                site=one_line(report.site)[:45],
                reason=one_line(report.reason)[:MISSING_CHARS],
                note=one_line(report.note)[:MISSING_CHARS],
            )
            for report in progress.site_reports
        ),
        observed_time=poll.at,
    )


def _open_round(outlook: RoundOutlook) -> OpenRound:
    return OpenRound(
        seconds=_limit_count(round(outlook.open_s)),
        percent=whole_percent(outlook.done),
        seconds_left=_whole_seconds(outlook.left_s),
        awaited=_limit_count(outlook.awaited),
        workers=tuple(
            AwaitedWorker(
                worker=one_line(worker.worker)[:128],
                percent=whole_percent(worker.done),
                seconds_left=_whole_seconds(worker.left_s),
                lost=worker.lost,
            )
            for worker in outlook.workers
        ),
    )


def _whole_seconds(seconds: float | None) -> int | None:
    return None if seconds is None else _limit_count(round(seconds))


def format_metrics(metrics: Mapping[str, Any], main: str | None = None) -> tuple[MetricValue, ...]:
    """Return metrics with their values as text, the main metric first."""
    names = [name for name in metrics if _is_valid_name(name)]
    ordered = main_first(names, leading_metric(names, main))[:_MAX_METRICS]
    return tuple(MetricValue(name=name, value=_format_number(metrics[name])) for name in ordered)


def metric_fields(metrics: tuple[MetricValue, ...]) -> dict[str, Any]:
    """Return the fields of the progress that show the result of `format_metrics`."""
    display = ""
    if metrics and metrics[0].value:
        display = f"{metrics[0].name} {metrics[0].value}"
    accuracy = next((metric.value for metric in metrics if metric.name == "accuracy"), "")
    return {"metrics": metrics, "metric_display": display, "accuracy": accuracy}


def format_best(metric: str | None, version: int | None, value: float | None) -> BestRound | None:
    """Return the best round in the form of the status, or None if it is unknown."""
    if metric is None or not _is_valid_name(metric) or version is None or not _format_number(value):
        return None
    return BestRound(round=_limit_count(version), metric=metric, value=_format_number(value))


def _idle_status(idle: IdleTime | None) -> IdleStatus | None:
    if idle is None:
        return None
    return IdleStatus(
        percent=idle.percent,
        cause=idle.cause.value,
        cause_percent=idle.cause_percent,
        worker=one_line(idle.worker)[:128],
        could_compress=idle.could_compress,
    )


def _train_metrics(closed: Mapping[str, Any]) -> tuple[MetricValue, ...]:
    """Return the training loss and the other training metrics of a closed round."""
    reported = closed.get("train_metrics")
    metrics = dict(reported) if isinstance(reported, dict) else {}
    if closed.get("train_loss") is not None:
        metrics["loss"] = closed["train_loss"]
    return format_metrics(metrics, "loss")


def _is_valid_name(name: str) -> bool:
    return 0 < len(name) <= 64 and name.isprintable()


def _limit_count(value: Any) -> int:
    return min(max(value, 0), _MAX_COUNT) if isinstance(value, int) else 0


def _format_number(value: Any) -> str:
    if not isinstance(value, int | float) or not math.isfinite(value):
        return ""
    return f"{float(value):.4g}"
