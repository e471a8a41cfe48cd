"""Jobs and their children as delivered by the watches, reduced to the fields that decisions need.

A watch may lose an event without an error. So each job and its children are read before its first
reconcile, and again from time to time. If such a read finds a change of a job or pod for which no
event comes within two minutes, that event counts as missed, and the process has to be restarted.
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
    """Jobs and their children by key. An older version of an object never replaces a newer one."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._jobs: dict[JobKey, RawObject] = {}
        self._children: dict[JobKey, dict[str, RawObject]] = {}
        """Objects with a job's label, by uid. They may come before their job and stay after it."""
        self._deleted: dict[JobKey, dict[str, int]] = {}
        """Last version of each child that was deleted since the last read, by uid, so that a late
        response does not bring it back. A later version does: to a watch, an object that loses its
        label looks deleted."""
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

    def jobs_with_claim(self, namespace: str, name: str) -> list[JobKey]:
        """Return the keys of the jobs whose run is on a claim."""
        return [
            key
            for key, job in self._jobs.items()
            if key.namespace == namespace
            and (job.get("status") or {}).get("checkpointClaim") == name
        ]

    def children(self, key: JobKey) -> tuple[RawObject, ...]:
        """Return the objects with a job's label."""
        return tuple(self._children.get(key, {}).values())

    def children_of_kind(self, kind: str, namespace: str | None) -> list[RawObject]:
        """Return the objects of a kind of all jobs in a namespace, or in all namespaces."""
        keys = [key for key in self._jobs if namespace in {None, key.namespace}]
        return [child for key in keys for child in self.children(key) if child["kind"] == kind]

    def pods(self, key: JobKey) -> tuple[RawObject, ...]:
        """Return the pods with a job's label."""
        return tuple(child for child in self.children(key) if child["kind"] == "Pod")

    def was_read(self, key: JobKey) -> bool:
        """Return whether `store_read` was called since the job became known."""
        return key in self._read

    def handle_job_event(self, change: str | None, raw: Mapping[str, Any]) -> JobKey | None:
        """Handle a job's watch event, and return its key if the job has to be reconciled."""
        key = object_key(raw)
        cached = self._jobs.get(key)
        self._fulfil(raw)
        if change == "DELETED":
            # The cached job may be a newer one of the same name.
            if cached is not None and _uid(cached) == _uid(raw):
                self.forget(key)
            return key
        # The event of the operator's own status write has nothing new.
        return key if self.store_job(raw) else None

    def handle_child_event(self, change: str | None, raw: Mapping[str, Any]) -> JobKey | None:
        """Handle a child's watch event; return the key of its job, or None if that is not known.

        The events of a child may come before that of its job, which then causes the reconcile, and
        after the job was deleted.
        """
        name = (raw["metadata"].get("labels") or {}).get(JOB_LABEL)
        if not name:
            return None
        key = JobKey(raw["metadata"]["namespace"], name)
        self._fulfil(raw)
        if change == "DELETED":
            self._remove_child(key, raw)
        else:
            self.store_child(key, raw)
        return key if key in self._jobs else None

    def store_job(self, raw: Mapping[str, Any]) -> bool:
        """Store a job that a request returned, and return whether it is news."""
        key = object_key(raw)
        cached = self._jobs.get(key)
        is_same_job = cached is not None and _uid(cached) == _uid(raw)
        if is_same_job and _version(raw) < _version(cached):
            return False
        self._jobs[key] = _without_managed_fields(raw)
        return not is_same_job or _version(raw) > _version(cached)

    def store_child(self, key: JobKey, raw: Mapping[str, Any]) -> None:
        """Store a child that a request returned, unless it has changed or been deleted since."""
        uid = _uid(raw)
        if _version(raw) <= self._deleted.get(key, {}).get(uid, -1):
            return
        children = self._children.setdefault(key, {})
        if _version(raw) < _version(children.get(uid)):
            return
        if raw["kind"] == "Pod":
            children[uid] = _reduce_pod(raw)
        else:
            children[uid] = _without_managed_fields(raw)

    def discard_child(self, key: JobKey, uid: str) -> None:
        """Remove a child, until a watch event or a read shows that it still exists."""
        self._children.get(key, {}).pop(uid, None)

    def _remove_child(self, key: JobKey, raw: Mapping[str, Any]) -> None:
        self.discard_child(key, _uid(raw))
        if key in self._jobs:
            self._deleted.setdefault(key, {})[_uid(raw)] = _version(raw)
        elif not self._children.get(key):
            self._children.pop(key, None)

    def store_read(
        self, key: JobKey, job: Mapping[str, Any], children: Iterable[Mapping[str, Any]]
    ) -> None:
        """Store a job and all of its children, which were read after it.

        A watch event is expected for each change of the job or a pod, except at the first read.
        """
        expects_events = key in self._read
        self._read.add(key)
        if expects_events and _version(job) > _version(self._jobs.get(key)):
            self._expect(PLURAL, job)
        self.store_job(job)

        # Keep only the children that were read. Events may have overtaken the response, with newer
        # versions of them or with their deletion.
        previous = self._children.get(key, {})
        self._children[key] = {}
        current = self._children[key]  # `store_child` adds to it too
        for raw in children:
            uid = _uid(raw)
            if _version(raw) <= _version(previous.get(uid)):
                current[uid] = previous[uid]
                continue
            self.store_child(key, raw)
            if expects_events and raw["kind"] == "Pod" and uid in current:
                self._expect("pods", raw)
        self._deleted.pop(key, None)

    def forget(self, key: JobKey) -> None:
        """Remove a job that no longer exists."""
        for uid in self._children.pop(key, {}):
            self._expected.pop(uid, None)
        if key in self._jobs:
            self._expected.pop(_uid(self._jobs.pop(key)), None)
        self._deleted.pop(key, None)
        self._read.discard(key)

    def overdue_events(self) -> int:
        """Return how many expected watch events are overdue now."""
        # Scrapes call this in a thread of their own while events come in, hence the copy.
        expected = tuple(self._expected.values())
        now = self._clock()
        for event in expected:
            if event.deadline < now and not event.is_missed:
                event.is_missed = True
                self._missed[event.resource] += 1
        return sum(event.is_missed for event in expected)

    def missed_events(self) -> dict[str, int]:
        """Return how many watch events have ever been overdue, by resource."""
        self.overdue_events()
        return self._missed

    def _expect(self, resource: str, raw: Mapping[str, Any]) -> None:
        deadline = self._clock() + _MISSED_AFTER_SECONDS
        self._expected[_uid(raw)] = _ExpectedEvent(resource, _version(raw), deadline)

    def _fulfil(self, raw: Mapping[str, Any]) -> None:
        expected = self._expected.get(_uid(raw))
        if expected is not None and _version(raw) >= expected.version:
            del self._expected[_uid(raw)]


