"""Derive the events of a local run from two snapshots of a job, so that the same views can show it.

The status has only the last five rounds, so earlier rounds may be missing if they are quick.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from fedcore._util.text import first_names
from fedcore.jobs.kubernetes.snapshot import metric_values, number
from fedcore.protocol.events import (
    CoordinatorExited,
    Event,
    JobEvent,
    JobMessage,
    JobStatus,
    ProgressMade,
    QuorumLost,
    QuorumRegained,
    RoundClosed,
    RoundOpened,
    RunFinished,
    RunStarted,
    SiteReported,
    SpecChanged,
    VersionEvaluated,
    WorkerExited,
    WorkerGaveUp,
    WorkerLeft,
    WorkerRegistered,
    WorkerStarting,
    WorkersWaiting,
    WorkerTimed,
    WorkerWaiting,
)
from fedcore.protocol.reasons import EndReason, Outcome
from fedcore.protocol.run_files import worker_name
from fedcore.spec import parse_indexes

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.spec import Condition
    from fedcore.spec.status import (
        BestRound,
        CoordinatorStatus,
        MetricValue,
        RecentRound,
        WorkerIndex,
    )

_IN_STATUS = frozenset(
    {
        "Started",
        "RoundCompleted",
        "NotAccepted",
        "Suspended",
        "Resumed",
        "BelowQuorum",
        "QuorumRegained",
        "CoordinatorRestarted",
    }
    | {"Queued", "Admitted", "WorkerRestarted", "WorkerDisrupted", "WorkerGaveUp", *EndReason}
)
"""Operator events that are skipped because the status has more detail."""


def events_between(before: Snapshot | None, after: Snapshot, now: datetime) -> list[Event]:
    """Return the events between two snapshots.

    Without a first one, they describe the current state.
    """
    return [
        event if "time" in event.model_fields_set else event.model_copy(update={"time": now})
        for part in (
            _start,
            _size,
            _ends,
            _workers,
            _sites,
            _rounds,
            _quorum,
            _status,
            _operator_events,
            _end,
        )
        for event in part(before, after)
    ]


def current_reason(snapshot: Snapshot) -> tuple[str, str]:
    """Return reason and message of the condition that best describes the current state."""
    accepted, suspended = snapshot.condition("Accepted"), snapshot.condition("Suspended")
    coordinator, quorum = snapshot.condition("CoordinatorReady"), snapshot.condition("QuorumMet")
    if snapshot.end is not None:
        found: Condition | None = snapshot.end
    elif accepted is None:
        return "NotSeen", "the operator has not processed it yet"
    elif accepted.status != "True" and snapshot.status.start_time is None:
        found = accepted
    elif snapshot.status.ending is not None:
        return (
            snapshot.status.ending.reason,
            f"it is being stopped: {snapshot.status.ending.message}",
        )
    elif suspended is not None and suspended.status == "True":
        found = suspended
    elif snapshot.queue is not None:
        found = snapshot.queue
    elif coordinator is not None and coordinator.status != "True":
        found = coordinator
    else:
        found = quorum
    return ("", "") if found is None else (found.reason, found.message)


def _start(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    if before is None:
        yield RunStarted(job=after.name, evaluators=after.evaluators or None, **_size_of(after))


def _size(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    if before is not None and _size_of(before) != _size_of(after):
        yield SpecChanged(**_size_of(after))


def _size_of(job: Snapshot) -> dict[str, Any]:
    return {
        "workers": job.replicas,
        "required": job.required,
        "rounds": job.rounds,
        **({"sites": job.sites} if job.sites else {}),
    }


def _sites(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield the changes of the sites' workers, which have no pods, and what the sites have said."""
    progress, earlier = after.status.progress, None if before is None else before.status.progress
    if progress is None:
        return
    live, was_live = (
        parse_indexes(one.sites) if one is not None and one.sites else frozenset()
        for one in (progress, earlier)
    )
    yield from (
        WorkerRegistered(worker=worker_name(index), attempt=1, kind="new")
        for index in sorted(live - was_live)
    )
    yield from (
        WorkerLeft(worker=worker_name(index), reason="it is not connected")
        for index in sorted(was_live - live)
        if not after.end
    )
    for one in progress.site_reports:
        if earlier is None or one not in earlier.site_reports:
            yield SiteReported(site=one.site, reason=one.reason, note=one.note)


