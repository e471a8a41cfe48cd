"""Counters and histograms of what this process does.

Metrics about the state of jobs are in `job_series`.
"""

from __future__ import annotations

import platform
import time
from typing import TYPE_CHECKING

from prometheus_client import ProcessCollector

from fedcore._util.process.metrics import BUILD_INFO, build
from fedcore.protocol.reasons import SUCCESSES
from fedcore.version import build_version
from fedcore_operator.api.conditions import ConditionType, condition, end_reason, is_finished
from fedcore_operator.metrics import catalogue as metrics

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from fedcore.spec import Status
    from fedcore_operator.api.job import StoredJob


class OperatorCounters:
    """Records what happens, in a registry of its own process."""

    def __init__(self, registry: CollectorRegistry) -> None:
        collectors = build(metrics.COUNTED, registry)
        ProcessCollector(registry=registry)
        build_info = collectors.gauge(BUILD_INFO)
        build_info.labels(build_version(), platform.python_version(), "operator").set(1)
        self._reconcile_seconds = collectors.histogram(metrics.RECONCILE_DURATION)
        self._reconcile_errors = collectors.counter(metrics.RECONCILE_ERRORS)
        self._queue_seconds = collectors.histogram(metrics.QUEUE_WAIT)
        self._requests = collectors.counter(metrics.KUBE_REQUESTS)
        self._request_seconds = collectors.histogram(metrics.KUBE_DURATION)
        self._last_watch_events = collectors.gauge(metrics.WATCH_LAST_EVENT)
        self._polls = collectors.counter(metrics.POLLS)
        self._events = collectors.counter(metrics.EVENTS)
        self._jobs_finished = collectors.counter(metrics.JOBS_FINISHED)
        self._job_seconds = collectors.histogram(metrics.JOB_DURATION)
        self._first_round_seconds = collectors.histogram(metrics.TIME_TO_FIRST_ROUND)
        for reason in metrics.REASONS:
            self._jobs_finished.labels(_result(reason), reason)

    def reconciled(self, result: str, seconds: float) -> None:
        """Record a reconcile; ``result`` is ``done``, ``requeue`` or ``error``."""
        self._reconcile_seconds.labels(result).observe(seconds)

    def reconcile_failed(self, error_class: str) -> None:
        """Record why a reconcile did not finish."""
        self._reconcile_errors.labels(error_class).inc()

    def dequeued(self, seconds: float) -> None:
        """Record how long a job waited in the queue after it was due."""
        self._queue_seconds.observe(seconds)

    def requested(self, verb: str, code: int, seconds: float) -> None:
        """Record a request to the Kubernetes API."""
        self._requests.labels(verb, str(code)).inc()
        self._request_seconds.labels(verb).observe(seconds)

    def watch_event(self, resource: str) -> None:
        """Record the time of a watch event."""
        self._last_watch_events.labels(resource).set(time.time())

    def polled(self, result: str) -> None:
        """Record a poll of a coordinator."""
        self._polls.labels(result).inc()

    def event_posted(self, kind: str) -> None:
        """Record a Kubernetes event, ``Normal`` or ``Warning``."""
        self._events.labels(kind).inc()

    def status_written(self, job: StoredJob, status: Status) -> None:
        """Record a first quorum or an end that ``status`` has, and the job's old status lacks."""
        before = job.status
        met_at = status.quorum_first_met_time
        # A suspended or continued job waited for its user. Both also clear the time of the first
        # quorum.
        was_suspended = condition(status, ConditionType.SUSPENDED) is not None
        has_waited = was_suspended or status.continuation is not None
        if met_at and not before.quorum_first_met_time and not has_waited:
            self._first_round_seconds.observe((met_at - job.created_at).total_seconds())

        if is_finished(status) and not is_finished(before):
            reason = end_reason(status)
            result = _result(reason)
            self._jobs_finished.labels(result, reason).inc()
            if status.start_time and status.completion_time:
                duration = status.completion_time - status.start_time
                self._job_seconds.labels(result).observe(duration.total_seconds())


def _result(reason: str) -> str:
    return "succeeded" if reason in SUCCESSES else "failed"
