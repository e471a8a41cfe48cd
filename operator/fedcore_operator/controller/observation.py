"""What the operator observes of a job in the cluster: its pods, its coordinator's progress, and
what the API server refused.

`reconcile` decides on nothing else besides the job and the time. Raw pods are parsed here and
nowhere else.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from fedcore._util.text import one_line
from fedcore.protocol.reasons import EndReason
from fedcore.shipping.launcher import NEEDS_PYTHON, SUPPORTED_PYTHONS
from fedcore.spec.status import (
    MISSING_CHARS,
    UNDELIVERED_SITES,
    WORKER_EXIT_CHARS,
    CaveatStatus,
    SummaryStatus,
)
from fedcore.spec.times import parse_time
from fedcore_operator.api import names
from fedcore_operator.api.conditions import Reason
from fedcore_operator.api.names import Role
from fedcore_operator.resources.metadata import controller_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from fedcore.protocol.progress_response import Progress
    from fedcore_operator.api.job import Job
    from fedcore_operator.resources.metadata import Manifest
    from fedcore_operator.resources.workload import ClusterObject

_START_ERRORS = {"StartError", "ContainerCannotRun"}
_MESSAGE_CHARS = 512
_MAX_COUNT = 100_000


@dataclass(frozen=True, slots=True)
class DryRunResult:
    """Result of the dry run of a job's pods.

    If any pod was refused, it is the result for the first one.
    """

    reason: Reason
    message: str = ""

    @property
    def accepted(self) -> bool:
        """Whether the job may start."""
        return self.reason in {Reason.VALID, Reason.VALID_NOT_DRY_RUN}


@dataclass(frozen=True, slots=True)
class Observation:
    """Everything that `reconcile` knows besides the job and the time.

    The polls, the failures, ``pods_with_secret`` and ``checked_volume`` may be lost at any time.
    """

    pods: JobPods
    poll: ProgressPoll | None = None
    dry_run: DryRunResult | None = None
    """Result of the dry run of the job's pods, if one was needed."""
    create_failures: tuple[CreateFailure, ...] = ()
    """For each pod, and each object that all pods need, the failure of its last creation, until one
    succeeds."""
    absent_sites: frozenset[str] = frozenset()
    """Names of the namespace's FederatedSites that the hub has not seen in the last minutes."""
    site_refusals: tuple[FinalRefusal, ...] = ()
    objects: tuple[Manifest, ...] = ()
    """The job's Service, network policies, disruption budget, PodGroups and Workloads."""
    pods_with_secret: frozenset[str] = frozenset()
    """uids of the pods whose Secret this process has created, or found to exist."""
    last_accepted: Job | None = None
    """The job with its last accepted spec; see `fedcore_operator.api.job.last_accepted`."""
    cluster_objects: Mapping[ClusterObject, Manifest] = field(default_factory=dict)
    """The flavors and the priority class of a job that has a queue."""
    read_errors: Mapping[ClusterObject, str] = field(default_factory=dict)
    """Why some of those cannot be read."""
    readers: tuple[ReaderPod, ...] = ()
    checked_volume: str = ""
    """The PersistentVolume that this process has lately retained, or tried to."""
    shared_claims: frozenset[str] = frozenset()
    """Those data claims of stranded workers that several nodes can mount at once."""


@dataclass(frozen=True, slots=True)
class ProgressPoll:
    """The last successful poll of the coordinator's ``/progress``."""

    progress: Progress
    at: datetime


@dataclass(frozen=True, slots=True)
class CreateFailure:
    """A pod that the API server refused to create, because of a quota for example, or an object
    that all pods of the job need.
    """

    index: int | None
    attempt: int | None
    """None for an object that all pods need."""
    message: str
    at: datetime
    taken: str = ""
    """Kind and name of the foreign object that has taken the name."""

    def holds_up(self, index: int | None, attempt: int) -> bool:
        """Return whether the pod of this attempt cannot be created."""
        return self.attempt is None or (self.index, self.attempt) == (index, attempt)


