"""Sample the workers of a round, and replacements for those that drop out."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from fedcore.engine.round import Answered
from fedcore.protocol.messages import TaskKind
from fedcore.protocol.seeds import shuffled_indexes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState


def sampling_order(state: SharedState, round_number: int) -> Iterable[int]:
    """Return the indexes of all declared workers in the order in which a round selects them."""
    if state.needed is not None:
        return state.needed
    replicas = state.spec.workers.trainers
    return (
        shuffled_indexes(state.spec.seed, round_number, replicas)
        if state.samples_workers
        else range(replicas)
    )


def sample_workers(state: SharedState, current: Round, now: float) -> list[Worker]:
    """Return the live workers to add to the round so that it reaches its sample size."""
    missing = state.sample_size - sum(
        is_contributing(state, current, index) for index in current.participants
    )
    if missing <= 0:
        return []
    order = sampling_order(state, current.number)
    # After a restart, wait for the original sample instead of replacing it.
    if now < state.rejoin_until:
        order = islice(order, state.sample_size)
    return list(islice(available(state, current, order), missing))


def available(state: SharedState, current: Round, indexes: Iterable[int]) -> Iterator[Worker]:
    """Yield the workers at these indexes that are live, can train, and are not participants yet."""
    known = (state.members.at(index) for index in indexes if index not in current.participants)
    return (
        worker
        for worker in known
        if worker is not None and worker.live and TaskKind.TRAIN in worker.kinds
    )


def is_contributing(state: SharedState, current: Round, index: int) -> bool:
    """Return whether a worker is a participant that has delivered its update, or still may."""
    participant, worker = current.participants.get(index), state.members.at(index)
    if participant is None:
        return False
    return participant.answered is Answered.ACCEPTED or (
        participant.answered is None and worker is not None and worker.live
    )
