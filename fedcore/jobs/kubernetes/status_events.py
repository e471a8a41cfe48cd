"""Derive the events of a local run from two snapshots of a job, so that the same views can show it.

The status has only the last five rounds, so earlier rounds may be missing if they are quick.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names
from fedcore.jobs.kubernetes.snapshot import metric_values, number, round_outlook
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
    RoundProgressed,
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
from fedcore.protocol.reasons import Outcome
from fedcore.protocol.run_files import worker_name
from fedcore.spec import parse_indexes
from fedcore.spec.status import ProgressStatus

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.spec.status import BestRound, EndedAttempt, MetricValue, RecentRound


def events_between(before: Snapshot | None, after: Snapshot, now: datetime) -> list[Event]:
    """Return the events between two snapshots.

    Without a first one, they describe the current state.
    """
    events = []
    for part in (_size, _ended_attempts, _workers, _waits, _sites, _rounds, _quorum, _status, _end):
        for event in part(before, after):
            has_time = "time" in event.model_fields_set
            events.append(event if has_time else event.model_copy(update={"time": now}))
    return events


def _size(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield the start of the job, or a change of its workers or rounds."""
    if before is None:
        yield RunStarted(job=after.name, evaluators=after.evaluators or None, **_size_of(after))
    elif _size_of(before) != _size_of(after):
        yield SpecChanged(**_size_of(after))


def _size_of(job: Snapshot) -> dict[str, Any]:
    size: dict[str, Any] = {"workers": job.replicas, "required": job.required, "rounds": job.rounds}
    if job.sites:
        size["sites"] = job.sites
    return size


def _progress_of(snapshot: Snapshot | None) -> ProgressStatus:
    """Return the progress in a snapshot, which is empty if there is none."""
    if snapshot is None or snapshot.status.progress is None:
        return ProgressStatus()
    return snapshot.status.progress


