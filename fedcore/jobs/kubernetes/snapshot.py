"""A snapshot of a job on a cluster: the FederatedJob, its pods and its events.

Unknown fields are ignored.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from fedcore._util.text import count, one_line
from fedcore.jobs.kubernetes.origin import Origin, read_origin
from fedcore.jobs.kubernetes.pods import PodSummary, summarize_pods
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.runs.summary import End
from fedcore.spec import Quorum, Site, Status, Workers, parse_indexes
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.quorum import required
from fedcore.spec.times import parse_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from fedcore.spec import Condition
    from fedcore.spec.status import MetricValue, WorkerIndex


@dataclass(frozen=True, slots=True)
class ReportedEvent:
    """A Kubernetes event about the job or one of its pods."""

    uid: str
    about: str
    """Kind and name of the object, for example Pod/mnist-worker-0-1."""
    type: str
    reason: str
    message: str
    at: datetime | None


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
    resume_count: int
    private: bool
    """Whether the job has a privacy budget."""
    replicas: int
    evaluators: int
    """How many of the replicas only evaluate."""
    rounds: int
    quorum: Quorum
    keeps_state: bool
    """Whether client state outlives the job's pods, because it is on claims or all workers belong
    to sites."""
    worker_restarts: int
    coordinator_restarts: int
    startup_deadline: int
    active_deadline: int | None
    claim: str
    """Name of the claim with the run directory. Empty if there is none."""
    url: str
    """Location of the run in object storage. Empty if there is none."""
    origin: Origin | None
    """How its project was submitted. None if it has no project."""
    coordinator_pod: Mapping[str, Any]
    """``spec.coordinator.template.spec``."""
    status: Status
    pods: tuple[PodSummary, ...]
    events: tuple[ReportedEvent, ...]
    """Oldest first."""
    sites: Mapping[str, str] | None = None
    """The name to show for each worker that belongs to a site."""

    @property
    def required(self) -> int:
        """Number of updates that a round needs."""
        return required(self.quorum, self.replicas - self.evaluators)

    def condition(self, kind: str) -> Condition | None:
        """Return a condition, or None if it was never set."""
        return next((one for one in self.status.conditions if one.type == kind), None)

    @property
    def end(self) -> Condition | None:
        """Complete or Failed, whichever is true."""
        return next(
            (
                one
                for one in self.status.conditions
                if one.type in {"Complete", "Failed"} and one.status == "True"
            ),
            None,
        )

    @property
    def queue(self) -> Condition | None:
        """The condition Queued while it is true."""
        return next(
            (
                one
                for one in self.status.conditions
                if one.type == "Queued" and one.status == "True"
            ),
            None,
        )

    @property
    def result(self) -> End | None:
        """The job's result according to the operator, in the format of a local run.

        None if the job has not ended.
        """
        if self.end is None:
            return None
        reason = (
            EndReason(self.end.reason)
            if self.end.reason in set(EndReason)
            else EndReason.INTERNAL_ERROR
        )
        return End(
            Phase.SUCCEEDED if self.end.type == "Complete" else Phase.FAILED,
            reason,
            self.end.message,
        )

    @property
    def rounds_completed(self) -> int:
        """Number of completed rounds according to the status."""
        result, progress = self.status.result, self.status.progress
        if result is not None:
            return result.rounds
        polled = (
            progress.recent_rounds[-1].round
            if progress is not None and progress.recent_rounds
            else 0
        )
        return max(
            polled,
            0 if self.status.continuation is None else self.status.continuation.completed_rounds,
        )

    @property
    def state_loss(self) -> str:
        """A sentence about the workers that lost their client state during a job that has ended.

        Empty if none did.
        """
        lost = 0 if self.status.result is None else self.status.result.workers_lost_state
        effect = "continued from the initial state, so the result differs from an undisturbed run"
        return f"{count(lost, 'worker')} lost the client state and {effect}" if lost else ""

    @cached_property
    def entries(self) -> dict[int, WorkerIndex]:
        """Entries of ``status.workerIndexes``, by index."""
        return {one.index: one for one in self.status.worker_indexes}

    @cached_property
    def attempts(self) -> dict[int | None, int]:
        """Current attempt of each worker by index, and of the coordinator (None)."""
        attempts: dict[int | None, int] = {None: self.status.coordinator.attempt}
        for index in range(self.replicas):
            attempts[index] = (
                self.entries[index].attempt if index in self.entries else self.status.attempt_base
            )
        return attempts

    @cached_property
    def current(self) -> dict[int | None, PodSummary]:
        """Pods of the current attempts, by index."""
        return {pod.index: pod for pod in self.pods if self.attempts.get(pod.index) == pod.attempt}


def take_snapshot(
    job: Mapping[str, Any],
    pods: Iterable[Mapping[str, Any]] = (),
    events: Iterable[Mapping[str, Any]] = (),
) -> Snapshot:
    """Combine the objects of the API server into a snapshot."""
    metadata, spec = job["metadata"], job["spec"]
    workers, coordinator, quorum = (
        spec.get("workers") or {},
        spec.get("coordinator") or {},
        spec.get("quorum") or {},
    )
    checkpoint = coordinator.get("checkpoint") or {}
    created = parse_time(metadata["creationTimestamp"])
    # Events outlive deleted pods by an hour, and show what they were waiting for.
    ours = re.compile(
        rf"FederatedJob/{re.escape(metadata['name'])}|Pod/{re.escape(metadata['name'])}-(coordinator|worker-\d+)-\d+"
    )
    reported = [
        one
        for one in map(_parse_event, events)
        if ours.fullmatch(one.about) and (one.at is None or one.at >= created)
    ]
    status = _status(job.get("status"))
    sites = tuple(
        Site.model_construct(name=one["name"], indexes=one["indexes"])
        for one in workers.get("sites") or ()
    )
    return Snapshot(
        name=metadata["name"],
        namespace=metadata["namespace"],
        uid=metadata["uid"],
        created=created,
        deleting="deletionTimestamp" in metadata,
        generation=int(metadata.get("generation") or 0),
        suspend=bool(spec.get("suspend")),
        resume_count=int(spec.get("resumeCount") or 0),
        private="privacy" in spec,
        replicas=int(workers.get("replicas") or 1),
        evaluators=int(workers.get("evaluators") or 0),
        rounds=int(spec.get("rounds") or default_rounds(spec)),
        quorum=Quorum(
            workers_per_round=quorum.get("workersPerRound"),
            percent=int(quorum.get("percent", 75)),
            min_workers=int(quorum.get("minWorkers", 1)),
            round_timeout_seconds=int(quorum.get("roundTimeoutSeconds", 600)),
            loss_grace_period_seconds=int(
                quorum.get("lossGracePeriodSeconds", 7 * 86_400 if sites else 900)
            ),
        ),
        keeps_state=_keeps_state(workers),
        worker_restarts=int(workers.get("maxRestartsPerWorker", 3)),
        coordinator_restarts=int(coordinator.get("maxRestarts", 3)),
        startup_deadline=int(spec.get("startupDeadlineSeconds", 0 if sites else 1800)),
        active_deadline=spec.get("activeDeadlineSeconds"),
        claim=status.checkpoint_claim or "",
        url=status.checkpoint_url or str(checkpoint.get("url") or ""),
        origin=read_origin(job),
        coordinator_pod=(coordinator.get("template") or {}).get("spec") or {},
        status=status,
        pods=summarize_pods(pods, metadata["uid"]),
        events=tuple(sorted(reported, key=lambda one: one.at or created)),
        sites=Workers.model_construct(
            replicas=int(workers.get("replicas") or 1), sites=sites
        ).site_names
        or None,
    )


def default_rounds(spec: Mapping[str, Any]) -> int:
    """Return the rounds of a job that does not set them. Its spec may be invalid."""
    task, workers = spec.get("task") or {}, spec.get("workers") or {}
    if task.get("analysis") not in BUILT_IN_ANALYSES or workers.get("evaluators") == workers.get(
        "replicas"
    ):
        return 0
    return BUILT_IN_ANALYSES[task["analysis"]].rounds(
        task.get("parameters") or {}, (spec.get("strategy") or {}).get("parameters") or {}
    )


def number(text: str) -> float | None:
    """Return a number of the status, or None if it is unknown."""
    try:
        return float(text)
    except ValueError:
        return None


def metric_values(metrics: Iterable[MetricValue]) -> dict[str, float]:
    """Return the metrics of the status that are known, by name."""
    return {one.name: value for one in metrics if (value := number(one.value)) is not None}


def _keeps_state(workers: Mapping[str, Any]) -> bool:
    at_sites = {
        index for site in workers.get("sites") or () for index in parse_indexes(site["indexes"])
    }
    return (
        "stateClaimTemplate" in workers
        or "stateClaimName" in workers
        or at_sites.issuperset(range(workers.get("replicas") or 1))
    )


def _status(raw: Any) -> Status:
    try:
        return Status.model_validate(raw or {})
    except ValidationError:
        return Status()


def _parse_event(raw: Mapping[str, Any]) -> ReportedEvent:
    about = raw.get("involvedObject") or {}
    at = (
        (raw.get("series") or {}).get("lastObservedTime")
        or raw.get("lastTimestamp")
        or raw.get("eventTime")
        or raw.get("firstTimestamp")
    )
    return ReportedEvent(
        uid=str(raw["metadata"].get("uid", raw["metadata"].get("name", ""))),
        about=f"{about.get('kind', '')}/{about.get('name', '')}",
        type=str(raw.get("type") or "Normal"),
        reason=str(raw.get("reason") or ""),
        message=one_line(str(raw.get("message") or "")),
        at=parse_time(at) if at else None,
    )
