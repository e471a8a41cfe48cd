"""``spec.workload``: how much each worker trains in a round."""

from __future__ import annotations

from typing import Literal, Self

from pydantic import ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.spec.rules import broken_rule, rule, rules


class Workload(Model):
    """How much each worker trains in a round."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.minEpochs) || self.minEpochs <= self.epochs",
                "minEpochs must not be greater than epochs",
            )
        )
    )

    policy: Literal["fixed", "balanced"] = "fixed"
    """``fixed``: every worker trains ``epochs``, and a round waits for the slowest. ``balanced``:
    slow workers stop early and scale up their updates, so that a round takes about as long as the
    median worker needs."""
    epochs: float = Field(1.0, ge=0.01, le=1000)
    """Passes over a worker's data per round. Fractions are allowed."""
    min_epochs: float | None = Field(None, ge=0.01, le=1000)
    """Number of epochs before which ``balanced`` stops no worker. If unset, a tenth of ``epochs``.
    With secure aggregation, the default is half of ``epochs``, because updates from much less work
    would not hide the others."""

    @model_validator(mode="after")
    def _check_order(self) -> Self:
        if self.min_epochs is not None and self.min_epochs > self.epochs:
            raise broken_rule(
                "minEpochs",
                f"{self.min_epochs:g} is above epochs ({self.epochs:g}); "
                "allowed: minEpochs <= epochs",
            )
        return self
