"""Quorum: when a round closes, and how long a job may continue without enough workers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedcore.protocol.reasons import Outcome

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.spec import Quorum


GRACE_SHARE = 0.25
GRACE_FLOOR_SECONDS = 1.0


def grace_seconds(quorum: Quorum, quorum_took_seconds: float) -> float:
    """Return how long a round waits for the other updates after it has reached its quorum.

    The default is a quarter of the time that it took to reach the quorum, and at least a second. It
    matters only for a worker that may be hung, because the others get longer: see
    `closing_outcome`.
    """
    if quorum.grace_seconds is not None:
        return float(quorum.grace_seconds)
    return max(GRACE_FLOOR_SECONDS, GRACE_SHARE * quorum_took_seconds)


def closing_outcome(
    current: Round, live: Iterable[Worker], now: float, *, allows_long_grace: bool
) -> Outcome | None:
    """Return the outcome if a round that has its quorum can close now, or None if it stays open.

    It waits for the other live participants until the grace period is over. With
    ``allows_long_grace``, it keeps waiting for all but those that may be hung, because a slow
    worker would otherwise miss every round.
    """
    is_grace_over = current.grace_ends_at is not None and now >= current.grace_ends_at
    for worker in live:
        participant = current.participants.get(worker.index)
        # Only a participant that is waited for and has not answered can keep the round open.
        if participant is None or participant.answered is not None or not participant.waited_for:
            continue
        if participant.sits_out:
            continue
        if not is_grace_over:
            return None
        if participant.has_long_grace and allows_long_grace:
            return None
    if current.accepted == len(current.participants):
        return Outcome.FULL
    return Outcome.QUORUM


@dataclass(frozen=True, slots=True)
class QuorumState:
    """Whether the job has a quorum, and if not, since when.

    The quorum is lost if too few workers are live (``short``), or if a round's deadline passes
    without enough updates (``missed``). Recovering from a shortage clears both flags. Otherwise
    only a closed round clears ``missed``, so that workers that are live but never answer cannot
    keep a job running forever.
    """

    short: bool = False
    """Too few workers are live."""
    missed: bool = False
    """A deadline has passed."""
    since: float | None = None
    """When the quorum was lost, in engine time; None while it is met."""
    carried: float = 0.0
    """Seconds without a quorum before a restart of the coordinator."""

    @property
    def met(self) -> bool:
        """Whether there is a quorum."""
        return not (self.short or self.missed)

    def with_shortage(self, *, short: bool, now: float) -> QuorumState:
        """Return the new state, given whether too few workers are live now."""
        if short == self.short:
            return self
        if short:
            return _with_clock(replace(self, short=True), now)
        return QuorumState()

    def with_deadline_missed(self, now: float) -> QuorumState:
        """Return the state after a round deadline has passed without a quorum."""
        return _with_clock(replace(self, missed=True), now)

    def with_round_closed(self, now: float) -> QuorumState:
        """Return the state after a round has closed."""
        return _with_clock(replace(self, missed=False), now)

    def with_clock_restarted(self, now: float) -> QuorumState:
        """Return the state in which the time without a quorum counts from now."""
        return _with_clock(replace(self, since=None, carried=0.0), now)

    def lost_seconds(self, now: float) -> float:
        """Return how long the quorum has been lost; 0 while it is met."""
        return 0.0 if self.since is None else self.carried + now - self.since

    def lost_at(self, loss_grace_seconds: float) -> float | None:
        """Return when the job ends for lack of a quorum; None if it has one or waits forever."""
        if self.since is None or not loss_grace_seconds:
            return None
        return self.since + loss_grace_seconds - self.carried


def _with_clock(quorum: QuorumState, now: float) -> QuorumState:
    """Start the clock of a quorum that has just been lost, and reset that of one that is met."""
    if quorum.met:
        return QuorumState()
    if quorum.since is None:
        return replace(quorum, since=now)
    return quorum
