"""Say how far a round is, for whom it waits, and how long it will take.

This is only for display. It decides nothing about the round.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine.absentees import awaited_absentees
from fedcore.engine.round import Answered
from fedcore.engine.state import Stage, rounded, rounded_or_none
from fedcore.protocol.progress_response import MAX_AWAITED, RoundOutlook, WorkerProgress
from fedcore.protocol.run_files import worker_name

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.engine.round import Participant, Round
    from fedcore.engine.state import SharedState


def round_outlook(state: SharedState, now: float) -> RoundOutlook | None:
    """Return the outlook of the round that is collecting updates; None if there is none."""
    current = state.round
    if current is None or state.stage is not Stage.OPEN:
        return None
    workers = worker_progress(state, now)
    awaited = [worker for worker in workers if worker.awaited]
    # Lost workers come first, and then those that are furthest behind.
    awaited.sort(key=lambda worker: (not worker.lost, worker.done))
    total_done = sum(worker.done for worker in workers)
    return RoundOutlook(
        open_s=rounded(now - current.opened_at),
        done=rounded(total_done / max(len(workers), 1)),
        left_s=rounded_or_none(_round_seconds_left(state, current, awaited, now)),
        awaited=len(awaited),
        workers=awaited[:MAX_AWAITED],
    )


def worker_progress(state: SharedState, now: float) -> list[WorkerProgress]:
    """Return the progress of each participant of the open round, or else of the last one."""
    current = state.round or state.closed
    if current is None:
        return []
    absentees = awaited_absentees(state, now)
    workers = []
    for index, participant in current.participants.items():
        is_lost = state.members.live_at(index) is None
        is_awaited = _is_awaited(state, current, index)
        # With its quorum, the round waits for a lost worker only as long as the patience lasts.
        if is_lost and current.quorum_at is not None:
            is_awaited = index in absentees
        seconds_left = None
        if participant.answered is Answered.ACCEPTED:
            seconds_left = 0.0
        elif is_awaited and not is_lost:
            seconds_left = _worker_seconds_left(state, current, index, now)
        workers.append(
            WorkerProgress(
                worker=state.members.names.get(index, worker_name(index)),
                done=rounded(_fraction_done(state, participant)),
                left_s=rounded_or_none(seconds_left),
                awaited=is_awaited,
                lost=is_lost,
            )
        )
    return workers


def _shows_reports(state: SharedState) -> bool:
    """Return whether the progress that each worker reports, as a fraction, may be shown.

    Client-level privacy publishes nothing about a single client. In a simulation, the fractions
    would also reveal how many clients were sampled.
    """
    return state.traits.shows_single_workers


def _fraction_done(state: SharedState, participant: Participant) -> float:
    """Return how much of its planned work a participant has done."""
    if participant.answered is Answered.ACCEPTED:
        return 1.0
    if not _shows_reports(state):
        return 0.0
    return min(participant.done / participant.plan.fraction, 1.0)


def _is_awaited(state: SharedState, current: Round, index: int) -> bool:
    """Return whether a participant is among those that keep the round open."""
    participant = current.participants[index]
    if state.stage is not Stage.OPEN or participant.answered is not None:
        return False
    # A worker that has failed for good, or was removed by scaling down, will not answer.
    if index in state.given_up or index >= state.spec.workers.replicas:
        return False
    lacks_quorum = current.quorum_at is None
    return participant.waited_for or lacks_quorum


def _worker_seconds_left(
    state: SharedState, current: Round, index: int, now: float
) -> float | None:
    """Estimate the time until a live participant has trained; None if nothing suggests one."""
    participant = current.participants[index]
    seconds = None
    if _shows_reports(state):
        seconds = participant.rate.seconds_until(participant.plan.fraction, now)
    if seconds is None:
        seconds = _seconds_left_by_last_round(state, current, index, now)

    # Under the policy `balanced`, a worker that knows its time limit stops there.
    limit = current.train_limit(index)
    if seconds is None or limit is None or participant.sent_at is None:
        return seconds
    if not participant.knows_limit:
        return seconds
    until_limit = participant.sent_at + limit - now
    # One that is past its limit has to train on to its minimum, or to the end of its epoch.
    return min(seconds, until_limit) if until_limit > 0 else seconds


def _seconds_left_by_last_round(
    state: SharedState, current: Round, index: int, now: float
) -> float | None:
    """Estimate the time left from a worker's last round trip, for want of a rate."""
    participant = current.participants[index]
    earlier = None if state.closed is None else state.closed.participants.get(index)
    if earlier is None or earlier.trip_seconds is None or participant.sent_at is None:
        return None
    by_the_clock = earlier.trip_seconds - (now - participant.sent_at)
    # It is taking longer than last time, so that round is no guide.
    if by_the_clock < 0:
        return None
    # A worker that has gone on from a checkpoint is ahead of the clock.
    by_the_work = earlier.trip_seconds * (1 - _fraction_done(state, participant))
    return min(by_the_clock, by_the_work)


def _round_seconds_left(
    state: SharedState, current: Round, awaited: Sequence[WorkerProgress], now: float
) -> float | None:
    """Estimate when the round has the updates of its live workers, or stops waiting for them."""
    # 1. Every live worker needs an estimate. Nobody knows when a lost one returns.
    live = [worker for worker in awaited if not worker.lost]
    estimates = sorted(worker.left_s for worker in live if worker.left_s is not None)
    if not live or len(estimates) < len(live):
        return None

    # 2. The round lasts at least until it has its quorum.
    lacking = state.required - current.accepted
    if lacking > len(estimates):
        return None
    until_quorum = estimates[lacking - 1] if lacking > 0 else 0.0

    # 3. It then waits for the slowest worker, unless the job has set a limit.
    quorum = state.spec.quorum
    seconds = estimates[-1]
    if quorum.grace_seconds is not None:
        quorum_at = now + until_quorum if current.quorum_at is None else current.quorum_at
        seconds = min(seconds, quorum_at + quorum.grace_seconds - now)
    if quorum.round_timeout_seconds is not None:
        seconds = min(seconds, state.remaining_seconds(now))
    return max(seconds, until_quorum)