@dataclass(frozen=True, slots=True)
class JobPods:
    """The pods of a job. ``index`` is that of a worker, None for the coordinator."""

    all: tuple[JobPod, ...]
    by_index: Mapping[int | None, tuple[JobPod, ...]]
    """Pods of each process, lowest attempt first."""

    @classmethod
    def of(cls, pods: Iterable[JobPod]) -> JobPods:
        """Group pods by process."""
        ordered = sorted(
            pods, key=lambda pod: (-1 if pod.index is None else pod.index, pod.attempt)
        )
        by_index: dict[int | None, list[JobPod]] = {}
        for pod in ordered:
            by_index.setdefault(pod.index, []).append(pod)
        return cls(tuple(ordered), {index: tuple(group) for index, group in by_index.items()})

    def attempts(self, index: int | None) -> tuple[JobPod, ...]:
        """Return the pods of all attempts of a process."""
        return self.by_index.get(index, ())

    def get(self, index: int | None, attempt: int) -> JobPod | None:
        """Return the pod of one attempt."""
        return next((pod for pod in self.attempts(index) if pod.attempt == attempt), None)


@dataclass(frozen=True, slots=True)
class JobPod:
    """A pod of a job.

    Its state is that of the coordinator's or worker's container: a sidecar does not keep a job
    alive.
    """

    name: str
    uid: str
    index: int | None
    """Index of the worker; None for the coordinator."""
    attempt: int
    created_at: datetime
    scheduled: bool = False
    """Whether the pod has been given a node."""
    node: str | None = None
    terminated: bool = False
    """No container of the pod runs or will run again."""
    has_final_phase: bool = True
    """False until the kubelet reports Succeeded or Failed. Only then does it reveal whether it has
    stopped the pod itself, and why."""
    terminated_at: datetime | None = None
    """Latest transition of its conditions."""
    running_since: datetime | None = None
    exit: ContainerExit | None = None
    init_exit: tuple[str, ContainerExit] | None = None
    """Name of the init container that failed, and how."""
    ready: bool = False
    deletion_deadline: datetime | None = None
    """When a pod that is being deleted should be gone: the time of the deletion plus the grace
    period."""
    reason: str = ""
    """Of the pod itself: Evicted, NodeLost, ..."""
    message: str = ""
    disruption: str | None = None
    """Reason of the DisruptionTarget condition, if that is True."""
    pending: PendingReason | None = None
    memory_limit: str | None = None
    ip: str = ""
    job_input: str = ""
    certificates: str = ""
    """Of `names.CERTIFICATES_ANNOTATION`; empty without TLS."""
    has_old_authority: bool = False
    """Its signature is not that of the operator's current authority, and neither are its keys."""

    @property
    def is_live(self) -> bool:
        """Whether the pod has not terminated and is not being deleted."""
        return not self.terminated and self.deletion_deadline is None


@dataclass(frozen=True, slots=True)
class ReaderPod:
    """A pod that sends the model of an earlier job to the coordinator.

    It reports only to the coordinator, and cannot end the job, so it needs no signature.
    """

    name: str
    uid: str
    created_at: datetime
    deleting: bool
    has_failed: bool
    obstacle: str
    """Why it has no node or cannot start, in Kubernetes' words."""


@dataclass(frozen=True, slots=True)
class PendingReason:
    """Why a container does not run yet."""

    reason: str
    message: str = ""


@dataclass(frozen=True, slots=True)
class ContainerExit:
    """How a container terminated."""

    code: int
    at: datetime | None
    """When it ended; None if the kubelet has lost track of the container."""
    started_at: datetime | None = None
    kubernetes_reason: str = ""
    """OOMKilled, Error, Completed, ..."""
    reason: str = ""
    """Reason in the termination message of our own processes."""
    message: str = ""
    """Message in the termination message; for a coordinator without one the end of its log."""
    result: CoordinatorResult | None = None
    summary: SummaryStatus | None = None
    """The account of a coordinator that was interrupted."""


@dataclass(frozen=True, slots=True)
class FinalRefusal:
    """A site's refusal of a job with this name, which waiting will not change."""

    site: str
    reason: str
    repeated_at: datetime
    """When the site last reported it, rounded down to the minute."""


