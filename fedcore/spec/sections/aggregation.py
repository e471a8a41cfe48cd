"""``spec.aggregation``: how updates are combined."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import AfterValidator, ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.aggregation.algorithms import ALGORITHMS, SERVER_OPTIMIZERS
from fedcore.aggregation.rule import AggregationRule
from fedcore.spec.field_types import Name, ServerOptimizerName
from fedcore.spec.literals import ShortParameter
from fedcore.spec.rules import broken_rule, broken_rules, rule, rules

_ELSEWHERE = {
    "fedprox": "spec.workload.proximalMu, for example to 0.01",
    "scaffold": "spec.strategy.entrypoint to fedcore.strategy:Scaffold",
    "diloco": "spec.aggregation.serverOptimizer to nesterov",
    **{name: f"spec.aggregation.serverOptimizer to {name}" for name in SERVER_OPTIMIZERS},
}
"""The well-known algorithms that another field turns on."""


def _check_algorithm(value: str) -> str:
    if value.lower() in _ELSEWHERE:
        raise ValueError(f"for {value}, remove this field and set {_ELSEWHERE[value.lower()]}")
    if value not in ALGORITHMS:
        raise ValueError(f'unknown algorithm "{value}"; allowed: {", ".join(ALGORITHMS)}')
    return value


class Aggregation(Model):
    """How updates are aggregated into the next global model."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.clipNorm) || !has(self.maxNorm) || self.clipNorm <= self.maxNorm",
                "clipNorm must not be greater than maxNorm",
            ),
        )
    )

    algorithm: Annotated[str, AfterValidator(_check_algorithm)] = Field(
        "fedavg", json_schema_extra={"enum": [*ALGORITHMS]}
    )
    """``fedavg``: the weighted mean of the updates. ``trimmedmean``: the mean without
    the smallest and largest values, which is robust to a few bad updates. ``median``: the median
    of each value, which is robust to any minority of them. The result does not depend on the order
    of arrival.
    """
    weighting: Literal["samples", "equal"] = "samples"
    """The weight of an update in the mean, also with a strategy: its number of samples, or 1.
    Metrics are weighted by samples either way. Algorithms other than ``fedavg``, and client-level
    privacy, always use equal weights."""
    server_optimizer: ServerOptimizerName | None = None
    """Optimizer that steps from the global model towards the result of ``algorithm``. Without one,
    that result is the next model."""
    parameters: dict[Name, ShortParameter] = Field({}, max_length=16)
    """Parameters of the algorithm and of the server optimizer. ``trimmedmean`` has ``trim``, the
    fraction dropped at each end (default 0.2), and ``group``, the number of updates that are
    averaged first (2). ``fedavgm`` has ``learningRate`` (1) and ``momentum`` (0.9), and so does
    ``nesterov`` (0.7 and 0.9). The adaptive optimizers have ``learningRate`` (0.01), ``beta1``
    (0.9; 0 for ``fedadagrad``), ``beta2`` (0.99; not for ``fedadagrad``) and ``tau`` (0.001).
    """
    max_norm: float | None = Field(None, ge=0, allow_inf_nan=False)
    """Maximum L2 norm of an update's delta from the global model, over all trained tensors. A
    larger update is rejected with the reason ``norm``. By default, a value is rejected only if it
    is 2**100 times larger than both 1 and every value of its tensor in the global model.
    """
    clip_norm: float | None = Field(None, ge=1e-9, allow_inf_nan=False)
    """Clip each delta to this L2 norm, so that a larger update still counts."""

    @property
    def has_equal_weights(self) -> bool:
        """Whether ``weighting`` is ``equal``."""
        return self.weighting == "equal"

    @property
    def rule(self) -> AggregationRule:
        """The algorithm, followed by the server optimizer if there is one."""
        optimizer = (
            None if self.server_optimizer is None else SERVER_OPTIMIZERS[self.server_optimizer]
        )
        return AggregationRule(ALGORITHMS[self.algorithm], optimizer, self.parameters)

    @model_validator(mode="after")
    def _check_norms(self) -> Self:
        if self.clip_norm is None or self.max_norm is None:
            return self
        if self.clip_norm > self.max_norm:
            raise broken_rule(
                "clipNorm",
                f"{self.clip_norm:g} is above maxNorm ({self.max_norm:g}), "
                "so each clipped update would be rejected",
            )
        return self

    @model_validator(mode="after")
    def _check_parameters(self) -> Self:
        messages = self.rule.check_parameters()
        if messages:
            raise broken_rules([("parameters", message) for message in messages])
        return self
