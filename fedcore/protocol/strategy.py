"""What a coordinator and the process of its strategy tell each other, besides files."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

ORDER, NOTES = "strategy_order", "strategy"
"""Keys of the `StepOrder` in the state that the engine wants stored with a global model, and of the `RoundNotes` in the stored state."""
FILE_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,99}")
"""Names of result files."""
DECLINED = "declined"
"""How the reason begins with which a worker declines a request for good."""


@dataclass(frozen=True, slots=True)
class StepOrder:
    """The job, and the round whose replies the strategy gets. Round 0 starts it."""

    entrypoint: str = ""
    parameters: dict[str, str] = field(default_factory=dict)
    task_parameters: dict[str, str] = field(default_factory=dict)
    methods: tuple[str, ...] = ("train",)
    seed: int = 0
    rounds: int = 1
    client_count: int = 1
    hides_replies: str = ""
    """Why the job cannot provide each reply, if it cannot."""
    timeout_seconds: float = 600.0
    has_sites: bool = False
    seed_secret: str = field(default="", repr=False)
    """For secret seeds (`fedcore.tasks.seeds`). The coordinator adds it to each message, and never stores it with a checkpoint."""
    round: int = 0
    samples: int = 0
    count: int = 0
    clients: tuple[int, ...] = ()
    client_samples: tuple[int, ...] = ()
    metrics: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RoundNotes:
    """What the engine has to know about a global model that a strategy has produced, and about the round that starts from it."""

    method: str = ""
    evaluate: bool = False
    clients: list[int] | None = None
    needs_all: bool = False
    metrics: dict[str, float] = field(default_factory=dict)
    done: str | None = None
    """The strategy's message, if this is the final model."""