@dataclass(frozen=True, slots=True)
class CoordinatorResult:
    """How the job ended, as the coordinator reports it when it exits."""

    reason: EndReason
    message: str = ""
    rounds: int = 0
    metrics: tuple[tuple[str, float], ...] = ()
    metrics_missing: bool = False
    """Whether the final model was not evaluated, although workers could have done so."""
    artifact: str = ""
    sha256: str = ""
    best_sha256: str = ""
    main_metric: str | None = None
    best_round: int | None = None
    best_value: float | None = None
    undelivered: tuple[str, ...] = ()
    """Sites that lack the final model."""
    workers_with_state: int = 0
    summary: SummaryStatus | None = None


def parse_pod(raw: Mapping[str, Any], job_uid: str) -> JobPod | None:
    """Parse a pod; None if it does not belong to the job.

    It may be left over from an earlier job of the same name.
    """
    if controller_of(raw).get("uid") != job_uid:
        return None

    # The labels say which process and attempt it is. Only a worker has an index.
    metadata = raw["metadata"]
    labels = metadata.get("labels") or {}
    attempt = _parse_number(labels.get(names.ATTEMPT_LABEL))
    index = _parse_number(labels.get(names.INDEX_LABEL))
    role = Role.COORDINATOR if index is None else Role.WORKER
    if attempt is None or labels.get(names.ROLE_LABEL) != role:
        return None

    status = raw.get("status") or {}
    containers = status.get("containerStatuses") or []
    container = _find(containers, "name", role)
    init_containers = status.get("initContainerStatuses") or []
    conditions = status.get("conditions") or []
    scheduled = _find(conditions, "type", "PodScheduled")
    transitions = [_parse_time(condition.get("lastTransitionTime")) for condition in conditions]
    annotations = metadata.get("annotations") or {}
    # The kubelet updates the pod's phase a moment after the states of its containers, which never
    # start again.
    all_terminated = bool(containers) and all(_state(item, "terminated") for item in containers)
    has_final_phase = status.get("phase") in {"Succeeded", "Failed"}
    return JobPod(
        name=metadata["name"],
        uid=metadata["uid"],
        index=index,
        attempt=attempt,
        created_at=parse_time(metadata["creationTimestamp"]),
        scheduled=bool(containers) or scheduled.get("status") == "True",
        node=(raw.get("spec") or {}).get("nodeName"),
        terminated=all_terminated or has_final_phase,
        has_final_phase=has_final_phase,
        terminated_at=max(filter(None, transitions), default=None),
        running_since=_parse_time(_state(container, "running").get("startedAt")),
        exit=_parse_exit(_state(container, "terminated"), role),
        init_exit=_parse_init_exit(init_containers),
        ready=bool(container.get("ready")),
        deletion_deadline=_parse_time(metadata.get("deletionTimestamp")),
        reason=_text(status, "reason"),
        message=_text(status, "message"),
        disruption=_parse_disruption(_find(conditions, "type", "DisruptionTarget")),
        pending=_parse_pending(_state(container, "waiting"), init_containers, scheduled),
        memory_limit=_parse_memory_limit(raw.get("spec") or {}, role),
        ip=str(status.get("podIP") or ""),
        job_input=str(annotations.get(names.JOB_INPUT_ANNOTATION, "")),
        certificates=str(annotations.get(names.CERTIFICATES_ANNOTATION, "")),
    )


def parse_reader(raw: Mapping[str, Any], job_uid: str) -> ReaderPod | None:
    """Parse a pod; None if it is not a reader of the job."""
    metadata = raw["metadata"]
    role = (metadata.get("labels") or {}).get(names.ROLE_LABEL)
    if role != names.READER or controller_of(raw).get("uid") != job_uid:
        return None
    status = raw.get("status") or {}
    container = _find(status.get("containerStatuses") or [], "name", names.READER)
    scheduled = _find(status.get("conditions") or [], "type", "PodScheduled")
    pending = _parse_pending(_state(container, "waiting"), (), scheduled)
    return ReaderPod(
        name=metadata["name"],
        uid=metadata["uid"],
        created_at=parse_time(metadata["creationTimestamp"]),
        deleting="deletionTimestamp" in metadata,
        has_failed=status.get("phase") == "Failed",
        obstacle=_text(status, "message") if pending is None else pending.message,
    )


