"""The lost workers for which a stage waits. `fedcore.engine.patience` says for how long."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore.engine.round import Answered
from fedcore.engine.workload import PlannedWork, training_limit

if TYPE_CHECKING:
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState


def patience_for_round(state: SharedState, now: float) -> dict[int, float]:
    """Return until when the open round waits for each worker that was lost, whether back or not."""
    current = state.open_round
    if current is None:
        return {}
    deadlines = {}
    for index, deadline in state.patience_deadlines(now).items():
        end = min(deadline, _end_of_training_time(current, index))
        if now < end and _is_needed(state, current, index):
            deadlines[index] = end
    return deadlines


def awaited_absentees(state: SharedState, now: float) -> dict[int, float]:
    """Return until when the open round waits for each worker that is not back yet."""
    deadlines = patience_for_round(state, now)
    return {index: end for index, end in deadlines.items() if state.members.live_at(index) is None}


def awaited_outside_training(state: SharedState, index: int) -> float:
    """Return until when an evaluation or ``finish`` waits for a worker that is not live."""
    patience = state.patience
    if index in state.given_up or index in patience.withdrawn:
        return -math.inf
    end = patience.end_outside_training(state.spec, index)
    worker = state.members.at(index)
    if worker is None or not worker.preparing:
        return end
    # A new process has further time to load its data, and a wait in a queue uses up none of it.
    loaded_by = state.queues.limit_of(index, end, patience.loading_seconds(state.spec, index))
    return max(end, min(worker.silence_deadline, loaded_by))


def _is_needed(state: SharedState, current: Round, index: int) -> bool:
    """Return whether a worker still has something to contribute to the round."""
    participant = current.participants.get(index)
    if participant is None:
        return True  # it was lost before the round opened
    if index in current.stalled:
        return False
    if participant.answered is Answered.ACCEPTED:
        # With secure aggregation, that answer had only its keys, and its update is still to come.
        return state.traits.offers_keys_first
    return participant.answered is None


def _end_of_training_time(current: Round, index: int) -> float:
    """Return when the policy ``balanced`` would stop a worker; infinite if it would not."""
    limit = current.train_limit(index)
    if limit is None and current.median_train_seconds is not None:
        limit = training_limit(PlannedWork(), current.median_train_seconds)  # it has no plan yet
    return math.inf if limit is None else current.opened_at + limit