def _ends(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield attempts that ended since the last snapshot."""
    if before is None:
        return
    old, new = before.status.coordinator, after.status.coordinator
    if new.restarts + new.disruptions > old.restarts + old.disruptions:
        yield CoordinatorExited(**_ended(old, new, after.coordinator_restarts))
    known = {one.index: one for one in before.status.worker_indexes}
    for entry in after.status.worker_indexes:
        past = known.get(entry.index)
        counted = 0 if past is None else past.restarts + past.disruptions
        if entry.restarts + entry.disruptions > counted and not entry.gave_up:
            yield WorkerExited(
                worker=f"worker-{entry.index}", **_ended(past, entry, after.worker_restarts)
            )


def _ended(
    old: WorkerIndex | CoordinatorStatus | None, new: WorkerIndex | CoordinatorStatus, budget: int
) -> dict[str, Any]:
    last = new.last_exit
    restarted = new.restarts > (0 if old is None else old.restarts)
    wait = (
        0.0
        if new.not_before is None or last is None
        else max((new.not_before - last.time).total_seconds(), 0.0)
    )
    exit_ = (
        {}
        if last is None
        else {"exit_code": last.exit_code, "reason": last.reason, "message": last.message or None}
    )
    count = (
        {"restart": new.restarts, "of": budget} if restarted else {"disruption": new.disruptions}
    )
    return {"attempt": new.attempt - 1, "exit_code": None, **exit_, **count, "in_s": wait}


@dataclass(frozen=True, slots=True)
class _WorkerState:
    """State of a worker, without messages, which may change while the state does not."""

    event: str
    attempt: int
    reason: str = ""


def _worker_state(snapshot: Snapshot, index: int) -> tuple[_WorkerState, str]:
    entry, attempt = snapshot.entries.get(index), snapshot.attempts[index]
    if entry is not None and entry.gave_up:
        return _WorkerState("worker_gave_up", attempt), ""
    pod = snapshot.current.get(index)
    if pod is None or pod.over:
        return _WorkerState("", attempt), ""
    if pod.ready:
        return _WorkerState("worker_registered", attempt), ""
    if pod.waits_for:
        return _WorkerState("worker_waiting", attempt, pod.waits_for), pod.message
    return _WorkerState("worker_starting", attempt), ""


def _workers(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    waiting: dict[str, list[tuple[str, str]]] = {}
    for index in range(after.replicas):
        old = (
            None if before is None or index >= before.replicas else _worker_state(before, index)[0]
        )
        new, message = _worker_state(after, index)
        if new == old or not new.event:
            continue
        worker, entry = f"worker-{index}", after.entries.get(index)
        last = None if entry is None else entry.last_exit
        match new.event:
            case "worker_gave_up":
                exit_code, reason = (None, "") if last is None else (last.exit_code, last.reason)
                yield WorkerGaveUp(
                    worker=worker, attempt=new.attempt, exit_code=exit_code, reason=reason
                )
            case "worker_registered":
                kind: Literal["restart", "new"] = (
                    "restart" if last is not None and before is not None else "new"
                )
                yield WorkerRegistered(worker=worker, attempt=new.attempt, kind=kind)
            case "worker_waiting":
                yield WorkerWaiting(
                    worker=worker, attempt=new.attempt, reason=new.reason, message=message
                )
                waiting.setdefault(new.reason, []).append((worker, message))
            case _:
                yield WorkerStarting(worker=worker, attempt=new.attempt)
    for reason, ones in waiting.items():
        names = first_names([name for name, _ in ones], 5)
        yield WorkersWaiting(count=len(ones), workers=names, reason=reason, message=ones[0][1])


def _rounds(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    progress, earlier = after.status.progress, None if before is None else before.status.progress
    if progress is None:
        return
    shown = 0 if earlier is None or not earlier.recent_rounds else earlier.recent_rounds[-1].round
    evaluated = (
        None
        if earlier is not None and earlier.metrics_version == progress.metrics_version
        else _evaluated(after)
    )
    for closed in (one for one in progress.recent_rounds if one.round > shown):
        if evaluated is not None and evaluated.version < closed.round:
            yield evaluated
            evaluated = None
        yield _closed(closed)
    if evaluated is not None:
        yield evaluated
    for slow in progress.slowest_workers:
        if earlier is None or slow not in earlier.slowest_workers:
            yield WorkerTimed(
                worker=slow.worker, round=slow.round, round_trip_s=number(slow.seconds)
            )
    opened = _open_round(after)
    if opened is not None:
        if before is None or opened != _open_round(before):
            yield RoundOpened(round=progress.round, required=after.required)
        yield ProgressMade(round=progress.round, accepted=progress.accepted)


def _open_round(snapshot: Snapshot) -> tuple[int, int] | None:
    """Return the current round and the coordinator's attempt, or None if no round is known to be
    open.
    """
    progress, coordinator = snapshot.status.progress, snapshot.status.coordinator
    if (
        progress is None
        or progress.observed_time is None
        or snapshot.end is not None
        or not coordinator.ready
        or not progress.round
    ):
        return None
    last = coordinator.last_exit
    if last is not None and progress.observed_time <= last.time:
        return None  # reported by its predecessor
    return progress.round, coordinator.attempt


def _closed(one: RecentRound) -> RoundClosed:
    outcome = Outcome.FULL if not one.late else Outcome.QUORUM
    return RoundClosed(
        round=one.round,
        outcome=outcome,
        accepted=one.accepted,
        required=one.required,
        stragglers=one.late,
        duration_s=number(one.seconds) or 0.0,
    )


def _evaluated(snapshot: Snapshot) -> VersionEvaluated | None:
    progress = snapshot.status.progress
    if progress is None or progress.metrics_version is None or not progress.metrics:
        return None
    return evaluation(progress.metrics_version, progress.metrics, progress.best)


def evaluation(
    version: int, metrics: tuple[MetricValue, ...], best: BestRound | None
) -> VersionEvaluated:
    """Return the event for metrics of the status, which lists the main metric first."""
    main = best.metric if best is not None else metrics[0].name if metrics else None
    known = {} if best is None else {"best_version": best.round}
    return VersionEvaluated(
        version=version, metrics=metric_values(metrics), main_metric=main
    ).model_copy(update=known)


def _quorum(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    quorum, lost = after.status.quorum, None if before is None else before.status.quorum.lost_since
    if after.end is not None or quorum.lost_since == lost:
        return
    if quorum.lost_since is not None:
        yield QuorumLost(time=quorum.lost_since, live=quorum.present, required=quorum.required)
    elif lost is not None and (met := after.condition("QuorumMet")) is not None:
        yield QuorumRegained(lost_s=(met.last_transition_time - lost).total_seconds())


def _status(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    if after.end is not None:
        return
    reason, message = current_reason(after)
    phase = after.status.phase or "Pending"
    if before is not None and (before.status.phase or "Pending", *current_reason(before)) == (
        phase,
        reason,
        message,
    ):
        return
    news = before is None or (before.status.phase or "Pending", current_reason(before)[0]) != (
        phase,
        reason,
    )
    open_ = _open_round(after) is not None
    kind = JobStatus if news else JobMessage
    yield kind(phase=phase, reason=reason, message=message, round_open=open_)


def _operator_events(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    if before is None:
        return
    known = {one.uid for one in before.events}
    for one in after.events:
        if (
            one.uid not in known
            and one.about == f"FederatedJob/{after.name}"
            and one.reason not in _IN_STATUS
        ):
            yield JobEvent(type=one.type, reason=one.reason, message=one.message)


def _end(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    end, result = after.end, after.status.result
    if end is None or (before is not None and before.end is not None):
        return
    if result is not None and result.metrics:
        yield evaluation(result.rounds, result.metrics, result.best)
    assert after.result is not None
    yield RunFinished(phase=after.result.phase, reason=end.reason, message=end.message)
