"""Read a job, its pods and its events from the API server, once (`JobSource`) or continuously
(`JobWatcher`).
"""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass, field, fields
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names
from fedcore.jobs.kubernetes.errors import USAGE, ApiError, CommandError
from fedcore.jobs.kubernetes.snapshot import Snapshot, take_snapshot

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.api_client import Http

_WATCH_SECONDS = 300
"""Duration of one watch. Afterwards everything is listed again, which also picks up missed
changes."""
_SILENCE_SECONDS = _WATCH_SECONDS + 30.0
_BACKOFF_SECONDS = (0.5, 8.0)
_FORBIDDEN = 403

Objects = dict[str, dict[str, Any]]
"""By uid."""


@dataclass(slots=True)
class _Known:
    """The last known objects."""

    jobs: Objects = field(default_factory=dict)
    pods: Objects = field(default_factory=dict)
    events: Objects = field(default_factory=dict)


class JobSource:
    """Reads a job from the cluster."""

    def __init__(self, http: Http, namespace: str, name: str) -> None:
        self.http = http
        self.namespace = namespace
        self.name = name
        self.hidden: list[str] = []
        """Messages about objects that the user may not read."""

    def paths(self) -> dict[str, tuple[str, dict[str, str]]]:
        """Return path and query of each kind of object."""
        core = f"/api/v1/namespaces/{self.namespace}"
        return {
            "jobs": (jobs_path(self.namespace), {"fieldSelector": f"metadata.name={self.name}"}),
            "pods": (f"{core}/pods", {"labelSelector": f"fedcore.dev/job={self.name}"}),
            "events": (f"{core}/events", {"fieldSelector": f"involvedObject.name={self.name}"}),
        }

    def read(self) -> Snapshot:
        """Return a snapshot of the job.

        Raises
        ------
        CommandError
            The job or FedCore was not found, access is denied, or the cluster is unreachable.
        """
        job = self._job()
        pods = self._optional("pods", self.paths()["pods"][1])
        events = self._optional("events", {})  # without the query, to include events about pods
        return take_snapshot(job, pods, events)

    def _job(self) -> dict[str, Any]:
        if (job := self.find()) is None:
            raise CommandError(self._no_such_job(), USAGE)
        return job

    def find(self) -> dict[str, Any] | None:
        """Return the FederatedJob, or None if it does not exist.

        Raises as `read` for the other errors.
        """
        try:
            return self.http.get(f"{jobs_path(self.namespace)}/{self.name}")
        except ApiError as error:
            if error.code != 404:
                raise
            if error.kind != "federatedjobs":
                missing = f"FedCore is not installed on the cluster of context {self.http.context}"
                raise CommandError(
                    f"{missing}; install it with `helm install fedcore charts/fedcore`",
                    error.exit_code,
                ) from None
            return None

    def _no_such_job(self) -> str:
        try:
            names = [
                item["metadata"]["name"]
                for item in self.http.get(jobs_path(self.namespace)).get("items") or []
            ]
        except ApiError:
            names = []
        jobs = f"its jobs are {first_names(names, 12)}" if names else "it has no jobs"
        where = f"in namespace {self.namespace} of context {self.http.context}"
        return f'job "{self.name}" not found {where}; {jobs}; choose another namespace with -n'

    def _optional(self, kind: str, query: dict[str, str]) -> list[dict[str, Any]]:
        try:
            return list(self.http.get(self.paths()[kind][0], **query).get("items") or [])
        except ApiError as error:
            if error.code != _FORBIDDEN:
                raise
            self.hidden.append(f"cannot read {kind}, {error}")
            return []


class JobWatcher:
    """Watches a job in background threads, one for each kind of object.

    They end with the process.
    """

    def __init__(self, source: JobSource) -> None:
        self._source = source
        self._changes: SimpleQueue[tuple[str, str, Any]] = SimpleQueue()
        self._known = _Known()
        self._listed: set[str] = set()
        self._last: dict[str, Any] | None = None
        self._stopped = threading.Event()
        self.error: ApiError | None = None
        """Why the job cannot be read at the moment, if so."""
        self.gone = False
        """Whether the job was deleted."""

    def start(self) -> None:
        """Start watching."""
        for kind, (path, query) in self._source.paths().items():
            threading.Thread(
                target=self._follow, args=(kind, path, query), name=f"follow-{kind}", daemon=True
            ).start()

    def stop(self) -> None:
        """Stop watching."""
        self._stopped.set()

    def wait(self, seconds: float) -> Snapshot | None:
        """Return a snapshot after the next change or after ``seconds``.

        Return None until all objects have been listed.

        For a deleted job, return its last state, because with ``ttlSecondsAfterFinished: 0`` it
        ends and is deleted at the same time.
        """
        try:
            self._take(*self._changes.get(timeout=seconds))
            while True:
                self._take(*self._changes.get_nowait())
        except Empty:
            pass
        job = next(iter(self._known.jobs.values()), self._last)
        self.gone = "jobs" in self._listed and not self._known.jobs
        if job is None or len(self._listed) < len(fields(_Known)):
            return None
        return take_snapshot(job, self._known.pods.values(), self._known.events.values())

    def _take(self, kind: str, change: str, what: Any) -> None:
        if change == "ERROR":
            if kind == "jobs":
                self.error = what
            return
        self._listed.add(kind)
        if kind == "jobs":
            self.error = None
            self._last = what if change != "LIST" else next(iter(what), self._last)
        objects: Objects = getattr(self._known, kind)
        if change == "LIST":
            objects.clear()
            objects.update((item["metadata"]["uid"], item) for item in what)
        elif change == "DELETED":
            objects.pop(what["metadata"]["uid"], None)
        else:
            objects[what["metadata"]["uid"]] = what

    def _follow(self, kind: str, path: str, query: dict[str, str]) -> None:
        delay, max_delay = _BACKOFF_SECONDS
        while not self._stopped.is_set():
            try:
                self._once(kind, path, query)
                delay = _BACKOFF_SECONDS[0]
            except ApiError as error:
                if kind != "jobs" and error.code == _FORBIDDEN:
                    self._changes.put((kind, "LIST", []))
                    return
                self._changes.put((kind, "ERROR", error))
            except (ValueError, KeyError, TypeError) as error:
                # An incomplete line, or a response from a proxy.
                self._changes.put((kind, "ERROR", ApiError(f"invalid response: {error!r}", code=0)))
            else:
                continue
            self._stopped.wait(delay)
            delay = min(delay * 2, max_delay)

    def _once(self, kind: str, path: str, query: dict[str, str]) -> None:
        listed = self._source.http.get(path, **query)
        self._changes.put((kind, "LIST", listed.get("items") or []))
        version = listed["metadata"]["resourceVersion"]
        wanted = {
            **query,
            "watch": "1",
            "resourceVersion": version,
            "timeoutSeconds": str(_WATCH_SECONDS),
        }
        for line in self._source.http.lines(path, _SILENCE_SECONDS, **wanted):
            change = json.loads(line)
            if change["type"] == "ERROR":
                return
            self._changes.put((kind, change["type"], change["object"]))


def jobs_path(namespace: str, plural: str = "federatedjobs") -> str:
    """Return the API path of a namespace's jobs, or of another FedCore resource."""
    return f"/apis/fedcore.dev/v1alpha1/namespaces/{namespace}/{plural}"
