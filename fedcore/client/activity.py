"""A client's capabilities, and the progress of its current order."""

from __future__ import annotations

import math
import threading
from dataclasses import dataclass, field
from typing import NamedTuple

from fedcore.protocol.messages import HeartbeatReply, OrderKind
from fedcore.tasks.checkpoints import Checkpoints


class SavedProgress(NamedTuple):
    """How far a training had come at a checkpoint."""

    done: float = 0.0
    seconds: float = 0.0
    """The time of its training, in all processes."""


@dataclass(slots=True)
class Activity:
    """The worker's current order. The main thread and the heartbeat thread share it."""

    round: int | None
    """None for work that belongs to no round."""
    done: float = 0.0
    """Fraction of the work that is done, 0 to 1."""
    has_overshot: bool = False
    """Whether the task's last report was above 1."""
    train_limit_seconds: float = math.inf
    """See `fedcore.protocol.messages.HeartbeatReply.train_limit_seconds`."""
    is_hurried: bool = False
    """Whether partial work should end now, because the worker is about to be evicted."""
    superseded: threading.Event = field(default_factory=threading.Event)
    """Set when the result is no longer needed."""
    ended: threading.Event = field(default_factory=threading.Event)
    checkpoints: Checkpoints = field(default_factory=Checkpoints)
    checkpoint_requests: int = 0
    """How often a checkpoint has been asked for, because the worker is about to stop."""
    resumed: SavedProgress = field(default_factory=SavedProgress)
    """The checkpoint from which this process has gone on."""
    saved: SavedProgress = field(default_factory=SavedProgress)
    """The latest checkpoint."""

    def report(self, done: float) -> None:
        """Note the progress that the task reports."""
        self.done = min(max(done, 0.0), 1.0)
        self.has_overshot = done > 1 and not math.isclose(done, 1, rel_tol=1e-6)

    def follow(self, reply: HeartbeatReply) -> None:
        """Apply the coordinator's reply to a heartbeat."""
        if reply.superseded:
            self.superseded.set()
        if reply.train_limit_seconds is not None:
            self.train_limit_seconds = reply.train_limit_seconds


@dataclass(frozen=True, slots=True)
class Abilities:
    """The sample counts and order kinds that a worker registers with.

    The counts are 0 until the task has loaded its data.
    """

    samples: int = 0
    eval_samples: int = 0
    tasks: frozenset[OrderKind] = frozenset({OrderKind.INIT, OrderKind.TRAIN})
    fingerprint: str = ""
    private: bool = False
    agreed: dict[str, str] | None = None
    """See `fedcore.protocol.messages.Hello.agreed`."""
    settings: dict[str, str] | None = None
    """See `fedcore.protocol.messages.Hello.settings`."""
    samples_unknown: bool = False
    """See `fedcore.protocol.messages.Hello.samples_unknown`."""
    eval_samples_unknown: bool = False
    partial_work: bool = False
    """See `fedcore.protocol.messages.Hello.partial_work`."""
    batch_size: int = 1
    """Samples in a step, by which a site counts the rows behind an update. It is not sent."""
