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
from typing import TYPE_CHECKING, NamedTuple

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
from fedcore_operator.resources.metadata import controller_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from datetime import datetime
    from typing import Any

    from fedcore._util.process.metrics import MetricDefinition
    from fedcore.spec.status import ProgressStatus, ResultStatus, Status
    from fedcore_operator.api.job import StoredJob


class Sample(NamedTuple):
    """One value of a metric."""

    metric: MetricDefinition
    labels: tuple[str, ...]
    """Values of the metric's labels, in order."""
    value: float


def phase_samples(jobs: Iterable[StoredJob]) -> Iterator[Sample]:
    """Yield the number of jobs by namespace and phase, including phases without jobs."""
    counts = Counter((job.namespace, _phase(job.status)) for job in jobs)
    namespaces = sorted({namespace for namespace, _ in counts})
    for labels in product(namespaces, metrics.PHASES):
        yield Sample(metrics.JOBS, labels, counts[labels])


def job_samples(job: StoredJob, pods: Iterable[Mapping[str, Any]]) -> Iterator[Sample]:
    """Yield all samples of one job.

    Parameters
    ----------
    pods : iterable of mapping
        Pods with the job's label, as the API server stores them. Pods of an earlier job of the same
        name are ignored.
    """
    labels = (job.namespace, job.name)
    status = job.status

    # The spec, if it is valid.
    if isinstance(job, Job):
        spec = job.spec
        info_labels = (*labels, spec.task.worker_entrypoint, spec.workload.policy)
        yield Sample(metrics.JOB_INFO, info_labels, 1)
        yield Sample(metrics.JOB_TARGET_ROUNDS, labels, spec.rounds)
        yield Sample(metrics.JOB_DESIRED_WORKERS, labels, spec.workers.replicas)

    # The phase and its reason.
    for phase in metrics.PHASES:
        yield Sample(metrics.JOB_PHASE, (*labels, phase), phase == _phase(status))
    if is_finished(status):
        yield Sample(metrics.JOB_FINISHED, (*labels, end_reason(status)), 1)
    if stalled := condition(status, ConditionType.STALLED):
        yield Sample(metrics.JOB_STALLED, (*labels, stalled.reason), 1)

    # The progress of the training.
    progress = status.progress
    current_round = progress.round if progress else 0
    observed_time = progress.observed_time if progress else None
    yield Sample(metrics.JOB_CURRENT_ROUND, labels, current_round)
    yield Sample(metrics.JOB_READY_WORKERS, labels, status.workers.ready)
    yield Sample(metrics.JOB_REQUIRED_WORKERS, labels, status.quorum.required)
    yield Sample(metrics.JOB_QUORUM_MET, labels, is_true(status, ConditionType.QUORUM_MET))
    yield from _model_samples(status, labels)
    yield Sample(metrics.JOB_START, labels, _unix(status.start_time))
    yield Sample(metrics.JOB_COMPLETION, labels, _unix(status.completion_time))
    yield Sample(metrics.JOB_PROGRESS, labels, _unix(observed_time))

    # The pods of each role.
    counts = Counter(
        _role_and_phase(pod) for pod in pods if controller_of(pod).get("uid") == job.uid
    )
    for role, totals in (("coordinator", status.coordinator), ("worker", status.workers)):
        for phase in metrics.POD_PHASES:
            yield Sample(metrics.JOB_PODS, (*labels, role, phase), counts[role, phase])
        yield Sample(metrics.JOB_RESTARTS, (*labels, role), totals.restarts)
        yield Sample(metrics.JOB_DISRUPTIONS, (*labels, role), totals.disruptions)


def _phase(status: Status) -> str:
    return status.phase or "Pending"  # empty before the first reconcile


def _model_samples(status: Status, labels: tuple[str, str]) -> Iterator[Sample]:
    """Yield the latest and the best metrics of a job's model."""
    # After the end, the result takes precedence over the last progress.
    sources = [source for source in (status.result, status.progress) if source]

    values = _task_metrics(sources)
    for metric, name in ((metrics.JOB_ACCURACY, "accuracy"), (metrics.JOB_LOSS, "loss")):
        if name in values:
            yield Sample(metric, labels, values[name])
    if values:
        main_metric = next(iter(values))
        yield Sample(metrics.JOB_MAIN_METRIC, (*labels, main_metric), values[main_metric])

    best = next((source.best for source in sources if source.best), None)
    if best:
        yield Sample(metrics.JOB_BEST_ROUND, labels, best.round)
        with suppress(ValueError):
            yield Sample(metrics.JOB_BEST_METRIC, (*labels, best.metric), float(best.value))


def _task_metrics(sources: Iterable[ResultStatus | ProgressStatus]) -> dict[str, float]:
    """Return the finite metrics of the first source that lists any, the main metric first."""
    listed = next((source.metrics for source in sources if source.metrics), ())
    values = {}
    for metric in listed:
        with suppress(ValueError):
            values[metric.name] = float(metric.value)
    return {name: value for name, value in values.items() if math.isfinite(value)}


def _unix(time: datetime | None) -> float:
    return 0 if time is None else time.timestamp()


def _role_and_phase(pod: Mapping[str, Any]) -> tuple[str, str]:
    role = (pod["metadata"].get("labels") or {}).get(names.ROLE_LABEL, "")
    status = pod.get("status") or {}
    return role, status.get("phase") or "Unknown"
