"""``kubectl fedjob logs``: print the logs of all containers of a job's pods, each line with the
name of its pod.

The operator keeps the pod of each current attempt and of the one before it, whose log shows why it
ended.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from fedcore._util.text import first_names, printable
from fedcore.jobs.kubernetes.errors import UNREACHABLE, USAGE, ApiError, CommandError
from fedcore.jobs.kubernetes.pods import (
    COORDINATOR,
    WORKER,
    container_statuses,
    newest_first_by_index,
)
from fedcore.jobs.kubernetes.watcher import JobSource, JobWatcher

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from fedcore.jobs.kubernetes.api_client import Http
    from fedcore.jobs.kubernetes.pods import ContainerSummary, PodSummary
    from fedcore.jobs.kubernetes.snapshot import Snapshot

_MAX_FOLLOWED = 100
_LOOK_SECONDS = 1.0
_UNREACHABLE_SECONDS = 120.0
_AGAIN_SECONDS = 1.0
_LAST_LINES_SECONDS = 3.0
"""Time to read the logs of containers that outlive the job, such as the proxy of a service mesh."""
_COLORS = (36, 33, 35, 32, 34, 96, 93, 95, 92, 94)
_STAMPED = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\S*) (.*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class LogsOptions:
    """The options of ``kubectl fedjob logs``."""

    role: Literal["coordinator", "worker"] | None = None
    indexes: tuple[int, ...] = ()
    attempt: int | None = None
    previous: bool = False
    follow: bool = False
    tail: int | None = None


@dataclass(frozen=True, slots=True)
class _Log:
    """The log of one container."""

    pod: PodSummary
    container: ContainerSummary

    @property
    def is_main(self) -> bool:
        """Whether it is the coordinator's or the worker's own."""
        return self.container.name == self.pod.role

    @property
    def name(self) -> str:
        """Prefix of its lines."""
        return self.pod.name if self.is_main else f"{self.pod.name}/{self.container.name}"


def logs(http: Http, namespace: str, name: str, options: LogsOptions) -> int:
    """Print logs and return 0.

    Raises
    ------
    CommandError
        The job or pod was not found.
    """
    source = JobSource(http, namespace, name)
    snapshot = source.read()
    chosen = select(snapshot, options)
    if not chosen and not options.follow:
        raise CommandError(_no_pod(snapshot, source), USAGE)
    printer = _Printer(source, options)
    if options.follow:
        _follow(source, snapshot, options, printer)
        return 0
    for pod in chosen:
        for container in pod.containers:
            printer.print_log(_Log(pod, container))
        if not pod.started and not (pod.over and pod.containers):
            reason = pod.waits_for or "it is starting"
            detail = f": {pod.message}" if pod.message else ""
            print(f"{pod.name} has no log yet: {reason}{detail}", file=sys.stderr)
    return 0


def select(snapshot: Snapshot, options: LogsOptions) -> list[PodSummary]:
    """Return the pods that the options select: the coordinator first, then the workers, each with
    the older attempt first.
    """
    chosen: list[PodSummary] = []
    for index, pods in newest_first_by_index(snapshot.pods).items():
        role = COORDINATOR if index is None else WORKER
        if (options.role is not None and role != options.role) or (
            options.indexes and index not in options.indexes
        ):
            continue
        if options.attempt is not None:
            selected = [pod for pod in pods if pod.attempt == options.attempt]
        elif options.previous:
            current = snapshot.attempts.get(index, pods[0].attempt + 1)
            selected = [pod for pod in pods if pod.attempt < current and pod.containers][:1]
        else:
            selected = pods
        chosen += reversed(selected)
    return chosen


def _no_pod(snapshot: Snapshot, source: JobSource) -> str:
    if source.hidden:
        return "; ".join(source.hidden)
    if not snapshot.pods:
        return (
            f"job {snapshot.name} has no pods; `kubectl fedjob why {snapshot.name} -n "
            f"{snapshot.namespace}` explains why"
        )
    return (
        f"job {snapshot.name} has no such pod; its pods are "
        f"{first_names([pod.name for pod in snapshot.pods], 12)}"
    )


class _Printer:
    """Prints lines from several threads without mixing them."""

    def __init__(self, source: JobSource, options: LogsOptions) -> None:
        self._source = source
        self._options = options
        self._color = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
        self._lock = threading.Lock()
        self.closed = threading.Event()
        """Set when standard output is closed, and by `close`."""

    def print_log(self, log: _Log) -> None:
        """Print a log until now, or an error on stderr if the pod no longer exists."""
        if log.container.restarted:
            self._print_lines(log, previous="true")
        self._print_lines(log)

    def follow_log(self, log: _Log) -> None:
        """Print a log until it ends or the output is closed."""
        with suppress(BrokenPipeError):
            if log.container.restarted:
                with suppress(ApiError):  # `_follow` reports it, or retries
                    self._print_lines(log, previous="true")
            self._follow(log)

    def close(self) -> None:
        """Print nothing more."""
        with self._lock:
            self.closed.set()

    def _print_lines(self, log: _Log, **query: str) -> None:
        try:
            for line in self._lines(log, **query):
                self._print(log, _STAMPED.sub(rb"\2", line))
        except ApiError as error:
            if error.code not in {400, 404}:
                raise
            print(f"{log.name}: {error}", file=sys.stderr)

    def _follow(self, log: _Log) -> None:
        """Follow a log.

        Resume from the last line if the connection breaks, because load balancers close idle
        connections.
        """
        last = ""
        while not self.closed.is_set():
            resumed = last
            try:
                for line in self._lines(
                    log, follow="true", **({"sinceTime": last} if last else {})
                ):
                    stamped = _STAMPED.fullmatch(line)
                    last = last if stamped is None else stamped[1].decode()
                    if stamped is None or last > resumed:  # sinceTime has whole seconds only
                        self._print(log, line if stamped is None else stamped[2])
                if self.has_ended(log):
                    return
            except ApiError as error:
                if error.code in {400, 401, 403, 404}:
                    print(f"{log.name}: {error}", file=sys.stderr)
                    return
            self.closed.wait(_AGAIN_SECONDS)

    def has_ended(self, log: _Log) -> bool:
        """Return whether a container has exited for good.

        A sidecar is restarted until its pod ends.
        """
        pod = self._source.http.get(
            f"/api/v1/namespaces/{self._source.namespace}/pods/{log.pod.name}"
        )
        status, name = pod.get("status") or {}, log.container.name
        if status.get("phase") in {"Succeeded", "Failed"}:
            return True
        if any(
            one["name"] == name and one.get("restartPolicy") == "Always"
            for one in pod["spec"].get("initContainers") or []
        ):
            return False
        return any(
            one["name"] == name and "terminated" in (one.get("state") or {})
            for one in container_statuses(status)
        )

    def _lines(self, log: _Log, **query: str) -> Iterator[bytes]:
        if self._options.tail is not None and "sinceTime" not in query:
            query["tailLines"] = str(self._options.tail)
        path = f"/api/v1/namespaces/{self._source.namespace}/pods/{log.pod.name}/log"
        return self._source.http.lines(
            path,
            None if "follow" in query else 60.0,
            container=log.container.name,
            timestamps="true",
            **query,
        )

    def _print(self, log: _Log, line: bytes) -> None:
        text = printable(line.decode(errors="replace").rstrip("\r\n").expandtabs())
        name, index = f"[{log.name}]", log.pod.index
        if self._color:
            position = 0 if index is None else index + 1  # the coordinator comes first
            color = _COLORS[position % len(_COLORS)]
            name = f"\x1b[{color}m{name}\x1b[0m"
        with self._lock:
            if self.closed.is_set():
                raise BrokenPipeError
            try:
                print(name, text, flush=self._options.follow)
            except BrokenPipeError:
                self.closed.set()
                raise


def _follow(source: JobSource, snapshot: Snapshot, options: LogsOptions, printer: _Printer) -> None:
    """Follow the logs of current and later pods until the job has ended."""
    threads: dict[str, tuple[_Log, threading.Thread]] = {}

    def follow_started(pods: Iterable[PodSummary]) -> None:
        for log in (_Log(pod, container) for pod in pods for container in pod.containers):
            if log.name in threads:
                continue
            if sum(thread.is_alive() for _, thread in threads.values()) >= _MAX_FOLLOWED:
                raise CommandError(
                    (
                        f"cannot follow more than {_MAX_FOLLOWED} logs at once; select some with "
                        "--index or --role"
                    ),
                    USAGE,
                )
            thread = threading.Thread(
                target=printer.follow_log, args=(log,), name=log.name, daemon=True
            )
            thread.start()
            threads[log.name] = log, thread

    follow_started(select(snapshot, options))
    watcher = JobWatcher(source)
    if snapshot.end is None:
        watcher.start()
    seen_at = time.monotonic()
    while snapshot.end is None:
        found = watcher.wait(_LOOK_SECONDS)
        if watcher.gone or printer.closed.is_set():
            break
        seen_at = seen_at if watcher.error is not None else time.monotonic()
        if watcher.error is not None and time.monotonic() - seen_at > _UNREACHABLE_SECONDS:
            raise CommandError(str(watcher.error), UNREACHABLE)
        if found is not None:
            snapshot = found
            follow_started(select(snapshot, options))
    watcher.stop()
    _read_to_end(threads.values(), printer)


def _read_to_end(threads: Collection[tuple[_Log, threading.Thread]], printer: _Printer) -> None:
    """Wait for the logs of a job that has ended, except for those of further containers that keep
    running.
    """
    for log, thread in threads:
        while log.is_main and thread.is_alive() and not printer.closed.is_set():
            thread.join(_LOOK_SECONDS)
    deadline = time.monotonic() + _LAST_LINES_SECONDS
    for log, thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
        with suppress(ApiError):  # the pod is gone
            while thread.is_alive() and not printer.closed.is_set() and printer.has_ended(log):
                thread.join(_LOOK_SECONDS)
    printer.close()
