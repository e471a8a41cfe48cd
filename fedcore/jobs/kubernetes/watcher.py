"""Read a job with its pods from the API server, once or continuously."""

from __future__ import annotations

import json
import shlex
import threading
import time
from contextlib import closing, suppress
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names
from fedcore.jobs.errors import FAILED, UNREACHABLE, JobError
from fedcore.jobs.kubernetes.errors import ApiError
from fedcore.jobs.kubernetes.snapshot import Snapshot, take_snapshot
from fedcore.spec import API_VERSION

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.jobs.interface import Messenger
    from fedcore.jobs.kubernetes.kubectl import Kubectl

_WATCH_SECONDS = 300
"""Duration of one watch. Afterwards everything is listed again, which also picks up missed
changes."""
_SILENCE_SECONDS = _WATCH_SECONDS + 30.0
_FIRST_DELAY_SECONDS = 0.5
_MAX_DELAY_SECONDS = 8.0
_UNREACHABLE_SECONDS = 120.0
"""Shorter interruptions, such as a change of networks, are tolerated."""
_TICK_SECONDS = 0.2
_POLL_SECONDS = 0.5
_FORBIDDEN = 403
_NOT_FOUND = 404


def list_objects(kubectl: Kubectl, plural: str) -> list[dict[str, Any]]:
    """Return the namespace's objects of one of FedCore's kinds, such as ``federatedjobs``."""
    try:
        return kubectl.http.items(_fedcore_path(kubectl, plural))
    except ApiError as error:
        if error.code != _NOT_FOUND:
            raise
        raise JobError(
            f"FedCore is not installed on the cluster of context {kubectl.http.context}; install "
            "it with `helm install fedcore charts/fedcore`",
            UNREACHABLE,
        ) from None


def _fedcore_path(kubectl: Kubectl, plural: str) -> str:
    return f"/apis/{API_VERSION}/namespaces/{kubectl.namespace}/{plural}"


class JobSource:
    """Reads a job from the cluster, and holds what is needed to act on it or talk about it.

    Its methods raise `JobError` if the job does not exist, access is denied, or the cluster is
    unreachable.
    """

    def __init__(self, kubectl: Kubectl, name: str, messenger: Messenger, program: str) -> None:
        self.kubectl = kubectl
        self.name = name
        self.messenger = messenger
        self.resource = f"federatedjobs.fedcore.dev/{name}"
        """The job as an argument of kubectl."""
        self.core_path = f"/api/v1/namespaces/{kubectl.namespace}"
        self.ended_job: dict[str, Any] | None = None
        """The job as `follow` has seen it end."""
        self._program = program
        self._has_noted_denial = False

    def command(self, verb: str, *arguments: str) -> str:
        """Return the shell command that applies a verb to the job."""
        return self.command_for(self.name, verb, *arguments)

    def command_for(self, name: str, verb: str, *arguments: str) -> str:
        """Return the shell command that applies a verb to a job or a claim of this namespace."""
        words = [verb, name, *arguments]
        if self._program == "fedcore":  # the plugin has this option built in
            words += ["--on", "kubernetes"]
        words += self.location_options()
        return f"{self._program} {shlex.join(words)}"

    def location_options(self) -> list[str]:
        """Return the options that select the job's namespace and cluster, also for kubectl."""
        return ["-n", self.kubectl.namespace, *self.kubectl.target.flags]

    def lists(self) -> dict[str, tuple[str, dict[str, str]]]:
        """Return the path and the query that list the job and its pods."""
        jobs_path = _fedcore_path(self.kubectl, "federatedjobs")
        return {
            "jobs": (jobs_path, {"fieldSelector": f"metadata.name={self.name}"}),
            "pods": (f"{self.core_path}/pods", {"labelSelector": f"fedcore.dev/job={self.name}"}),
        }

    def find(self) -> dict[str, Any] | None:
        """Return the FederatedJob, or None if it does not exist."""
        jobs_path = _fedcore_path(self.kubectl, "federatedjobs")
        try:
            return self.kubectl.http.get(f"{jobs_path}/{self.name}")
        except ApiError as error:
            if error.code != _NOT_FOUND:
                raise
            return None

    def get(self) -> dict[str, Any]:
        """Return the FederatedJob."""
        job = self.find()
        if job is None:
            raise self.not_found()
        return job

    def get_last(self) -> dict[str, Any]:
        """Return the FederatedJob, or its final state if its TTL has just deleted it."""
        job = self.find() or self.ended_job
        if job is None:
            raise self.not_found()
        return job

    def not_found(self) -> JobError:
        """Return the error for a job that does not exist, with the names of those that do."""
        names = [job["metadata"]["name"] for job in list_objects(self.kubectl, "federatedjobs")]
        others = f"its jobs are {first_names(names, 12)}" if names else "it has no jobs"
        return JobError(
            f'job "{self.name}" not found in namespace {self.kubectl.namespace} of context '
            f"{self.kubectl.http.context}; {others}"
        )

    def read(self) -> Snapshot:
        """Return a snapshot of the job with its pods."""
        return take_snapshot(self.get(), self._list_pods())

    def wait_until(self, is_done: Callable[[Snapshot], bool], seconds: float) -> Snapshot | None:
        """Return the first snapshot that meets a condition, or None after some time."""
        deadline = time.monotonic() + seconds
        while True:
            snapshot = self.read()
            if is_done(snapshot):
                return snapshot
            if time.monotonic() > deadline:
                return None
            time.sleep(_POLL_SECONDS)

    def follow(self, snapshot: Snapshot) -> Iterator[Snapshot]:
        """Yield a snapshot, and then the job's state until it has ended or is suspended.

        While nothing changes, the same object is yielded several times a second.
        """
        yield snapshot
        if is_at_rest(snapshot):
            return
        with closing(_JobWatcher(self, snapshot)) as watcher:
            while not is_at_rest(snapshot):
                snapshot = watcher.next_snapshot()
                if snapshot.end is not None:
                    self.ended_job = watcher.last_job
                yield snapshot

    def _list_pods(self) -> list[dict[str, Any]]:
        """Return the job's pods, or none if the user may see only the job."""
        path, query = self.lists()["pods"]
        try:
            return self.kubectl.http.items(path, **query)
        except ApiError as error:
            if error.code != _FORBIDDEN:
                raise
            if not self._has_noted_denial:
                self._has_noted_denial = True
                self.messenger.say(f"note: cannot read pods, {error}")
            return []