def _find(items: Iterable[Mapping[str, Any]], key: str, value: str) -> Mapping[str, Any]:
    """Return the item of a list whose key has this value; empty if there is none."""
    return next((item for item in items if item.get(key) == value), {})


def _state(container: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Return the details of a container's state, such as ``waiting``; empty in any other state."""
    return (container.get("state") or {}).get(name) or {}


def _parse_disruption(condition: Mapping[str, Any]) -> str | None:
    if condition.get("status") != "True":
        return None
    return str(condition.get("reason") or "DisruptionTarget")


def _parse_memory_limit(spec: Mapping[str, Any], role: Role) -> str | None:
    container = _find(spec.get("containers", []), "name", role)
    limit = container.get("resources", {}).get("limits", {}).get("memory")
    return None if limit is None else str(limit)


def parse_warning(events: Iterable[Mapping[str, Any]]) -> PendingReason | None:
    """Return the last of the warnings about a pod, which are events.k8s.io/v1, if there are any."""

    def last_seen(event: Mapping[str, Any]) -> str:
        times = (
            (event.get("series") or {}).get("lastObservedTime"),
            event.get("deprecatedLastTimestamp"),
            event.get("eventTime"),
        )
        return next(filter(None, times), "")

    last = max(events, key=last_seen, default=None)
    return None if last is None else PendingReason(_text(last, "reason"), _text(last, "note"))


def _parse_pending(
    waiting: Mapping[str, Any],
    init_containers: Iterable[Mapping[str, Any]],
    scheduled: Mapping[str, Any],
) -> PendingReason | None:
    if scheduled.get("status") == "False":
        return PendingReason(
            str(scheduled.get("reason") or "Unschedulable"), _text(scheduled, "message")
        )
    if not waiting:
        return None
    # Our container waits for the init containers, one after the other. Those that have to wait for
    # others have the reason PodInitializing.
    for container in init_containers:
        state = _state(container, "waiting")
        if state and state.get("reason") != "PodInitializing":
            return PendingReason(_text(state, "reason"), _text(state, "message"))
    return PendingReason(_text(waiting, "reason"), _text(waiting, "message"))


def _parse_init_exit(containers: Sequence[Mapping[str, Any]]) -> tuple[str, ContainerExit] | None:
    """Return how the failed init container ended.

    It is the last one, since later ones never start and earlier sidecars are stopped.
    """
    for container in reversed(containers):
        state = _state(container, "terminated")
        if state.get("exitCode"):
            # The template decides whether the message is what the container wrote to its
            # termination file, or the end of its log.
            return str(container["name"]), ContainerExit(
                code=int(state["exitCode"]),
                at=_parse_time(state.get("finishedAt")),
                kubernetes_reason=str(state.get("reason") or "Error"),
                message=one_line(str(state.get("message") or ""))[-_MESSAGE_CHARS:],
            )
    return None


def _parse_exit(terminated: Mapping[str, Any], role: Role) -> ContainerExit | None:
    if not terminated:
        return None
    text = str(terminated.get("message") or "")
    report = _parse_termination_message(text)
    message = _text(report, "message")
    # Without a report, the text is the end of the log. A worker's log may contain data, and a
    # template can still request it.
    if not report and role is Role.COORDINATOR:
        log = re.sub(r"token=\S+", "token=...", one_line(text))
        message = log[-_MESSAGE_CHARS:]
    # A container that never ran has written nothing, so the text is the kubelet's.
    kubernetes_reason = str(terminated.get("reason") or "")
    reason = _text(report, "reason")[:64]
    if kubernetes_reason in _START_ERRORS:
        reason, message = _describe_start_error(one_line(text))
    return ContainerExit(
        code=int(terminated.get("exitCode", 0)),
        at=_parse_time(terminated.get("finishedAt")),
        started_at=_parse_time(terminated.get("startedAt")),
        kubernetes_reason=kubernetes_reason,
        reason=reason,
        message=message,
        result=_parse_result(report),
        summary=None if report.get("final") else parse_summary(report.get("summary")),
    )


def _describe_start_error(text: str) -> tuple[str, str]:
    """Return our reason, if we have one, and the message for a container that could not start."""
    # containerd and CRI-O word this differently, but both name the program.
    if "python3" in text and re.search("executable file.* not found", text):
        message = (
            f"FedCore needs {SUPPORTED_PYTHONS}, but the image has no python3 in its PATH, or "
            "only root may run it"
        )
        return NEEDS_PYTHON, message
    # The cause is at the end, after the steps of the container runtime.
    return "", text[-WORKER_EXIT_CHARS:]


def _parse_termination_message(text: str) -> dict[str, Any]:
    """Parse what a process wrote to its termination file.

    The result is empty if it wrote nothing, and Kubernetes put the end of the log there.
    """
    try:
        report = json.loads(text)
    except (ValueError, RecursionError):
        # A user's image may write anything, even thousands of nested brackets.
        return {}
    return report if isinstance(report, dict) and report.get("schema") == 1 else {}


def _parse_result(report: Mapping[str, Any]) -> CoordinatorResult | None:
    reason = _text(report, "reason")
    if report.get("final") is not True or reason not in set(EndReason):
        return None
    metrics = _typed(report, "metrics", dict) or {}
    sites = _typed(report, "undelivered", list) or []
    sites = sites[:UNDELIVERED_SITES]
    return CoordinatorResult(
        reason=EndReason(reason),
        message=_text(report, "message"),
        rounds=_count(report, "rounds"),
        metrics=tuple(
            (name, float(value))
            for name, value in metrics.items()
            if isinstance(value, int | float)
        ),
        metrics_missing=report.get("metrics_missing") is True,
        artifact=_text(report, "artifact"),
        sha256=_text(report, "sha256")[:64],
        best_sha256=_text(report, "best_sha256")[:64],
        main_metric=_text(report, "main_metric") or None,
        best_round=_typed(report, "best_round", int),
        best_value=_typed(report, "best_value", float),
        undelivered=tuple(one_line(name)[:128] for name in sites if isinstance(name, str)),
        workers_with_state=_count(report, "workers_with_state"),
        summary=parse_summary(report.get("summary")),
    )


def parse_summary(raw: Any) -> SummaryStatus | None:
    """Parse and sanitize a coordinator's account of its run; None if it is missing or invalid."""
    try:
        summary = SummaryStatus.model_validate(raw)
    except ValidationError:
        return None
    caveats = tuple(
        CaveatStatus(
            kind=one_line(caveat.kind)[:64], message=one_line(caveat.message)[:MISSING_CHARS]
        )
        for caveat in summary.caveats
    )
    resumption = summary.resumption
    if resumption is not None:
        message = one_line(resumption.message)[:_MESSAGE_CHARS]
        resumption = resumption.model_copy(update={"message": message})
    degradation = summary.degradation
    # Drop it if it has control characters. Escaping them could make it too long for the status.
    if degradation is not None and not all(text.isprintable() for _, text in degradation):
        degradation = None
    coordinator_version = summary.coordinator_version
    if coordinator_version is not None and not coordinator_version.isprintable():
        coordinator_version = None
    return SummaryStatus(
        rounds=summary.rounds,
        caveats=caveats,
        degradation=degradation,
        resumption=resumption,
        start_sha256=summary.start_sha256,
        coordinator_version=coordinator_version,
        worker_versions=tuple(filter(str.isprintable, summary.worker_versions)),
    )


def _typed(raw: Mapping[str, Any], name: str, kind: type) -> Any:
    """Return a field that a pod may have written; None if it is missing or has another type."""
    value = raw.get(name)
    return value if isinstance(value, kind) else None


def _count(raw: Mapping[str, Any], name: str) -> int:
    """Return a number that a pod may have written; 0 if it is missing or impossible."""
    value = _typed(raw, name, int) or 0
    return value if 0 <= value <= _MAX_COUNT else 0


def _text(raw: Mapping[str, Any], name: str) -> str:
    """Sanitize text that a pod may have written, for use in a status, an event or a terminal."""
    return one_line(str(raw.get(name) or ""))[:_MESSAGE_CHARS]


def _parse_time(text: Any) -> datetime | None:
    return parse_time(text) if text else None


def _parse_number(text: Any) -> int | None:
    return int(text) if isinstance(text, str) and text.isascii() and text.isdigit() else None
