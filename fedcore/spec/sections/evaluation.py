"""``spec.evaluation``: the main metric, early stopping and baselines."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from typing import Literal, Self

from pydantic import ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.spec.field_types import Name
from fedcore.spec.main_metric import MODES
from fedcore.spec.rules import broken_rule, rule, rules


class Evaluation(Model):
    """When the global model is evaluated, which one is the best, and when training stops early."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "has(self.metric) || !(has(self.mode) || has(self.target) || has(self.patience))",
                "mode, target and patience need metric",
            ),
            rule(
                f"!has(self.metric) || has(self.mode) || self.metric in {[*MODES]}",
                "set mode to max or min for this metric",
            ),
            rule("has(self.patience) || !has(self.minDelta)", "minDelta needs patience"),
        )
    )

    every_rounds: int = Field(1, ge=0, le=10_000)
    """Evaluate the initial model, and then the global model every n rounds. 0 evaluates only the
    final model."""
    metric: Name | None = None
    """The main metric, such as ``roc_auc`` or ``test_accuracy``. The global model with its best
    value is kept as best.safetensors. If unset, ``accuracy`` or another well-known metric that the
    task reports.
    """
    mode: Literal["max", "min"] | None = None
    """Whether higher or lower values of ``metric`` are better. It may be omitted for ``loss`` and
    the names of the built-in metrics."""
    target: float | None = Field(None, allow_inf_nan=False)
    """Stop training when ``metric`` reaches this value."""
    patience: int | None = Field(None, ge=1, le=100_000)
    """Stop training after this many evaluations in a row without an improvement of ``metric``."""
    min_delta: float | None = Field(None, ge=0, allow_inf_nan=False)
    """For ``patience``, a change counts as an improvement only if it is larger than this. If unset,
    0."""
    baselines: bool = False
    """After the last round, each worker also trains alone for as many rounds and epochs, and
    evaluates both models on its own data. A simulation also trains on the pooled data, and
    evaluates each client's model on each client's data.
    """

    @model_validator(mode="after")
    def _check_fields(self) -> Self:
        """Check that each field that is set also has the fields on which it depends."""
        if self.metric is None:
            for field in ("mode", "target", "patience"):
                if getattr(self, field) is not None:
                    raise broken_rule(
                        field, "needs evaluation.metric, the name of the metric to which it applies"
                    )
        elif self.mode is None and self.metric not in MODES:
            raise broken_rule(
                "metric",
                f'it is unknown whether a higher "{self.metric}" is better; '
                "set evaluation.mode to max or min",
            )
        if self.min_delta is not None and self.patience is None:
            raise broken_rule(
                "minDelta", "applies only to evaluation.patience; set that, or remove this"
            )
        return self
