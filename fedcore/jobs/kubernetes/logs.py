"""Read the logs of all containers of a job's pods, each line with the name of its pod.

The operator keeps the pod of each current attempt and of the one before it, whose log shows why it
ended. A job that is stopped loses its pods, so ``stop`` keeps the end of their logs in a local
file. For a worker that has failed, `fedcore.jobs.kubernetes.failure_logs` stands in for its pod.
"""

from __future__ import annotations

import re
import threading
import time
from collections import deque
from contextlib import closing, suppress
from itertools import groupby
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING

from fedcore._util.text import first_names, printable
from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.errors import ApiError
from fedcore.jobs.kubernetes.failure_logs import find_lost_attempts, is_selected, read_lost_logs
from fedcore.jobs.kubernetes.pods import container_statuses

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.jobs.interface import LogSelection
    from fedcore.jobs.kubernetes.pods import ContainerSummary, PodSummary
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.watcher import JobSource

_MAX_FOLLOWED = 100
_KEPT_LINES = 200
_KEPT_PODS = 32
_KEEP_SECONDS = 5.0
_LOOK_SECONDS = 0.2
_RETRY_SECONDS = 1.0
_READ_SECONDS = 60.0
_LAST_LINES_SECONDS = 3.0
"""Time to read the logs of containers that outlive the job, such as the proxy of a service mesh."""
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\S* ")


def read_logs(source: JobSource, selection: LogSelection) -> Iterator[str]:
    """Yield the selected lines. Raise `JobError` if the job or the pods were not found."""
    snapshot = source.read()
    kept_file = _kept_logs_file(snapshot, snapshot.status.coordinator.attempt - 1)
    if snapshot.suspend and not selection.previous and kept_file.exists():
        source.messenger.say(f"note: job {source.name} is stopped; these lines are in {kept_file}")
        yield from _read_kept_logs(kept_file, snapshot, selection)
        return

    lost_lines = []
    if any(is_selected(attempt, snapshot, selection) for attempt in find_lost_attempts(snapshot)):
        lost_lines = list(read_lost_logs(source, snapshot, selection))
    yield from lost_lines

    if selection.follow:
        yield from _follow_logs(source, snapshot, selection)
        return
    pods = select_pods(snapshot, selection)
    if lost_lines and not pods:
        return
    if not snapshot.pods:
        raise JobError(f"job {source.name} has no pods; `{source.command('why')}` explains why")
    if not pods:
        names = first_names([pod.name for pod in snapshot.pods], 12)
        raise JobError(f"job {source.name} has no such pod; its pods are {names}")
    for pod in pods:
        for container in pod.containers:
            yield from _ContainerLog(source, pod, container, selection.tail).read()
        has_failed_to_initialize = pod.over and pod.containers
        if not pod.started and not has_failed_to_initialize:
            why = source.command("why")
            source.messenger.say(f"{pod.name} has no log yet; `{why}` says what it waits for")


def keep_logs(source: JobSource, snapshot: Snapshot) -> None:
    """Save the end of the logs of the pods that are about to be stopped.

    Neither an error nor a silent node may keep the job from stopping, so some may be missing.
    """
    lines_by_pod: dict[str, list[str]] = {}

    def read(pod: PodSummary) -> None:
        logs = [_ContainerLog(source, pod, container, _KEPT_LINES) for container in pod.containers]
        with suppress(JobError):
            lines_by_pod[pod.name] = [line for log in logs for line in log.read()]

    pods = list(snapshot.current.values())[:_KEPT_PODS]
    threads = [threading.Thread(target=read, args=[pod], daemon=True) for pod in pods]
    deadline = time.monotonic() + _KEEP_SECONDS
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))

    text = "".join(f"{line}\n" for pod in pods for line in lines_by_pod.get(pod.name, ()))
    if not text:
        return
    file = _kept_logs_file(snapshot, snapshot.status.coordinator.attempt)
    try:
        file.parent.mkdir(exist_ok=True)
        file.touch(mode=0o600)  # a worker's log may quote its data
        file.write_text(text, "utf-8")
    except OSError as error:
        source.messenger.say(f"warning: the logs cannot be kept in {file}: {error.strerror}")
    else:
        source.messenger.say(f"the end of the logs is kept in {file}")


def _kept_logs_file(snapshot: Snapshot, coordinator_attempt: int) -> Path:
    return Path("runs", f"{snapshot.name}-{snapshot.uid[:8]}-{coordinator_attempt}.log")


def _read_kept_logs(file: Path, snapshot: Snapshot, selection: LogSelection) -> Iterator[str]:
    processes = [f"worker-{index}-" for index in selection.indexes] or [selection.role or ""]
    prefixes = tuple(f"[{snapshot.name}-{process}" for process in processes)
    selected = [line for line in file.read_text("utf-8").splitlines() if line.startswith(prefixes)]
    for _, lines in groupby(selected, key=lambda line: line.partition("]")[0]):
        yield from deque(lines, maxlen=selection.tail)


def select_pods(snapshot: Snapshot, selection: LogSelection) -> list[PodSummary]:
    """Return the selected pods: the coordinator's first, then by index and attempt."""
    pods = list(snapshot.pods)
    if selection.role is not None:
        pods = [pod for pod in pods if pod.role == selection.role]
    if selection.indexes:
        pods = [pod for pod in pods if pod.index in selection.indexes]
    if not selection.previous:
        return pods
    previous: dict[int | None, PodSummary] = {}
    for pod in pods:
        # A worker that was scaled down has no current attempt.
        current_attempt = snapshot.attempts.get(pod.index)
        is_earlier = current_attempt is None or pod.attempt < current_attempt
        if is_earlier and pod.containers:
            previous[pod.index] = pod
    return list(previous.values())


