"""``spec.workload``: how much each worker trains in a round."""

from __future__ import annotations

from typing import Literal, Self

from pydantic import ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.spec.rules import DEPENDENT_DEFAULT, broken_rule, rule, rules


class Workload(Model):
    """How much each worker trains in a round."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "(has(self.minEpochs) ? self.minEpochs : 0.1) <= self.epochs"
                " && (!has(self.maxEpochs) || self.epochs <= self.maxEpochs)",
                "epochs must be between minEpochs and maxEpochs",
            )
        )
    )

    policy: Literal["aimd", "deadline", "fixed"] = "fixed"
    """``fixed``: ``epochs`` for all. ``aimd``: less after a late update, more after a timely one.
    ``deadline``: based on measured speed. The last two reduce a slow worker's influence on the
    model."""
    epochs: float = Field(1.0, ge=0.01, le=1000)
    """Passes over a worker's data per round. Fractions are allowed."""
    min_epochs: float = Field(0.1, ge=0.01, le=1000, json_schema_extra=DEPENDENT_DEFAULT)
    """Minimum number of epochs that a policy assigns. If unset, 0.1. With secure aggregation, the
    default is at least half of ``epochs``, because much smaller updates would not hide a large one,
    and ``epochs`` for a built-in analysis, which always reads all rows."""
    max_epochs: float | None = Field(None, ge=0.01, le=1000)
    """Maximum number of epochs that ``aimd`` or ``deadline`` assigns. If unset, ``epochs``."""

    @property
    def ceiling(self) -> float:
        """The effective ``maxEpochs``."""
        return self.epochs if self.max_epochs is None else self.max_epochs

    @property
    def longest(self) -> float:
        """The maximum number of epochs that the policy can assign in a round."""
        return self.epochs if self.policy == "fixed" else self.ceiling

    @model_validator(mode="after")
    def _check_order(self) -> Self:
        allowed = "allowed: minEpochs <= epochs <= maxEpochs"
        if self.min_epochs > self.epochs:
            # Point to a field that the author has written, not to a default.
            field = "minEpochs" if "min_epochs" in self.model_fields_set else "epochs"
            raise broken_rule(
                field,
                f"minEpochs ({self.min_epochs:g}) is above epochs ({self.epochs:g}); {allowed}",
            )
        if self.max_epochs is not None and self.epochs > self.max_epochs:
            raise broken_rule(
                "maxEpochs", f"{self.max_epochs:g} is below epochs ({self.epochs:g}); {allowed}"
            )
        return self
