"""A snapshot of a job on a cluster: the FederatedJob and its pods.

Unknown fields are ignored.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from fedcore.jobs.kubernetes.pods import PodSummary, summarize_pods
from fedcore.jobs.python_api.task_module import MODULE, STRATEGY_MODULE
from fedcore.protocol.progress_response import RoundOutlook, WorkerProgress
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.runs.summary import End
from fedcore.spec import Quorum, Site, Status, Workers
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.quorum import required
from fedcore.spec.times import parse_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from fedcore.spec import Condition
    from fedcore.spec.status import MetricValue, ProgressStatus


@dataclass(frozen=True)
class Snapshot:
    """The state of a job at one moment."""

    name: str
    namespace: str
    uid: str
    created: datetime
    deleting: bool
    generation: int
    suspend: bool
    replicas: int
    evaluators: int
    """How many of the replicas only evaluate."""
    rounds: int
    required: int
    """Number of updates that a round needs."""
    claim: str
    """Name of the claim with the run directory. Empty if there is none."""
    url: str
    """Location of the run in object storage. Empty if there is none."""
    has_project: bool
    """Whether the job runs files that were shipped with it."""
    notebook_code: tuple[str, ...]
    """Which of ``task`` and ``strategy`` come from a notebook or script, and so from no folder."""
    status: Status
    pods: tuple[PodSummary, ...]
    sites: Mapping[str, str] | None = None
    """The name to show for each worker that belongs to a site."""
    has_own_ttl: bool = False
    """Whether the spec has a ``ttlSecondsAfterFinished``, which overrides that of the profile."""
    own_state_claim: str | None = None
    """The spec's ``workers.stateClaimName``."""

    def condition(self, kind: str) -> Condition | None:
        """Return a condition, or None if it was never set."""
        return next((item for item in self.status.conditions if item.type == kind), None)

    @property
    def end(self) -> Condition | None:
        """The condition Complete or Failed, which a job has only while it has ended."""
        return self.condition("Complete") or self.condition("Failed")

    @property
    def result(self) -> End | None:
        """The job's result according to the operator, in the format of a local run.

        None if the job has not ended.
        """
        end = self.end
        if end is None:
            return None
        phase = Phase.SUCCEEDED if end.type == "Complete" else Phase.FAILED
        # A newer operator may know further reasons.
        if end.reason not in set(EndReason):
            return End(phase, EndReason.INTERNAL_ERROR, end.message)
        return End(phase, EndReason(end.reason), end.message)

    @property
    def rounds_completed(self) -> int:
        """Number of completed rounds according to the status."""
        status = self.status
        if status.result is not None:
            return status.result.rounds
        if status.summary is not None:
            return status.summary.rounds
        completed = 0 if status.continuation is None else status.continuation.completed_rounds
        if status.progress is not None and status.progress.recent_rounds:
            return max(completed, status.progress.recent_rounds[-1].round)
        return completed

    @property
    def caveats(self) -> list[str]:
        """The coordinator's sentences about the flaws of the result."""
        if self.status.summary is None:
            return []
        return [caveat.message for caveat in self.status.summary.caveats if not caveat.is_on_speed]

    @property
    def speed_remarks(self) -> list[str]:
        """Its sentences about what workers have noticed that only costs time."""
        if self.status.summary is None:
            return []
        return [caveat.message for caveat in self.status.summary.caveats if caveat.is_on_speed]

    @cached_property
    def attempts(self) -> dict[int | None, int]:
        """Current attempt of each worker by index, and of the coordinator (None)."""
        attempts: dict[int | None, int] = {None: self.status.coordinator.attempt}
        attempts |= dict.fromkeys(range(self.replicas), self.status.attempt_base)
        for entry in self.status.worker_indexes:
            if entry.index < self.replicas:
                attempts[entry.index] = entry.attempt
        return attempts

    @cached_property
    def current(self) -> dict[int | None, PodSummary]:
        """Pods of the current attempts, by index."""
        return {pod.index: pod for pod in self.pods if self.attempts.get(pod.index) == pod.attempt}


