"""``spec.privacy``: differential privacy."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from typing import Literal, Self

from pydantic import ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.protocol.messages import (
    MAX_EPSILON,
    MAX_METRICS,
)
from fedcore.protocol.privacy_delta import DEFAULT_DELTA, MAX_DELTA, MIN_DELTA
from fedcore.spec.field_types import Name
from fedcore.spec.rules import broken_rule, rule, rules


class PrivateMetric(Model):
    """A validation metric that is sent with noise."""

    model_config = ConfigDict(
        json_schema_extra=rules(rule("self.min < self.max", "min must be less than max"))
    )

    name: Name
    """Name of the metric in the task, such as ``accuracy`` or ``loss``."""
    min: float = Field(0.0, ge=-(10**12), le=10**12)
    """Each record's value is clipped to at least this."""
    max: float = Field(ge=-(10**12), le=10**12)
    """Each record's value is clipped to at most this. The noise is proportional to the width of the
    range."""

    @model_validator(mode="after")
    def _check_order(self) -> Self:
        if self.min >= self.max:
            raise broken_rule("max", f"{self.max:g} is not above min, which is {self.min:g}")
        return self


class Privacy(Model):
    """Differential privacy: noise ensures that the model reveals little about any single record,
    patient or client.
    """

    unit: Literal["record", "patient", "client"] = "record"
    """The unit of privacy. ``record``: one sample of one worker, which adds the noise itself.
    ``patient``: likewise, all of its samples that belong to one person. ``client``: all data of one
    worker or simulated client. The coordinator then adds the noise, and has to be trusted.
    """
    epsilon: float = Field(gt=0, le=MAX_EPSILON)
    """Each worker's or client's budget for the whole job; smaller is more private.

    The noise is calibrated from it and the rounds, and from epochs and batch size or from the
    fraction of clients that a round samples.
    """
    delta: float = Field(DEFAULT_DELTA, ge=MIN_DELTA, le=MAX_DELTA)
    """The delta of (epsilon, delta)-differential privacy. Choose it well below 1/n for a worker
    with n samples, or a job with n clients."""
    clip: float = Field(1.0, ge=1e-6, le=1e6)
    """Clipping norm: the maximum L2 norm of a per-sample gradient or, with the unit ``client``, of
    a client's delta in one round."""
    metrics: tuple[PrivateMetric, ...] = Field(
        (),
        max_length=MAX_METRICS,
        strict=False,
        json_schema_extra={"x-kubernetes-list-map-keys": ["name"]},
    )
    """Validation metrics that workers send with noise, within the same budget. By default, they
    send none."""
    reveal_metrics: bool = False
    """With the unit ``client``: evaluate the global model on the workers' validation data.

    No noise is added to these metrics, so validation records are not protected.
    """

    @model_validator(mode="after")
    def _check_metric_names(self) -> Self:
        names = {metric.name for metric in self.metrics}
        if len(names) < len(self.metrics):
            raise broken_rule("metrics", "a name appears twice; remove one of the entries")
        return self
