"""Series of jobs, computed from the stored jobs and pods at each scrape.

Nothing is remembered between scrapes. So the series of a deleted job disappear at once, and
counters, which come from the status, do not fall when the operator restarts or another one becomes
the leader.
"""

from __future__ import annotations

import math
from collections import Counter
from contextlib import suppress
from itertools import product
from typing import TYPE_CHECKING, NamedTuple, cast

from fedcore_operator.api import names
from fedcore_operator.api.conditions import (
    ConditionType,
    condition,
    end_reason,
    is_finished,
    is_true,
)
from fedcore_operator.api.job import Job
from fedcore_operator.metrics import catalogue as metrics

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from datetime import datetime
    from typing import Any

    from fedcore._util.process.metrics import MetricDefinition
    from fedcore.spec import Status
    from fedcore_operator.api.job import StoredJob


class Sample(NamedTuple):
    """One value of a metric."""

    metric: MetricDefinition
    labels: tuple[str, ...]
    """Values of the metric's labels, in order."""
    value: float


def phase_samples(jobs: Iterable[StoredJob]) -> Iterator[Sample]:
    """Yield the number of jobs by namespace and phase, including phases without jobs."""
    jobs = tuple(jobs)
    counts = Counter((job.namespace, _phase(job.status)) for job in jobs)
    for labels in product(sorted({job.namespace for job in jobs}), metrics.JOBS.labels[-1].values):
        yield Sample(metrics.JOBS, labels, counts[labels])


def job_samples(job: StoredJob, pods: Iterable[Mapping[str, Any]]) -> Iterator[Sample]:
    """Yield all samples of one job.

    Parameters
    ----------
    pods : iterable of mapping
        Pods with the job's label, as the API server stores them. Pods of an earlier job of the same
        name are ignored.
    """
    labels, status = (job.namespace, job.name), job.status
    if isinstance(job, Job):
        yield Sample(
            metrics.JOB_INFO,
            (*labels, job.spec.task.worker_entrypoint, job.spec.workload.policy),
            1,
        )
        yield Sample(metrics.JOB_TARGET_ROUNDS, labels, job.spec.rounds)
        yield Sample(metrics.JOB_DESIRED_WORKERS, labels, job.spec.workers.replicas)
    current = _phase(status)
    for phase in metrics.JOB_PHASE.labels[-1].values:
        yield Sample(metrics.JOB_PHASE, (*labels, phase), phase == current)
    if is_finished(status):
        yield Sample(metrics.JOB_FINISHED, (*labels, end_reason(status)), 1)
    if (stalled := condition(status, ConditionType.STALLED)) is not None:
        yield Sample(metrics.JOB_STALLED, (*labels, stalled.reason), 1)
    progress = status.progress
    yield Sample(metrics.JOB_CURRENT_ROUND, labels, 0 if progress is None else progress.round)
    yield Sample(metrics.JOB_READY_WORKERS, labels, status.workers.ready)
    yield Sample(metrics.JOB_REQUIRED_WORKERS, labels, status.quorum.required)
    yield Sample(metrics.JOB_QUORUM_MET, labels, is_true(status, ConditionType.QUORUM_MET))
    yield from _model_samples(status, labels)
    yield Sample(metrics.JOB_START, labels, _unix(status.start_time))
    yield Sample(metrics.JOB_COMPLETION, labels, _unix(status.completion_time))
    yield Sample(
        metrics.JOB_PROGRESS, labels, _unix(None if progress is None else progress.observed_time)
    )
    counts = Counter(_role_and_phase(pod) for pod in pods if _owner(pod) == job.uid)
    for role, phase in product(*(label.values for label in metrics.JOB_PODS.labels[-2:])):
        yield Sample(metrics.JOB_PODS, (*labels, role, phase), counts[role, phase])
    for role, totals in (
        (names.Role.COORDINATOR, status.coordinator),
        (names.Role.WORKER, status.workers),
    ):
        yield Sample(metrics.JOB_RESTARTS, (*labels, str(role)), totals.restarts)
        yield Sample(metrics.JOB_DISRUPTIONS, (*labels, str(role)), totals.disruptions)


def _phase(status: Status) -> str:
    return status.phase or "Pending"  # empty before the first reconcile


def _model_samples(status: Status, labels: tuple[str, str]) -> Iterator[Sample]:
    values = _task_metrics(status)
    for metric, name in ((metrics.JOB_ACCURACY, "accuracy"), (metrics.JOB_LOSS, "loss")):
        if name in values:
            yield Sample(metric, labels, values[name])
    if (main := next(iter(values), None)) is not None:
        yield Sample(metrics.JOB_MAIN_METRIC, (*labels, main), values[main])
    best = next(
        (
            one.best
            for one in (status.result, status.progress)
            if one is not None and one.best is not None
        ),
        None,
    )
    if best is not None:
        yield Sample(metrics.JOB_BEST_ROUND, labels, best.round)
        with suppress(ValueError):
            yield Sample(metrics.JOB_BEST_METRIC, (*labels, best.metric), float(best.value))


def _task_metrics(status: Status) -> dict[str, float]:
    """Return the latest metrics of the task that are finite numbers, the main metric first; after
    the end those of the result.
    """
    listed = (status.result.metrics if status.result is not None else ()) or (
        status.progress.metrics if status.progress is not None else ()
    )
    values: dict[str, float] = {}
    for metric in listed:
        try:
            values[metric.name] = float(metric.value)
        except ValueError:
            continue
    return {name: value for name, value in values.items() if math.isfinite(value)}


def _unix(time: datetime | None) -> float:
    return 0 if time is None else time.timestamp()


def _owner(pod: Mapping[str, Any]) -> str | None:
    owners = pod["metadata"].get("ownerReferences") or ()
    return cast(
        "str | None", next((owner.get("uid") for owner in owners if owner.get("controller")), None)
    )


def _role_and_phase(pod: Mapping[str, Any]) -> tuple[str, str]:
    role = (pod["metadata"].get("labels") or {}).get(names.ROLE_LABEL, "")
    return role, (pod.get("status") or {}).get("phase") or "Unknown"
