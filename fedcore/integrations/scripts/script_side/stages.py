"""Where a script is in its loop, and how far it has come in the job."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from fedcore.tasks.local_round import Position


class LoopStage(Enum):
    """What a script is doing."""

    NEW = auto()
    WAITING = auto()  # it carries out the worker's commands
    BEFORE_BATCHES = auto()  # in an epoch; a script without `fedcore.batches` stays here
    IN_BATCHES = auto()
    AFTER_BATCHES = auto()
    AFTER_SYNC = auto()  # `fedcore.sync` has ended the epoch, but not the round
    REST_OF_EPOCH = auto()  # it has ended both, and the next global model has arrived
    FINISHED = auto()  # it has the final model, but has not left the loop yet
    LEFT = auto()

    @property
    def is_training(self) -> bool:
        """Whether an epoch has begun and not ended yet."""
        return self in {LoopStage.BEFORE_BATCHES, LoopStage.IN_BATCHES, LoopStage.AFTER_BATCHES}


@dataclass
class ScriptPosition(Position):
    """How far a script has come in the job. Updates that did not count are taken back."""

    rounds: int = 0
    """The rounds that it has ended."""
    skipped_epochs: int = 0
    """The epochs that the last round has left out, until the schedules have caught up."""
    first_batch: int = 0
    """Where the last epoch was cut short, and the next pass over unshuffled data begins."""
    first_step_of_epoch: int = 0
    data_order: bytes = b""
    """What has decided the order of the current epoch."""
    first_groups: tuple[int, ...] = ()
    """How many parameter groups each optimizer had when the current epoch began."""
    generators_before_peek: bytes = b""
    """If the next batch has already been fetched, to see whether a stream has ended: the state of
    the generators before that."""

    @property
    def is_within_epoch(self) -> bool:
        """Whether some batches of the current epoch are done."""
        return self.batch > 0
