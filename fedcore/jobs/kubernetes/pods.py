"""Summaries of a job's pods: role, attempt, whether they run, and which logs they have."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping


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
    ready: bool = False
    started: bool = False
    """Whether its main container runs or has run."""
    containers: tuple[ContainerSummary, ...] = ()
    """The containers that have a log, init containers and sidecars first."""
    over: bool = False
    deleting: bool = False

    @property
    def role(self) -> str:
        """Role of the pod, which is also the name of its main container."""
        return "coordinator" if self.index is None else "worker"


def summarize_pods(raws: Iterable[Mapping[str, Any]], uid: str) -> tuple[PodSummary, ...]:
    """Return the pods of the job with this uid: the coordinator's, then by index and attempt."""
    pods = filter(None, (_summarize(raw, uid) for raw in raws))
    return tuple(sorted(pods, key=lambda pod: (pod.role, pod.index or 0, pod.attempt)))


def _summarize(raw: Mapping[str, Any], uid: str) -> PodSummary | None:
    """Return the summary of a pod; None if it is not a coordinator or worker of this job."""
    metadata = raw["metadata"]
    if not any(owner.get("uid") == uid for owner in metadata.get("ownerReferences") or []):
        return None
    labels = metadata.get("labels") or {}
    role = labels.get("fedcore.dev/role")
    attempt = _number(labels.get("fedcore.dev/attempt"))
    index = _number(labels.get("fedcore.dev/index"))
    if attempt is None or (role != "coordinator" and index is None):
        return None

    status = raw.get("status") or {}
    containers = {container.get("name"): container for container in container_statuses(status)}
    main_container = containers.get(role, {})
    state = main_container.get("state") or {}
    return PodSummary(
        name=metadata["name"],
        index=None if role == "coordinator" else index,
        attempt=attempt,
        ready=bool(main_container.get("ready")),
        started="running" in state or "terminated" in state,
        containers=tuple(_started_containers(status)),
        over="terminated" in state or status.get("phase") in {"Succeeded", "Failed"},
        deleting="deletionTimestamp" in metadata,
    )


def container_statuses(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the statuses of all containers of a pod, init containers and sidecars first."""
    return [*(status.get("initContainerStatuses") or []), *(status.get("containerStatuses") or [])]


def _started_containers(status: Mapping[str, Any]) -> Iterator[ContainerSummary]:
    for container in container_statuses(status):
        has_started = bool({"running", "terminated"} & set(container.get("state") or {}))
        ran_before = "terminated" in (container.get("lastState") or {})
        # While it waits for a restart, its current log is that of its last run.
        if has_started or ran_before:
            yield ContainerSummary(container["name"], restarted=has_started and ran_before)


def _number(text: Any) -> int | None:
    return int(text) if isinstance(text, str) and text.isascii() and text.isdigit() else None
