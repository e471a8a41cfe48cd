"""A round: its participants and their updates."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from fedcore.engine.progress_rate import ProgressRate
from fedcore.engine.workload import PlannedWork, training_limit
from fedcore.metrics.pooling import ClientMetrics, combine
from fedcore.protocol.causes import Decline, DeclineCause  # noqa: TC001 - pydantic reads the annotations

MAX_REJECTIONS = 2
"""After this many rejected updates, the round no longer waits for the worker."""


class Answered(StrEnum):
    """How a participant has answered its order."""

    ACCEPTED = "accepted"
    DECLINED = "declined"
    EXHAUSTED = "exhausted"
    """Its updates were rejected `MAX_REJECTIONS` times."""


@dataclass(slots=True)
class Participant:
    """The state of one worker in a round.

    If its order is sent again, it has the same plan.
    """

    waited_for: bool
    """Whether the round waits for this worker after reaching its quorum. False for one that joined
    late, or that was restarted too late (`fedcore.engine.patience`)."""
    has_long_grace: bool = False
    """Whether that wait lasts until the round's deadline. False for a worker that may be hung."""
    sits_out: bool = False
    """Whether it was denied its order for asking too late; see `fedcore.engine.late_starts`."""
    plan: PlannedWork = field(default_factory=PlannedWork)
    knows_limit: bool = False
    """Whether it has been told `Round.train_limit` since it got its order."""
    fraction: float = 1.0
    """The fraction of the full work behind its accepted update."""
    trip_seconds: float | None = None
    """The time from ``sent_at`` to the arrival of its accepted answer."""
    wait_seconds: float | None = None
    """The time from then until an exchange began, if there is one."""
    sent_at: float | None = None
    """When the order was last sent; None before that, and after a restart of the coordinator."""
    is_order_repeated: bool = False
    """Whether it may have had the order before, from this coordinator or the last one."""
    was_queued: bool = False
    """Whether ``trip_seconds`` may include a wait in the queue of a cluster."""
    done: float = 0.0
    """Fraction of the order that is done, as last reported."""
    rate: ProgressRate = field(default_factory=ProgressRate)
    """How fast ``done`` grows."""
    answered: Answered | None = None
    decline: Decline | None = None
    """Why it last declined. This stays set if it is asked again."""
    rejections: int = 0

    def note_progress(self, done: float, now: float) -> None:
        """Store the fraction of its order that it has done."""
        self.done = min(max(0.0, done), 1.0)  # in this order, NaN becomes 0
        self.rate.note(self.done, now)

    def has_resent(self, train_seconds: float) -> bool:
        """Return whether its accepted update was trained before the order was last sent.

        Such an update comes back in far less time than its training has taken.
        """
        if self.trip_seconds is None:
            return True
        return self.is_order_repeated and self.trip_seconds < train_seconds / 2

    def ask_again(self) -> None:
        """Let a worker that has declined, or whose updates were rejected, answer again."""
        if self.answered is not Answered.ACCEPTED:
            self.answered = None
            self.rejections = 0

    def reject(self) -> None:
        """Count a rejected update."""
        self.rejections += 1
        if self.rejections >= MAX_REJECTIONS:
            self.answered = Answered.EXHAUSTED


@dataclass(slots=True)
class Round:
    """The state of a round."""

    number: int
    base: str
    opened_at: float
    participants: dict[int, Participant] = field(default_factory=dict)
    counted: list[int] = field(default_factory=list)
    """Indexes of the workers with an accepted update, in order of arrival."""
    first_accepted_at: float | None = None
    quorum_at: float | None = None
    grace_ends_at: float | None = None
    """When the usual grace period ends; None before the quorum is reached."""
    median_train_seconds: float | None = None
    """In a balanced job: the median training time, once half of the participants have answered."""
    results: dict[int, ClientMetrics] = field(default_factory=dict)
    """Samples and training metrics of each accepted update, by index of the worker."""
    lost: int = 0
    """Number of workers that were lost during the round."""
    deadlines_missed: int = 0
    extension_seconds: float = 0.0
    """How far the deadline has been moved for workers that were still training, or were lost."""
    idle_extension_seconds: float = 0.0
    """The part of that since a worker has last come further."""
    furthest: dict[int, float] = field(default_factory=dict)
    """By index: the fraction of its order with which a worker has last come further."""
    stalled: set[int] = field(default_factory=set)
    """Indexes of the workers that were restarted in this round because their task hung."""
    evaluate_base: bool = False
    """Whether the participants evaluate the base before they train."""
    evaluations: dict[int, ClientMetrics] = field(default_factory=dict)
    """Validation metrics of the round's base, by index of the worker."""
    tests: dict[int, ClientMetrics] = field(default_factory=dict)
    """Test metrics of the round's base, by index of the evaluator."""
    pending_tests: set[int] = field(default_factory=set)
    """Indexes of the evaluators that have yet to answer."""

    @property
    def accepted(self) -> int:
        """Number of accepted updates."""
        return len(self.counted)

    @property
    def samples(self) -> int:
        """Samples of the accepted updates."""
        return sum(self.results[index].samples for index in self.counted)

    @property
    def training(self) -> ClientMetrics:
        """Training metrics of the accepted updates, weighted by samples."""
        return combine(self.results[index] for index in sorted(self.counted))

    def train_limit(self, index: int) -> float | None:
        """Return after how many seconds a worker should stop training; None without a limit."""
        if self.median_train_seconds is None or index not in self.participants:
            return None
        return training_limit(self.participants[index].plan, self.median_train_seconds)

    def is_for(self, number: int, base: str) -> bool:
        """Return whether this is the round that a worker means."""
        return number == self.number and base == self.base

    def declined_for(self, cause: DeclineCause) -> dict[int, Decline]:
        """Return the declines with this cause that still stand, by index of the worker."""
        declines = {}
        for index, participant in self.participants.items():
            if participant.answered is not Answered.DECLINED:
                continue
            assert participant.decline is not None
            if participant.decline.cause is cause:
                declines[index] = participant.decline
        return declines

    def accept(self, index: int, training: ClientMetrics, now: float) -> None:
        """Accept an update."""
        participant = self.participants[index]
        participant.answered = Answered.ACCEPTED
        self.counted.append(index)
        self.results[index] = training
        if self.first_accepted_at is None:
            self.first_accepted_at = now

    def withdraw(self, index: int) -> None:
        """Forget a worker's accepted answer, so that it is asked again."""
        self.participants[index].answered = None
        self.counted.remove(index)

    def note_exchange(self, now: float) -> None:
        """Note how long each worker has waited for the exchange that begins now."""
        for index in self.counted:
            participant = self.participants[index]
            if participant.sent_at is not None and participant.trip_seconds is not None:
                participant.wait_seconds = now - participant.sent_at - participant.trip_seconds

    def begin_again(self) -> None:
        """Forget the accepted updates, so that the round collects them again."""
        for index in self.counted:
            self.participants[index].answered = None
        self.counted.clear()
        self.forget_times()

    def forget_times(self) -> None:
        """Forget when the first update and the quorum arrived, and the grace period after it."""
        self.first_accepted_at = None
        self.quorum_at = None
        self.grace_ends_at = None
