"""``spec.workload``: how much each worker trains in a round."""

from __future__ import annotations

from typing import Any, Literal, Self

from pydantic import ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.protocol.work_terms import MAX_STEPS
from fedcore.spec.rules import broken_rule, rule, rules

_STEPS_OR_EPOCHS = "steps replaces epochs and minEpochs; remove those"


class Workload(Model):
    """How much each worker trains in a round."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.minEpochs) || self.minEpochs <= self.epochs",
                "minEpochs must not be greater than epochs",
            ),
            rule(
                "!has(self.steps) || self.epochs == 1.0 && !has(self.minEpochs)", _STEPS_OR_EPOCHS
            ),
        )
    )

    policy: Literal["fixed", "balanced"] = "fixed"
    """``fixed``: every worker trains ``epochs``, and a round waits for the slowest. ``balanced``:
    slow workers stop early, so that a round takes about as long as the median worker needs.
    Their updates get more weight in return."""
    epochs: float = Field(1.0, ge=0.01, le=1000)
    """Passes over a worker's data per round. Fractions are allowed."""
    min_epochs: float | None = Field(None, ge=0.01, le=1000)
    """Number of epochs before which ``balanced`` stops no worker. If unset, a tenth of ``epochs``.
    With secure aggregation, the default is half of ``epochs``, because updates from much less work
    would not hide the others."""
    steps: int | None = Field(None, ge=1, le=MAX_STEPS)
    """Optimizer steps per round, in place of ``epochs``. Each round continues where the last one
    has stopped in the shuffled data. It needs a ``TorchTask``, a trainer, or a script that uses
    ``fedcore.batches``."""
    proximal_mu: float = Field(0.0, ge=0, le=10**6)
    """If positive, use FedProx: each step adds the gradient of mu/2 times the squared distance from
    the global model. It works with ``TorchTask``, and with PyTorch scripts and trainers."""

    @property
    def is_balanced(self) -> bool:
        """Whether ``policy`` is ``balanced``."""
        return self.policy == "balanced"

    def amount(self, fraction: float) -> dict[str, Any]:
        """Return a fraction of a round's work as an event's ``epochs`` and ``steps``."""
        if self.steps is None:
            return {"epochs": fraction * self.epochs}
        return {"epochs": None, "steps": round(fraction * self.steps)}

    @model_validator(mode="after")
    def _check_one_unit(self) -> Self:
        if self.steps is not None and (self.epochs != 1 or self.min_epochs is not None):
            raise broken_rule("steps", _STEPS_OR_EPOCHS)
        return self

    @model_validator(mode="after")
    def _check_order(self) -> Self:
        if self.min_epochs is not None and self.min_epochs > self.epochs:
            raise broken_rule(
                "minEpochs",
                f"{self.min_epochs:g} is above epochs ({self.epochs:g}); "
                "allowed: minEpochs <= epochs",
            )
        return self
