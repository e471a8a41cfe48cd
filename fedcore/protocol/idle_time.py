"""What the workers of a job wait for, if they spend much of their time without training."""

from __future__ import annotations

from enum import StrEnum

from pydantic import BaseModel, ConfigDict, Field


class IdleCause(StrEnum):
    """What keeps workers from training."""

    LINK = "link"
    EVALUATION = "evaluation"
    WORKER_DISK = "worker_disk"
    """A worker loads the model, or saves and encodes its update."""
    SLOW_WORKER = "slow_worker"
    LOST_WORKER = "lost_worker"
    COORDINATOR_DISK = "coordinator_disk"
    AGGREGATION = "aggregation"
    """The coordinator or the job's strategy computes the next model."""


class IdleTime(BaseModel):
    """How much of the rounds' time the workers do not train, and the largest cause."""

    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=True)

    percent: int = Field(ge=0, le=100)
    cause: IdleCause
    cause_percent: int = Field(ge=0, le=100)
    """The cause's share of the rounds' time."""
    worker: str = ""
    """The worker at which the cause has cost the most time, if it lies with workers."""
    could_compress: bool = False
    """Whether a new job could turn on ``transport.compression``."""
