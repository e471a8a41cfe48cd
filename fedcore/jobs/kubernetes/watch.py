"""``kubectl fedjob watch``: follow a job on a cluster until it ends, with the same views as
``fedcore run``.
"""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Literal

from fedcore._util.text import count
from fedcore.jobs.kubernetes.errors import TIMED_OUT, UNREACHABLE, CommandError
from fedcore.jobs.kubernetes.status_events import events_between
from fedcore.jobs.kubernetes.watcher import JobSource, JobWatcher
from fedcore.protocol.reasons import Phase
from fedcore.reporting.views.choose_view import make_view
from fedcore.reporting.views.final_message import headline
from fedcore.reporting.views.worker_status import WorkerState

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.api_client import Http
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.local.runner import View

_LOOK_SECONDS = 1.0
_UNREACHABLE_SECONDS = 120.0
"""Stop after the cluster has been unreachable for this time. Short interruptions, such as a change
of networks, are tolerated."""
_DELETED = 1
_FEW = 4


@dataclass(frozen=True, slots=True)
class WatchOptions:
    """The options of ``kubectl fedjob watch``."""

    timeout_seconds: float | None = None
    log_format: Literal["text", "json"] = "text"


def watch(http: Http, namespace: str, name: str, options: WatchOptions) -> int:
    """Follow a job until it ends and return the exit code for its result.

    Raises
    ------
    CommandError
        The job was not found or was deleted, the timeout has passed, or the cluster has been
        unreachable for two minutes.
    """
    deadline = (
        None if options.timeout_seconds is None else time.monotonic() + options.timeout_seconds
    )
    source = JobSource(http, namespace, name)
    snapshot = source.read()
    for sentence in source.hidden:
        print(f"note: {sentence}", file=sys.stderr)
    with make_view(
        snapshot.name,
        snapshot.rounds,
        snapshot.replicas,
        snapshot.quorum,
        evaluators=snapshot.evaluators,
        subtitle=f"{http.context}/{snapshot.namespace}",
        registered=WorkerState.READY,
        log_format=options.log_format,
    ) as view:
        snapshot = _follow(view, source, snapshot, deadline)
    print("\n".join(closing_lines(snapshot)))
    assert snapshot.result is not None
    return snapshot.result.exit_code


def closing_lines(snapshot: Snapshot) -> list[str]:
    """Return the final message about a job."""
    status, end, result = snapshot.status, snapshot.end, snapshot.result
    assert end is not None
    assert result is not None
    began, ended = (
        status.start_time or snapshot.created,
        status.completion_time or end.last_transition_time,
    )
    parts = [
        headline(
            result.phase, end.reason, snapshot.rounds_completed, (ended - began).total_seconds()
        )
    ]
    metrics = () if status.result is None else status.result.metrics
    parts += [f"{one.name} {float(one.value):.3f}" for one in metrics[:_FEW] if one.value]
    for number, noun in (
        (0 if status.progress is None else status.progress.late, "late update"),
        (status.workers.restarts, "worker restart"),
        (status.coordinator.restarts, "coordinator restart"),
        (status.workers.disruptions + status.coordinator.disruptions, "disruption"),
    ):
        if number:
            parts.append(count(number, noun))
    lines = [" · ".join(parts)]
    if status.result is not None and (best := status.result.best) is not None:
        lines.append(f"  Best    {best.metric} {best.value} in round {best.round}")
    if snapshot.state_loss:
        lines.append(f"  Warning {snapshot.state_loss}")
    if result.phase is Phase.FAILED:
        lines += [f"  {end.message}"] if end.message else []
        lines.append(f"  Next    kubectl fedjob why {snapshot.name} -n {snapshot.namespace}")
    return lines


def _follow(view: View, source: JobSource, first: Snapshot, deadline: float | None) -> Snapshot:
    """Show events until the job has ended, and return its final state."""
    snapshot = first
    _show(view, None, snapshot)
    watcher = JobWatcher(source)
    if snapshot.end is None:
        watcher.start()
    seen_at = time.monotonic()
    while snapshot.end is None:
        found = watcher.wait(view.refresh_seconds or _LOOK_SECONDS)
        now = time.monotonic()
        seen_at = seen_at if watcher.error is not None else now
        if (watcher.gone and (found is None or found.end is None)) or (
            found is not None and found.uid != snapshot.uid
        ):
            raise CommandError(f"job {snapshot.name} was deleted before it ended", _DELETED)
        if watcher.error is not None and now - seen_at > _UNREACHABLE_SECONDS:
            raise CommandError(
                f"lost the connection to job {snapshot.name}, which continues: {watcher.error}",
                UNREACHABLE,
            )
        if deadline is not None and now >= deadline:
            raise CommandError(f"--timeout expired; job {snapshot.name} continues", TIMED_OUT)
        if found is not None:
            _show(view, snapshot, found)
            snapshot = found
        view.refresh()
    watcher.stop()
    return snapshot


def _show(view: View, before: Snapshot | None, after: Snapshot) -> None:
    for event in events_between(before, after, datetime.now(UTC)):
        view.event(event)