def take_snapshot(job: Mapping[str, Any], pods: Iterable[Mapping[str, Any]] = ()) -> Snapshot:
    """Combine the objects of the API server into a snapshot.

    The spec is read field by field, because a job that the operator refuses has to be shown too.
    """
    metadata = job["metadata"]
    spec = spec_in_effect(job)
    workers = spec.get("workers") or {}
    coordinator = spec.get("coordinator") or {}
    checkpoint = coordinator.get("checkpoint") or {}
    status = Status.from_api(job.get("status"))
    replicas = int(workers.get("replicas") or 1)
    sites = tuple(
        Site.model_construct(name=site["name"], indexes=site["indexes"])
        for site in workers.get("sites") or ()
    )
    evaluators = int(workers.get("evaluators") or 0)
    quorum = Quorum.model_construct(**(spec.get("quorum") or {}))
    return Snapshot(
        name=metadata["name"],
        namespace=metadata["namespace"],
        uid=metadata["uid"],
        created=parse_time(metadata["creationTimestamp"]),
        deleting="deletionTimestamp" in metadata,
        generation=int(metadata.get("generation") or 0),
        # A suspension takes effect even if the rest of its edit is refused.
        suspend=bool(job["spec"].get("suspend")),
        replicas=replicas,
        evaluators=evaluators,
        rounds=int(spec.get("rounds") or default_rounds(spec)),
        required=required(quorum, replicas - evaluators),
        claim=status.checkpoint_claim or "",
        url=status.checkpoint_url or str(checkpoint.get("url") or ""),
        has_project="project" in spec,
        notebook_code=_find_notebook_code(spec),
        status=status,
        pods=summarize_pods(pods, metadata["uid"]),
        sites=Workers.model_construct(replicas=replicas, sites=sites).site_names or None,
        has_own_ttl="ttlSecondsAfterFinished" in spec,
        own_state_claim=workers.get("stateClaimName"),
    )


def spec_in_effect(job: Mapping[str, Any]) -> Any:
    """Return the spec that the operator has last accepted, or the job's if it has accepted none."""
    accepted_spec = (job.get("status") or {}).get("acceptedSpec")
    if accepted_spec is None:
        return job["spec"]
    return json.loads(accepted_spec)


def default_rounds(spec: Mapping[str, Any]) -> int:
    """Return the rounds of a job that does not set them. Its spec may be invalid."""
    task = spec.get("task") or {}
    workers = spec.get("workers") or {}
    strategy = spec.get("strategy") or {}
    only_evaluates = workers.get("evaluators") == workers.get("replicas")
    if only_evaluates or task.get("analysis") not in BUILT_IN_ANALYSES:
        return 0
    analysis = BUILT_IN_ANALYSES[task["analysis"]]
    return analysis.rounds(task.get("parameters") or {}, strategy.get("parameters") or {})


def number(text: str) -> float | None:
    """Return a number of the status, or None if it is unknown."""
    try:
        return float(text)
    except ValueError:
        return None


def metric_values(metrics: Iterable[MetricValue]) -> dict[str, float]:
    """Return the metrics of the status that are known, by name."""
    values = {metric.name: number(metric.value) for metric in metrics}
    return {name: value for name, value in values.items() if value is not None}


def _find_notebook_code(spec: Mapping[str, Any]) -> tuple[str, ...]:
    fields = []
    for field, module in ("task", MODULE), ("strategy", STRATEGY_MODULE):
        entrypoint = (spec.get(field) or {}).get("entrypoint") or ""
        if entrypoint.startswith(f"{module}:"):
            fields.append(field)
    return tuple(fields)


def round_outlook(progress: ProgressStatus) -> RoundOutlook | None:
    """Return the open round of a status as the coordinator has reported it, up to rounding."""
    current = progress.open_round
    if current is None:
        return None
    workers = [
        WorkerProgress(
            worker=worker.worker,
            done=worker.percent / 100,
            left_s=worker.seconds_left,
            lost=worker.lost,
        )
        for worker in current.workers
    ]
    return RoundOutlook(
        open_s=current.seconds,
        done=current.percent / 100,
        left_s=current.seconds_left,
        awaited=current.awaited,
        workers=workers,
    )