def _reduce_pod(raw: Mapping[str, Any]) -> RawObject:
    """Return the fields of a pod that decisions need, about a tenth of it."""
    metadata = _pick(raw["metadata"], _POD_METADATA)
    metadata["annotations"] = _pick(raw["metadata"].get("annotations") or {}, _POD_ANNOTATIONS)
    status = _pick(raw.get("status") or {}, _POD_STATUS)
    containers = raw.get("spec", {}).get("containers", [])
    spec = _pick(raw.get("spec", {}), ["nodeName"])
    spec["containers"] = [_pick(container, ("name", "resources")) for container in containers]
    return {"kind": "Pod", "metadata": metadata, "spec": spec, "status": status}


def _pick(fields: Mapping[str, Any], names: Iterable[str]) -> RawObject:
    return {name: fields[name] for name in names if fields.get(name) is not None}


def _without_managed_fields(raw: Mapping[str, Any]) -> RawObject:
    metadata = dict(raw["metadata"])
    metadata.pop("managedFields", None)
    return {**raw, "metadata": metadata}


def object_key(raw: Mapping[str, Any]) -> JobKey:
    """Return the namespace and the name of an object."""
    return JobKey(raw["metadata"]["namespace"], raw["metadata"]["name"])


def _uid(raw: Mapping[str, Any]) -> str:
    return str(raw["metadata"]["uid"])


def _version(raw: Mapping[str, Any] | None) -> int:
    """Return the version of an object as a number; -1 for none, which is older than any."""
    if raw is None:
        return -1
    text = raw["metadata"].get("resourceVersion", "")
    return int(text) if text.isdigit() else 0
