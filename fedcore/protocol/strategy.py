"""Messages between a coordinator and its strategy's process.

Tensors travel separately, as files.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

ORDER = "strategy_order"
"""Key of a checkpoint under which the engine passes a `StepOrder`."""
NOTES = "strategy"
"""Key of a stored checkpoint that has the resulting `RoundNotes`."""
CONTROL_PREFIX = "scaffold.control/"
"""Prefix of SCAFFOLD's control variates in requests, replies and the client state."""
GENERATION = "generation"
"""Key of a request's config that counts how often SCAFFOLD has reset its control variates."""
FILE_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,99}")
"""Names of result files."""
FLOWER_ENTRYPOINTS = "fedcore.integrations.flower."
"""Prefix of the entrypoints that run the Flower app in the job's folder."""


@dataclass(frozen=True, slots=True)
class StepOrder:
    """The input of one step of a strategy: the job's settings and a summary of the replies.

    Round 0 starts the strategy.
    """

    entrypoint: str = ""
    parameters: dict[str, str] = field(default_factory=dict)
    task_parameters: dict[str, str] = field(default_factory=dict)
    methods: tuple[str, ...] = ("train",)
    seed: int = 0
    rounds: int = 1
    client_count: int = 1
    refused_requests: dict[str, str] = field(default_factory=dict)
    """The error message for each kind of request that the job's options rule out, by its name in
    `fedcore.protocol.conflicts`."""
    timeout_seconds: float = 600.0
    has_sites: bool = False
    has_baselines: bool = False
    has_equal_weights: bool = False
    seed_secret: str = field(default="", repr=False)
    """For secret seeds (`fedcore.tasks.seeds`). The coordinator adds it to each message, and never
    stores it with a checkpoint."""
    round: int = 0
    renews_request: bool = False
    """Whether the round's update is already done, and only the next request is to be made again.
    ``metrics`` are then the strategy's."""
    samples: int = 0
    count: int = 0
    clients: tuple[int, ...] = ()
    absent: tuple[int, ...] = ()
    lost_state: tuple[int, ...] = ()
    client_samples: tuple[int, ...] = ()
    client_metrics: tuple[dict[str, float], ...] = ()
    metrics: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RoundNotes:
    """What a strategy tells the engine about the version that it has made, and the next round."""

    method: str = ""
    evaluate: bool = False
    clients: list[int] | None = None
    needs_all: bool = False
    metrics: dict[str, float] = field(default_factory=dict)
    config: str = "{}"
    """The request's config as JSON. It is reported only in a job with baselines, which repeat
    it."""
    done: str | None = None
    """The strategy's message, if this is the final model."""