def is_at_rest(snapshot: Snapshot) -> bool:
    """Return whether a job has ended or is suspended, so that nothing happens until it resumes."""
    is_suspended = snapshot.suspend and snapshot.status.phase == "Suspended"
    return snapshot.end is not None or is_suspended


class _JobWatcher:
    """Watches a job in background threads, one for each kind of object."""

    def __init__(self, source: JobSource, snapshot: Snapshot) -> None:
        self._http = source.kubectl.http
        self._snapshot = snapshot
        self._kinds = source.lists()
        self._changes: SimpleQueue[tuple[str, str, Any]] = SimpleQueue()
        """Kind of object, type of the change, and its content."""
        self._objects: dict[str, dict[str, Any]] = {}
        """The objects of each kind that has been listed, by uid."""
        self.last_job: dict[str, Any] | None = None
        """The job's latest state, which is kept when it is deleted."""
        self._error: JobError | None = None
        """Why the job cannot be read at the moment."""
        self._reached_at = time.monotonic()
        self._closed = threading.Event()
        for kind in self._kinds:
            threading.Thread(target=self._keep_watching, args=(kind,), daemon=True).start()

    def close(self) -> None:
        """Stop watching."""
        self._closed.set()

    def next_snapshot(self) -> Snapshot:
        """Wait briefly for changes, and return the job's state.

        Raises
        ------
        JobError
            The job was deleted before it ended, or has been unreachable for two minutes.
        """
        has_changed = self._apply_changes()
        name = self._snapshot.name
        if self._error is None:
            self._reached_at = time.monotonic()
        elif time.monotonic() - self._reached_at > _UNREACHABLE_SECONDS:
            raise JobError(
                f"lost the connection to job {name}, which continues: {self._error}", UNREACHABLE
            )

        is_all_listed = len(self._objects) == len(self._kinds)
        if not (has_changed and is_all_listed):
            return self._snapshot
        if self.last_job is not None:
            pods = self._objects["pods"].values()
            self._snapshot = take_snapshot(self.last_job, pods)
        # With ttlSecondsAfterFinished: 0, a job ends and is deleted at the same time.
        is_deleted = self._snapshot.uid not in self._objects["jobs"]
        if is_deleted and self._snapshot.end is None:
            raise JobError(f"job {name} was deleted before it ended", FAILED)
        return self._snapshot

    def _apply_changes(self) -> bool:
        """Wait briefly for a change, and apply all that have arrived. Return whether any had."""
        try:
            self._apply(*self._changes.get(timeout=_TICK_SECONDS))
        except Empty:
            return False
        with suppress(Empty):
            while True:
                self._apply(*self._changes.get_nowait())
        return True

    def _apply(self, kind: str, change: str, content: Any) -> None:
        if change == "ERROR":
            if kind == "jobs":
                self._error = content
            return
        if change == "LIST":
            self._objects[kind] = {item["metadata"]["uid"]: item for item in content}
        elif change == "DELETED":
            self._objects[kind].pop(content["metadata"]["uid"], None)
        else:
            self._objects[kind][content["metadata"]["uid"]] = content
        if kind == "jobs":
            self._error = None
            # By uid, because another job may have taken the name.
            self.last_job = self._objects[kind].get(self._snapshot.uid, self.last_job)

    def _keep_watching(self, kind: str) -> None:
        delay = _FIRST_DELAY_SECONDS
        while not self._closed.is_set():
            try:
                self._watch_once(kind)
            except JobError as error:
                is_forbidden = isinstance(error, ApiError) and error.code == _FORBIDDEN
                # A job can be followed without its pods.
                if is_forbidden and kind != "jobs":
                    self._changes.put((kind, "LIST", []))
                    return
                self._changes.put((kind, "ERROR", error))
            except (ValueError, KeyError, TypeError) as error:
                # An incomplete line, or a response from a proxy.
                self._changes.put((kind, "ERROR", JobError(f"invalid response: {error!r}")))
            else:
                delay = _FIRST_DELAY_SECONDS
                continue
            self._closed.wait(delay)
            delay = min(delay * 2, _MAX_DELAY_SECONDS)

    def _watch_once(self, kind: str) -> None:
        """List the objects of a kind, and pass on their changes until the watch expires."""
        path, query = self._kinds[kind]
        listing = self._http.get(path, **query)
        self._changes.put((kind, "LIST", listing.get("items") or []))
        lines = self._http.lines(
            path,
            _SILENCE_SECONDS,
            watch="1",
            resourceVersion=listing["metadata"]["resourceVersion"],
            timeoutSeconds=str(_WATCH_SECONDS),
            **query,
        )
        for line in lines:
            change = json.loads(line)
            if change["type"] == "ERROR" or self._closed.is_set():
                return
            self._changes.put((kind, change["type"], change["object"]))
