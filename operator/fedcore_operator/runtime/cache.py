"""Jobs and their pods as delivered by the watches, reduced to the fields that decisions need.

A watch may lose an event without an error. So each job and its pods are read before its first
reconcile, and again from time to time. If such a read finds a change for which no event comes
within two minutes, that event counts as missed, and the process has to be restarted.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore_operator.api.names import (
    CERTIFICATES_ANNOTATION,
    JOB_INPUT_ANNOTATION,
    JOB_LABEL,
    PLURAL,
    SIGNATURE_ANNOTATION,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

RawObject = dict[str, Any]
_MISSED_AFTER_SECONDS = 120.0
_POD_METADATA = (
    "name",
    "namespace",
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "deletionTimestamp",
    "labels",
    "ownerReferences",
)
_POD_ANNOTATIONS = (JOB_INPUT_ANNOTATION, CERTIFICATES_ANNOTATION, SIGNATURE_ANNOTATION)
_POD_STATUS = (
    "phase",
    "reason",
    "message",
    "podIP",
    "conditions",
    "containerStatuses",
    "initContainerStatuses",
)


class JobKey(NamedTuple):
    """Namespace and name of a job."""

    namespace: str
    name: str


@dataclass(slots=True)
class _ExpectedEvent:
    """A change that a read has found and a watch has yet to report."""

    resource: str
    version: int
    deadline: float
    is_missed: bool = False


class JobCache:
    """Jobs and their pods by key. An older version of an object never replaces a newer one."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._jobs: dict[JobKey, RawObject] = {}
        self._pods: dict[JobKey, dict[str, RawObject]] = {}
        """Pods by uid. They may come before their job and stay after it."""
        self._deleted_pods: dict[JobKey, set[str]] = {}
        """uids of pods deleted since the last read, so that a late response does not bring them
        back."""
        self._read: set[JobKey] = set()
        self._expected: dict[str, _ExpectedEvent] = {}
        """By uid of the object."""
        self._missed = dict.fromkeys((PLURAL, "pods"), 0)

    def job_keys(self) -> tuple[JobKey, ...]:
        """Return the keys of all known jobs."""
        return tuple(self._jobs)

    def job(self, key: JobKey) -> RawObject | None:
        """Return a job."""
        return self._jobs.get(key)

    def pods(self, key: JobKey) -> tuple[RawObject, ...]:
        """Return the pods with a job's label."""
        return tuple(self._pods.get(key, {}).values())

    def was_read(self, key: JobKey) -> bool:
        """Return whether `store_read` was called since the job became known."""
        return key in self._read

    def handle_job_event(self, kind: str | None, raw: Mapping[str, Any]) -> JobKey | None:
        """Handle a job's watch event and return its key, unless the event has nothing new, as after
        our own status writes.
        """
        key, uid = _key(raw, raw["metadata"]["name"]), raw["metadata"]["uid"]
        known = self._jobs.get(key)
        is_same = known is not None and known["metadata"]["uid"] == uid
        self._fulfil(raw)
        if kind == "DELETED":
            if is_same:
                self.forget(key)
            return key
        self.store_job(raw)
        return None if is_same and known is not None and _version(raw) <= _version(known) else key

    def handle_pod_event(self, kind: str | None, raw: Mapping[str, Any]) -> JobKey | None:
        """Handle a pod's watch event; return the key of its job, or None if that is not known.

        The events of a pod may come before that of its job, which then causes the reconcile, and
        after the job was deleted.
        """
        name = (raw["metadata"].get("labels") or {}).get(JOB_LABEL)
        if not name:
            return None
        key, uid = _key(raw, name), raw["metadata"]["uid"]
        self._fulfil(raw)
        if kind != "DELETED":
            self.store_pod(key, raw)
            return key if key in self._jobs else None
        self._pods.get(key, {}).pop(uid, None)
        if key in self._jobs:
            self._deleted_pods.setdefault(key, set()).add(uid)
            return key
        if not self._pods.get(key):
            self._pods.pop(key, None)
        return None

    def store_job(self, raw: Mapping[str, Any]) -> None:
        """Store a job that a request returned."""
        key = _key(raw, raw["metadata"]["name"])
        known = self._jobs.get(key)
        if (
            known is None
            or known["metadata"]["uid"] != raw["metadata"]["uid"]
            or _version(raw) >= _version(known)
        ):
            metadata = {
                name: value for name, value in raw["metadata"].items() if name != "managedFields"
            }
            self._jobs[key] = {**raw, "metadata": metadata}

    def store_pod(self, key: JobKey, raw: Mapping[str, Any]) -> None:
        """Store a pod that a request returned, unless it has been deleted since."""
        uid = raw["metadata"]["uid"]
        pods = self._pods.setdefault(key, {})
        if uid not in self._deleted_pods.get(key, ()) and (
            uid not in pods or _version(raw) >= _version(pods[uid])
        ):
            pods[uid] = _reduce_pod(raw)

    def store_read(
        self, key: JobKey, job: Mapping[str, Any], pods: Iterable[Mapping[str, Any]]
    ) -> None:
        """Store a job and all of its pods, which were read after it.

        A watch event is expected for each change found.
        """
        is_first, known_pods, known_job = (
            key not in self._read,
            self._pods.get(key, {}),
            self._jobs.get(key),
        )
        if not is_first and (known_job is None or _version(job) > _version(known_job)):
            self._expect(PLURAL, job)
        self.store_job(job)
        deleted = self._deleted_pods.pop(key, set())
        found = {raw["metadata"]["uid"]: raw for raw in pods}
        self._pods[key] = {}
        for uid, raw in found.items():
            if uid in deleted:  # while the response was in flight
                continue
            known = known_pods.get(uid)
            if known is not None and _version(raw) <= _version(known):
                self._pods[key][uid] = known
                continue
            self._pods[key][uid] = _reduce_pod(raw)
            if not is_first:
                self._expect("pods", raw)
        self._read.add(key)

    def forget(self, key: JobKey) -> None:
        """Remove a job that no longer exists."""
        job = self._jobs.get(key)
        for raw in (*self._pods.pop(key, {}).values(), *(() if job is None else (job,))):
            self._expected.pop(raw["metadata"]["uid"], None)
        self._jobs.pop(key, None)
        self._deleted_pods.pop(key, None)
        self._read.discard(key)

    def overdue_events(self) -> int:
        """Return how many expected watch events are overdue now."""
        # Scrapes call this in a thread of their own while events come in, hence the copy.
        now, expected = self._clock(), tuple(self._expected.values())
        for event in expected:
            if event.deadline < now and not event.is_missed:
                event.is_missed = True
                self._missed[event.resource] += 1
        return sum(event.is_missed for event in expected)

    def missed_events(self) -> dict[str, int]:
        """Return how many watch events have ever been overdue, by resource, whether or not they
        came later.
        """
        self.overdue_events()
        return self._missed

    def _expect(self, resource: str, raw: Mapping[str, Any]) -> None:
        self._expected[raw["metadata"]["uid"]] = _ExpectedEvent(
            resource, _version(raw), self._clock() + _MISSED_AFTER_SECONDS
        )

    def _fulfil(self, raw: Mapping[str, Any]) -> None:
        expected = self._expected.get(raw["metadata"]["uid"])
        if expected is not None and _version(raw) >= expected.version:
            del self._expected[raw["metadata"]["uid"]]


def _reduce_pod(raw: Mapping[str, Any]) -> RawObject:
    """Return the fields of a pod that decisions need, about a tenth of it."""
    metadata, status = raw["metadata"], raw.get("status") or {}
    annotations = metadata.get("annotations") or {}
    containers = [
        {"name": container["name"], "resources": container.get("resources", {})}
        for container in raw.get("spec", {}).get("containers", [])
    ]
    return {
        "metadata": {
            **{name: metadata[name] for name in _POD_METADATA if name in metadata},
            "annotations": {
                name: annotations[name] for name in _POD_ANNOTATIONS if name in annotations
            },
        },
        "spec": {"containers": containers},
        "status": {name: status[name] for name in _POD_STATUS if status.get(name) is not None},
    }


def _key(raw: Mapping[str, Any], name: str) -> JobKey:
    return JobKey(raw["metadata"]["namespace"], name)


def _version(raw: Mapping[str, Any]) -> int:
    text = raw["metadata"].get("resourceVersion", "")
    return int(text) if text.isdigit() else 0