def _sites(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield the changes of the sites' workers, which have no pods, and what the sites have said."""
    earlier = _progress_of(before)
    progress = _progress_of(after)
    were_live = parse_indexes(earlier.sites) if earlier.sites else frozenset()
    live = parse_indexes(progress.sites) if progress.sites else frozenset()
    for index in sorted(live - were_live):
        yield WorkerRegistered(worker=worker_name(index), attempt=1, kind="new")
    if after.end is None:
        for index in sorted(were_live - live):
            yield WorkerLeft(worker=worker_name(index), reason="it is not connected")
    for report in progress.site_reports:
        if report not in earlier.site_reports:
            yield SiteReported(site=report.site, reason=report.reason, note=report.note)


def _ended_attempts(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield the attempts that the operator has recorded as ended since the last snapshot."""
    for ended in after.status.ended_attempts:
        if before is not None:
            is_news = ended not in before.status.ended_attempts
        else:
            # Of the past, only a worker that stays away belongs to the current state.
            is_news = after.attempts.get(ended.index) == ended.attempt
        if is_news:
            yield _exit_event(ended)


def _exit_event(ended: EndedAttempt) -> Event:
    fields: dict[str, Any] = {
        "attempt": ended.attempt,
        "exit_code": ended.exit.exit_code,
        "reason": ended.exit.reason,
        "message": ended.exit.message or None,
    }
    if ended.outcome == "Restarted":
        fields |= {"restart": ended.count, "of": ended.limit, "in_s": ended.delay_seconds}
    elif ended.outcome == "Disrupted":
        fields |= {"disruption": ended.count, "in_s": ended.delay_seconds}
    if ended.index is None:
        return CoordinatorExited(**fields)
    kind = WorkerGaveUp if ended.outcome == "GaveUp" else WorkerExited
    return kind(worker=worker_name(ended.index), **fields)


def _workers(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield the workers whose pod has been created, or has become ready or unready."""
    old_pods = {} if before is None else before.current
    restarted = {
        entry.index for entry in after.status.worker_indexes if entry.restarts or entry.disruptions
    }
    for index, pod in after.current.items():
        if index is None or pod.over:
            continue
        old = old_pods.get(index)
        if old is not None and old.attempt == pod.attempt and old.ready == pod.ready:
            continue
        worker = worker_name(index)
        if not pod.ready:
            yield WorkerStarting(worker=worker, attempt=pod.attempt)
        elif before is not None and index in restarted:
            yield WorkerRegistered(worker=worker, attempt=pod.attempt, kind="restart")
        else:
            yield WorkerRegistered(worker=worker, attempt=pod.attempt, kind="new")


def _waits(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield the workers that have begun to wait for something, one by one and then together."""
    old_problems = () if before is None else before.status.problems
    were_waiting = {problem.reason: problem.processes for problem in old_problems}
    for problem in after.status.problems:
        # Exits and restarts, which have a time, are reported from the ended attempts.
        if problem.role != "worker" or problem.time is not None or problem.reason == "GaveUp":
            continue
        cause: dict[str, Any] = {"reason": problem.reason, "message": problem.message}
        workers = []
        for index in sorted(parse_indexes(problem.indexes)):
            worker = worker_name(index)
            if worker not in were_waiting.get(problem.reason, ()):
                workers.append(worker)
                yield WorkerWaiting(worker=worker, attempt=after.attempts.get(index, 1), **cause)
        if workers:
            yield WorkersWaiting(count=len(workers), workers=first_names(workers, 5), **cause)


def _rounds(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield the rounds that have closed, the latest evaluation, and the open round."""
    earlier = _progress_of(before)
    progress = _progress_of(after)
    last_shown = earlier.recent_rounds[-1].round if earlier.recent_rounds else 0

    # A new evaluation is held back until its place among the closed rounds is reached.
    version = progress.metrics_version
    evaluated = None
    if version is not None and version != earlier.metrics_version and progress.metrics:
        evaluated = evaluation(version, progress.metrics, progress.best)

    for closed in progress.recent_rounds:
        if closed.round <= last_shown:
            continue
        # A version is evaluated during the round that starts from it.
        if evaluated is not None and evaluated.version < closed.round:
            yield evaluated
            evaluated = None
        yield _closed(closed)
    if evaluated is not None:
        yield evaluated

    for slow in progress.slowest_workers:
        if slow not in earlier.slowest_workers:
            yield WorkerTimed(
                worker=slow.worker, round=slow.round, round_trip_s=number(slow.seconds)
            )
    opened = _open_round(after)
    if opened is not None:
        if before is None or opened != _open_round(before):
            yield _opened(progress, after.required)
        yield ProgressMade(round=progress.round, accepted=progress.accepted)
        yield from _progressed(earlier, progress)


def _opened(progress: ProgressStatus, required: int) -> RoundOpened:
    """Return the opening of the current round, which may have been hours ago."""
    if progress.open_round is None or progress.observed_time is None:
        return RoundOpened(round=progress.round, required=required)
    opened_at = progress.observed_time - timedelta(seconds=progress.open_round.seconds)
    return RoundOpened(time=opened_at, round=progress.round, required=required)


def _progressed(earlier: ProgressStatus, progress: ProgressStatus) -> Iterator[Event]:
    """Yield a new report on the open round, unless the round has only just opened."""
    outlook = round_outlook(progress)
    if outlook is None or progress.open_round == earlier.open_round:
        return
    if outlook.open_s >= RoundProgressed.min_interval_seconds:
        yield RoundProgressed.of(progress.round, outlook)


def _open_round(snapshot: Snapshot) -> tuple[int, int] | None:
    """Return the open round and the coordinator's attempt; None if no round is known to be open."""
    progress = _progress_of(snapshot)
    coordinator = snapshot.status.coordinator
    if snapshot.end is not None or not coordinator.ready:
        return None
    if progress.observed_time is None or not progress.round:
        return None
    last_exit = coordinator.last_exit
    if last_exit is not None and progress.observed_time <= last_exit.time:
        return None  # reported by its predecessor
    return progress.round, coordinator.attempt


def _closed(closed: RecentRound) -> RoundClosed:
    return RoundClosed(
        round=closed.round,
        outcome=Outcome.QUORUM if closed.late else Outcome.FULL,
        accepted=closed.accepted,
        required=closed.required,
        stragglers=closed.late,
        duration_s=number(closed.seconds) or 0.0,
    )


def evaluation(
    version: int, metrics: tuple[MetricValue, ...], best: BestRound | None
) -> VersionEvaluated:
    """Return the event for metrics of the status, which lists the main metric first."""
    fields: dict[str, Any] = {"main_metric": metrics[0].name}
    if best is not None:
        fields = {"main_metric": best.metric, "best_version": best.round}
    return VersionEvaluated(version=version, metrics=metric_values(metrics), **fields)


def _quorum(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    quorum = after.status.quorum
    was_lost_since = None if before is None else before.status.quorum.lost_since
    if after.end is not None or quorum.lost_since == was_lost_since:
        return
    met = after.condition("QuorumMet")
    if quorum.lost_since is not None:
        yield QuorumLost(time=quorum.lost_since, live=quorum.present, required=quorum.required)
    elif was_lost_since is not None and met is not None:
        yield QuorumRegained(lost_s=(met.last_transition_time - was_lost_since).total_seconds())


def _status(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    """Yield a change of the job's state, and new problems of the job that the state omits."""
    if after.end is not None:
        return
    state = _state_of(after)
    old_state = {} if before is None else _state_of(before)
    if state != old_state:
        # A new phase or reason gets a line of its own. New words for the same one do not.
        is_reworded = all(state[key] == old_state.get(key) for key in ("phase", "reason"))
        kind = JobMessage if is_reworded else JobStatus
        yield kind(**state, round_open=_open_round(after) is not None)

    old_problems = () if before is None else before.status.problems
    shown = {problem.reason for problem in old_problems} | {state["reason"]}
    for problem in after.status.problems:
        if problem.role is None and problem.reason not in shown:
            yield JobEvent(type="Warning", reason=problem.reason, message=problem.message)


def _state_of(snapshot: Snapshot) -> dict[str, Any]:
    """Return the phase of a job, and the reason and the message that describe it best."""
    status = snapshot.status
    phase = status.phase or "Pending"
    # While all is well, the status has no reason of its own.
    source = status if status.reason else snapshot.condition("QuorumMet")
    if source is None:
        return {"phase": phase, "reason": "NotSeen", "message": "no operator has processed it yet"}
    return {"phase": phase, "reason": source.reason, "message": source.message}


def _end(before: Snapshot | None, after: Snapshot) -> Iterator[Event]:
    end = after.end
    if end is None or (before is not None and before.end is not None):
        return
    result = after.status.result
    if result is not None and result.metrics:
        yield evaluation(result.rounds, result.metrics, result.best)
    assert after.result is not None
    yield RunFinished(phase=after.result.phase, reason=end.reason, message=end.message)