class _ContainerLog:
    """The log of one container."""

    def __init__(
        self, source: JobSource, pod: PodSummary, container: ContainerSummary, tail: int | None
    ) -> None:
        self._source = source
        self._pod_path = f"{source.core_path}/pods/{pod.name}"
        self._container = container
        self._tail = tail
        self.is_main = container.name == pod.role
        """Whether the container is the coordinator or the worker, unlike a sidecar."""
        self.name = pod.name if self.is_main else f"{pod.name}/{container.name}"

    def read(self) -> Iterator[str]:
        """Yield the lines so far, beginning with those from before the container's last restart."""
        if self._container.restarted:
            yield from self._read_once(previous="true")
        yield from self._read_once()

    def follow(self, output: SimpleQueue[str], closed: threading.Event) -> None:
        """Put the lines into a queue, until the log ends or ``closed`` is set."""
        if self._container.restarted:
            with suppress(JobError):  # the loop below reports it, or retries
                for line in self._read_once(previous="true"):
                    output.put(line)

        # Load balancers close idle connections, so a stream is resumed from its last line.
        last_time = ""
        while not closed.is_set():
            resumed_at = last_time
            try:
                for timestamp, line in self._request(since=resumed_at, follow="true"):
                    if closed.is_set():
                        return
                    # The API server rounds sinceTime down to seconds, so it repeats some lines.
                    if not timestamp or timestamp > resumed_at:
                        output.put(line)
                    last_time = timestamp or last_time
                if self.has_ended():
                    return
            except JobError as error:
                if isinstance(error, ApiError) and error.code in {400, 401, 403, 404}:
                    self._source.messenger.say(f"{self.name}: {error}")
                    return
            closed.wait(_RETRY_SECONDS)

    def has_ended(self) -> bool:
        """Return whether the container has exited for good."""
        pod = self._source.kubectl.http.get(self._pod_path)
        status = pod.get("status") or {}
        if status.get("phase") in {"Succeeded", "Failed"}:
            return True
        # A sidecar is restarted until its pod ends.
        for container in pod["spec"].get("initContainers") or []:
            is_sidecar = container.get("restartPolicy") == "Always"
            if container["name"] == self._container.name and is_sidecar:
                return False
        for container in container_statuses(status):
            if container["name"] == self._container.name:
                return "terminated" in (container.get("state") or {})
        return False

    def _read_once(self, **query: str) -> Iterator[str]:
        try:
            for _, line in self._request(**query):
                yield line
        except ApiError as error:
            # The pod or its log is gone, which must not hide the logs of the others.
            if error.code not in {400, 404}:
                raise
            self._source.messenger.say(f"{self.name}: {error}")

    def _request(self, since: str = "", **query: str) -> Iterator[tuple[str, str]]:
        """Yield the timestamp of each line, which may be empty, and the line as it is shown."""
        if since:
            query["sinceTime"] = since
        elif self._tail is not None:
            query["tailLines"] = str(self._tail)
        seconds = None if "follow" in query else _READ_SECONDS
        stream = self._source.kubectl.http.lines(
            f"{self._pod_path}/log",
            seconds,
            container=self._container.name,
            timestamps="true",
            **query,
        )
        for raw in stream:
            text = raw.decode(errors="replace").rstrip("\r\n")
            match = _TIMESTAMP.match(text)
            timestamp = match[0] if match else ""
            text = printable(text.removeprefix(timestamp).expandtabs())
            yield timestamp.strip(), f"[{self.name}] {text}"


def _follow_logs(source: JobSource, first: Snapshot, selection: LogSelection) -> Iterator[str]:
    """Yield the lines of current and later pods, until the job has ended or is suspended."""
    with closing(_LogFollower()) as follower:
        for snapshot in source.follow(first):
            for pod in select_pods(snapshot, selection):
                for container in pod.containers:
                    follower.add(_ContainerLog(source, pod, container, selection.tail))
            yield from follower.new_lines()
        yield from follower.last_lines()


class _LogFollower:
    """Follows several logs at once, each in a thread."""

    def __init__(self) -> None:
        self._threads: dict[str, tuple[_ContainerLog, threading.Thread]] = {}
        self._lines: SimpleQueue[str] = SimpleQueue()
        self._closed = threading.Event()

    def add(self, log: _ContainerLog) -> None:
        """Follow a log, unless it has been added before."""
        if log.name in self._threads:
            return
        following = sum(thread.is_alive() for _, thread in self._threads.values())
        if following >= _MAX_FOLLOWED:
            raise JobError(
                f"cannot follow more than {_MAX_FOLLOWED} logs at once; select some with --index "
                "or --role"
            )
        thread = threading.Thread(
            target=log.follow, args=(self._lines, self._closed), name=log.name, daemon=True
        )
        thread.start()
        self._threads[log.name] = (log, thread)

    def new_lines(self) -> Iterator[str]:
        """Yield the lines that have arrived."""
        for _ in range(self._lines.qsize()):
            yield self._lines.get()

    def last_lines(self) -> Iterator[str]:
        """Yield the remaining lines of a job whose processes are ending."""
        deadline = time.monotonic() + _LAST_LINES_SECONDS
        for log, thread in self._threads.values():
            while thread.is_alive() and (time.monotonic() < deadline or _will_end(log)):
                thread.join(_LOOK_SECONDS)
                yield from self.new_lines()
        yield from self.new_lines()

    def close(self) -> None:
        """Stop following."""
        self._closed.set()


def _will_end(log: _ContainerLog) -> bool:
    """Return whether it is worth waiting for the end of a log. A sidecar may keep running."""
    try:
        return log.is_main or log.has_ended()
    except ApiError:  # the pod is gone
        return False
