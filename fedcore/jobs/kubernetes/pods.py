"""Summaries of a job's pods: role, attempt, whether they run, and what they wait for."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedcore._util.text import one_line

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

COORDINATOR, WORKER = "coordinator", "worker"
ROLE, INDEX, ATTEMPT = "fedcore.dev/role", "fedcore.dev/index", "fedcore.dev/attempt"
IMAGE_PULL_FAILED = "ImagePullFailed"
_IMAGE = {
    "ErrImagePull",
    "ImagePullBackOff",
    "InvalidImageName",
    "ErrImageNeverPull",
    "RegistryUnavailable",
    "ImageInspectError",
}
"""The kubelet alternates between these reasons for an image that it cannot pull."""
_STARTING = {"", "ContainerCreating", "PodInitializing"}


@dataclass(frozen=True, slots=True)
class ContainerSummary:
    """A container that runs or has run."""

    name: str
    restarted: bool
    """Whether it has a second log, from before its last restart."""


@dataclass(frozen=True, slots=True)
class PodSummary:
    """The state of one pod."""

    name: str
    index: int | None
    """None for the coordinator."""
    attempt: int
    scheduled: bool = False
    """Whether it has a node."""
    ready: bool = False
    started: bool = False
    """Whether its main container runs or has run."""
    containers: tuple[ContainerSummary, ...] = ()
    """The containers that have a log, init containers and sidecars first."""
    over: bool = False
    deleting: bool = False
    waits_for: str = ""
    """Reason, if the pod waits for something that may need help: Unschedulable, ImagePullFailed,
    CreateContainerConfigError, ..."""
    message: str = ""
    """Message of Kubernetes about the pod, or what it waits for."""

    @property
    def role(self) -> str:
        """Role of the pod, which is also the name of its main container."""
        return COORDINATOR if self.index is None else WORKER


def summarize_pods(raws: Iterable[Mapping[str, Any]], uid: str) -> tuple[PodSummary, ...]:
    """Return the pods of the job with this uid, the coordinator's first, then by index
    and attempt.
    """
    found = [pod for raw in raws if (pod := _summarize(raw, uid)) is not None]
    return tuple(
        sorted(found, key=lambda pod: (-1 if pod.index is None else pod.index, pod.attempt))
    )


def newest_first_by_index(pods: Iterable[PodSummary]) -> dict[int | None, list[PodSummary]]:
    """Group pods, which are sorted by attempt, by index, with the newest attempt first."""
    by_index: dict[int | None, list[PodSummary]] = {}
    for pod in pods:
        by_index.setdefault(pod.index, []).insert(0, pod)
    return by_index


def _summarize(raw: Mapping[str, Any], uid: str) -> PodSummary | None:
    metadata, status = raw["metadata"], raw.get("status") or {}
    labels = metadata.get("labels") or {}
    owners = metadata.get("ownerReferences") or []
    role, attempt, index = (
        labels.get(ROLE),
        _number(labels.get(ATTEMPT)),
        _number(labels.get(INDEX)),
    )
    if (
        not any(owner.get("uid") == uid for owner in owners)
        or attempt is None
        or (role != COORDINATOR and index is None)
    ):
        return None
    container: Mapping[str, Any] = next(
        (one for one in status.get("containerStatuses") or [] if one.get("name") == role), {}
    )
    state = container.get("state") or {}
    ended = state.get("terminated") or {}
    waits_for, message = _waits_for(status, state)
    return PodSummary(
        name=metadata["name"],
        index=None if role == COORDINATOR else index,
        attempt=attempt,
        scheduled=bool((raw.get("spec") or {}).get("nodeName")),
        ready=bool(container.get("ready")),
        started="running" in state or bool(ended),
        containers=tuple(_started_containers(status)),
        over=bool(ended) or status.get("phase") in {"Succeeded", "Failed"},
        deleting="deletionTimestamp" in metadata,
        waits_for=waits_for,
        message=one_line(message or str(status.get("message") or "")),
    )


def container_statuses(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the statuses of all containers in a pod's status, init containers and
    sidecars first.
    """
    return [*(status.get("initContainerStatuses") or []), *(status.get("containerStatuses") or [])]


def _started_containers(status: Mapping[str, Any]) -> Iterator[ContainerSummary]:
    for container in container_statuses(status):
        has_started = bool({"running", "terminated"} & set(container.get("state") or {}))
        ran_before = "terminated" in (container.get("lastState") or {})
        # While it waits for a restart, its current log is that of its last run.
        if has_started or ran_before:
            yield ContainerSummary(container["name"], restarted=has_started and ran_before)


def _waits_for(status: Mapping[str, Any], state: Mapping[str, Any]) -> tuple[str, str]:
    scheduled: Mapping[str, Any] = next(
        (one for one in status.get("conditions") or [] if one.get("type") == "PodScheduled"), {}
    )
    if status.get("phase") in {"Succeeded", "Failed"}:
        return "", ""
    if scheduled.get("status") == "False":
        return str(scheduled.get("reason") or "Unschedulable"), str(scheduled.get("message") or "")
    initial = [
        (one.get("state") or {}).get("waiting") or {}
        for one in status.get("initContainerStatuses") or []
    ]
    for waiting in (state.get("waiting") or {}, *initial):
        reason = str(waiting.get("reason") or "")
        if reason not in _STARTING:
            return IMAGE_PULL_FAILED if reason in _IMAGE else reason, str(
                waiting.get("message") or ""
            )
    return "", ""


def _number(text: Any) -> int | None:
    return int(text) if isinstance(text, str) and text.isascii() and text.isdigit() else None
