"""Let a script that has been loading enter the job at the start of a round.

A script that counts steps has to be started again after an update that does not count. If it then
begins in the middle of a round that has a time limit, it is late once more, and so on for good. So
it sits out the rest of such a round, unless the round needs it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine.sampling import is_contributing

if TYPE_CHECKING:
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.spec import Spec

_MAX_USUAL_ROUNDS = 2
"""A round that has no quorum after this many times its usual length takes any worker."""


class LateStarts:
    """Decides which workers get no order in the open round."""

    def __init__(self) -> None:
        self._failed: set[int] = set()
        """Indexes of the workers whose last order came after its round's start, and was in vain."""

    def note_closed(self, closed: Round) -> None:
        """Note who has started late in a round, and has not counted."""
        for index, participant in closed.participants.items():
            # It may still be loading.
            if participant.sent_at is None and not participant.sits_out:
                continue
            is_late = participant.sent_at is not None and participant.sent_at > closed.opened_at
            if is_late and index not in closed.counted:
                self._failed.add(index)
            else:
                self._failed.discard(index)

    def should_sit_out(self, state: SharedState, current: Round, index: int, now: float) -> bool:
        """Return whether a participant that asks for its order had better wait for the next."""
        if not _restarts_when_late(state.spec) or now == current.opened_at:
            return False
        # It may have a checkpoint or a finished update of this round.
        participant = current.participants[index]
        if participant.sent_at is not None or participant.is_order_repeated:
            return False
        return self._is_too_late(state, current, index, now) and _has_enough(state, current, now)

    def _is_too_late(self, state: SharedState, current: Round, index: int, now: float) -> bool:
        """Return whether the round would probably close before the worker's update arrives."""
        quorum = state.spec.quorum
        # Without a limit, a round waits for a worker that is merely slow.
        if quorum.grace_seconds is None and quorum.round_timeout_seconds is None:
            return False
        if index in self._failed:
            return True
        # All workers take equally many steps, so it would end about as late as it begins.
        has_missed_last = state.closed is not None and index not in state.closed.counted
        if has_missed_last and quorum.grace_seconds is not None:
            return now - current.opened_at > quorum.grace_seconds
        return False


def _restarts_when_late(spec: Spec) -> bool:
    """Return whether the workers run a script whose rounds end within its epochs."""
    has_whole_epochs = spec.workload.steps is None and spec.workload.epochs % 1 == 0
    return spec.task.script is not None and not has_whole_epochs


def _has_enough(state: SharedState, current: Round, now: float) -> bool:
    """Return whether the workers that have begun are enough to close the round."""
    if current.quorum_at is not None:
        return True
    # One of them may be hung.
    usual_seconds = state.patience.usual_round_seconds(state.spec)
    if now - current.opened_at > _MAX_USUAL_ROUNDS * usual_seconds:
        return False
    training = [
        index
        for index, participant in current.participants.items()
        if participant.sent_at is not None and is_contributing(state, current, index)
    ]
    return len(training) >= state.required
