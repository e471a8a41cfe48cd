"""``spec.quorum``. `fedcore.spec.quorum` computes the numbers of workers that follow from it."""

from __future__ import annotations

from typing import Self

from pydantic import ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.spec.field_types import WEEK_SECONDS
from fedcore.spec.rules import DEPENDENT_DEFAULT, broken_rule, rule, rules

_LOSS_GRACE_SECONDS = 900
_TIMEOUT_SECONDS = 600


class Quorum(Model):
    """Number of updates that a round needs, and how long it waits for them."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.graceSeconds) || self.graceSeconds <= (has(self.roundTimeoutSeconds) "
                f"? self.roundTimeoutSeconds : {_TIMEOUT_SECONDS})",
                "graceSeconds must not be greater than roundTimeoutSeconds",
            ),
            rule(
                "!has(self.workersPerRound) || self.minWorkers <= self.workersPerRound",
                "minWorkers must not be greater than workersPerRound",
            ),
        )
    )

    percent: int = Field(75, ge=1, le=100, json_schema_extra=DEPENDENT_DEFAULT)
    """Percentage of the selected workers whose updates a round needs, rounded up. If unset, 75.
    With secure aggregation, the default is raised to what the protocol needs, and to 100 in a job
    with up to four sites."""
    min_workers: int = Field(1, ge=1, le=1000)
    """Minimum number of updates, regardless of ``percent``."""
    grace_seconds: int | None = Field(None, ge=0, le=3600)
    """Time that a round waits for the remaining workers after reaching its quorum.

    If unset, it waits for all live workers until ``roundTimeoutSeconds``. A worker that has missed
    that limit and is still busy gets a quarter of the time to quorum, at least 1 s. A lost worker
    is waited for once, for as long as a round usually takes.
    """
    round_timeout_seconds: int | None = Field(None, ge=1, le=WEEK_SECONDS)
    """Time limit for a round. If there is no quorum by then, the round continues and
    ``lossGracePeriodSeconds`` starts counting.

    If unset, 600, which is extended while a worker is still training or transferring weights, or
    the round waits for a lost one; but for at most a day without any progress.
    """
    loss_grace_period_seconds: int | None = Field(None, ge=0, le=WEEK_SECONDS)
    """Time without a quorum after which the job fails with QuorumLost. 0 means no limit. If unset,
    900 or the usual length of a round, whichever is longer; or a week in a job with sites."""
    workers_per_round: int | None = Field(None, ge=1, le=1000)
    """Number of workers that each round samples at random. A worker that drops out is replaced. If
    unset, all workers are selected."""

    @property
    def timeout_seconds(self) -> int:
        """``roundTimeoutSeconds``, or its default."""
        return self.round_timeout_seconds or _TIMEOUT_SECONDS

    @property
    def least_loss_grace_seconds(self) -> int:
        """``lossGracePeriodSeconds``, or its default for short rounds."""
        if self.loss_grace_period_seconds is None:
            return _LOSS_GRACE_SECONDS
        return self.loss_grace_period_seconds

    @model_validator(mode="after")
    def _check_grace(self) -> Self:
        timeout = self.timeout_seconds
        if self.grace_seconds is not None and self.grace_seconds > timeout:
            raise broken_rule(
                "graceSeconds",
                f"{self.grace_seconds} is above roundTimeoutSeconds ({timeout}); "
                "allowed: graceSeconds <= roundTimeoutSeconds",
            )
        return self
