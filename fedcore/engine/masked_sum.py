"""The second half of a masked round: its members add up their updates, and open the sum (`fedcore.secure_aggregation`).

In the first half the round is open, and workers send keys when they have trained. Then the engine begins a `MaskedSum`, which goes through
these steps. When one is done, all members get the task of the next.

======= ==================================================== ===================================================================
step    done                                                 if members are lost
======= ==================================================== ===================================================================
SHARE   when all have sent their boxes                       the round is open again; nobody has to train again
UPLOAD  when all updates are there, or enough and no more    as above, if there are too few
        are expected
(hold)  when the sum is on disk with the list of those that  after a restart the coordinator goes on with the same list, because
        count                                                members sign one for each round
AGREE   when enough members have signed the list             waits for them to come back
OPEN    when enough members have sent their shares           as above
======= ==================================================== ===================================================================
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING

from fedcore.secure_aggregation.cohort import SumCohort  # noqa: TC001 - pydantic reads the annotations
from fedcore.wire.protocol import SumOrder, SumStep

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.wire.protocol import SumAnswer


class SumProgress(Enum):
    """What follows from the answers so far."""

    WAITS = auto()
    NEEDS_NEW_KEYS = auto()
    """The members that are left have to begin again."""
    IS_COMPLETE = auto()
    """All updates that count are in the sum, which has to be made durable."""
    IS_OPEN = auto()
    CANNOT_BE_OPENED = auto()
    """Too many members have lost their keys."""


@dataclass(slots=True)
class MaskedSum:
    """The state of a masked sum. All but the uploads can be made durable."""

    cohort: SumCohort
    boxes: dict[int, dict[int, str]] = field(default_factory=dict)
    """By index of the sender, then of the receiver."""
    uploaded: list[int] = field(default_factory=list)
    unable: list[int] = field(default_factory=list)
    """Members that have lost what the current step needs."""
    counted: tuple[int, ...] = ()
    """Members whose updates are in the sum, once that is fixed."""
    held: bool = False
    """Whether the sum is on disk."""
    signatures: dict[int, str] = field(default_factory=dict)
    shares: dict[int, dict[int, str]] = field(default_factory=dict)

    @property
    def step(self) -> SumStep:
        """What members do now."""
        if len(self.boxes) < len(self.cohort.members):
            return SumStep.SHARE
        if not self.counted:
            return SumStep.UPLOAD
        return SumStep.AGREE if len(self.signatures) < self.cohort.threshold else SumStep.OPEN

    @property
    def _answered(self) -> Collection[int]:
        answers = {SumStep.SHARE: self.boxes, SumStep.UPLOAD: self.uploaded, SumStep.AGREE: self.signatures, SumStep.OPEN: self.shares}
        return answers[self.step]

    @property
    def missing(self) -> set[int]:
        """Members that the current step still waits for."""
        return self.cohort.by_index.keys() - set(self._answered) - set(self.unable)

    def order(self, index: int) -> SumOrder | None:
        """Return what this worker has to do now, if anything."""
        if index not in self.missing or (self.counted and not self.held):
            return None
        step = self.step
        boxes = {sender: boxes[index] for sender, boxes in self.boxes.items() if index in boxes}
        return SumOrder(
            step=step,
            cohort=self.cohort,
            boxes=boxes if step in {SumStep.UPLOAD, SumStep.OPEN} else {},
            counted=self.counted,
            signatures=self.signatures if step is SumStep.OPEN else {},
        )

    def take(self, index: int, answer: SumAnswer) -> bool:
        """Take the answer of a member; return whether the next step begins. An answer to another step is ignored."""
        step = self.step
        if index in self.missing:
            if answer.unable:
                self.unable.append(index)
            elif step is SumStep.SHARE and answer.boxes is not None:
                self.boxes[index] = answer.boxes
            elif step is SumStep.AGREE and answer.signature is not None:
                self.signatures[index] = answer.signature
            elif step is SumStep.OPEN and answer.shares is not None:
                self.shares[index] = answer.shares
        return self._is_over(step)

    def add_upload(self, index: int) -> None:
        """Note that the masked update of a member is in the sum."""
        self.uploaded.append(index)

    def reject_upload(self, index: int) -> bool:
        """Wait no longer for a member whose masked update was rejected; return whether it was waited for."""
        awaited = self.step is SumStep.UPLOAD and index in self.missing
        if awaited:
            self.unable.append(index)
        return awaited

    def fix(self) -> None:
        """Fix the list of the members that count."""
        self.counted = tuple(sorted(self.uploaded))
        self.unable.clear()

    def _is_over(self, step: SumStep) -> bool:
        if self.step is step:
            return False
        self.unable.clear()  # who has lost its update may still have its keys
        return True

    def progress(self, live: Collection[int], required: int, *, in_time: bool) -> SumProgress:
        """Return what follows now.

        Parameters
        ----------
        live : collection of int
            Indexes of the live workers.
        required : int
            Number of updates that the round needs.
        in_time : bool
            Whether to wait for live members although there are enough updates.
        """
        expected = self.missing & set(live)
        match self.step:
            case SumStep.SHARE:
                return SumProgress.WAITS if expected == self.missing and not self.unable else SumProgress.NEEDS_NEW_KEYS
            case SumStep.UPLOAD if len(self.uploaded) >= required:
                return SumProgress.WAITS if expected and in_time else SumProgress.IS_COMPLETE
            case SumStep.UPLOAD:
                return SumProgress.WAITS if len(self.uploaded) + len(expected) >= required else SumProgress.NEEDS_NEW_KEYS
            case _ if len(self.shares) >= self.cohort.threshold:
                return SumProgress.IS_OPEN
            case _:
                able = len(self.cohort.members) - len(self.unable)
                return SumProgress.WAITS if able >= self.cohort.threshold else SumProgress.CANNOT_BE_OPENED
