"""Sample the workers of a round, and replacements for those that drop out."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from fedcore.engine.round import Answered
from fedcore.engine.slots import suspended_slots
from fedcore.protocol.messages import OrderKind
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
    trainers = state.spec.workers.trainers
    if state.samples_workers:
        return shuffled_indexes(state.spec.seed, round_number, trainers)
    return range(trainers)


def sample_workers(state: SharedState, current: Round, now: float) -> list[Worker]:
    """Return the live workers to add to the round so that it reaches its sample size."""
    contributing = [
        index for index in current.participants if is_contributing(state, current, index)
    ]
    vacancies = state.sample_size - len(contributing)
    if vacancies <= 0:
        return []
    order = sampling_order(state, current.number)
    # After a restart, wait for the original sample instead of replacing it.
    if now < state.rejoin.until:
        order = islice(order, state.sample_size)
    return list(islice(available(state, current, order), vacancies))


def expects_return(state: SharedState, current: Round, now: float) -> bool:
    """Return whether a worker of the round's sample may still come back after a restart."""
    if now >= state.rejoin.until:
        return False
    sample = islice(sampling_order(state, current.number), state.sample_size)
    expected = state.rejoin.expected - state.given_up.keys() - suspended_slots(state.spec)
    return not expected.isdisjoint(sample)


def available(state: SharedState, current: Round, indexes: Iterable[int]) -> Iterator[Worker]:
    """Yield the workers at these indexes that are live, can train, and are not participants yet."""
    for index in indexes:
        if index in current.participants:
            continue
        worker = state.members.live_at(index)
        if worker is not None and OrderKind.TRAIN in worker.kinds:
            yield worker


def is_contributing(state: SharedState, current: Round, index: int) -> bool:
    """Return whether a worker is a participant that has delivered its update, or still may."""
    participant = current.participants.get(index)
    if participant is None:
        return False
    if participant.answered is None:
        return state.members.live_at(index) is not None
    return participant.answered is Answered.ACCEPTED
