"""Describe what protects a job's data, for its report."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.spec import Spec

_NOT_FOR_EVALUATORS = "not for the metrics of evaluators"


def describe_masking(spec: Spec) -> str:
    """Say whether secure aggregation was used, and what it did not cover."""
    if spec.masking is None or spec.only_evaluates:
        return "no"
    parts = [f"yes, in sums of at least {spec.masking.minimum_cohort}"]
    if spec.workers.evaluators:
        parts.append(_NOT_FOR_EVALUATORS)
    if spec.evaluation.baselines:
        parts.append("not for comparisons that sites chose to share")
    return "; ".join(parts)


def describe_noise(spec: Spec, epsilon: float | None) -> str:
    """Give the budget of differential privacy, of which ``epsilon`` is spent, and its limits."""
    privacy = spec.privacy
    if privacy is None:
        return "no"
    spent = "" if epsilon is None else f" ({epsilon:.3g} spent)"
    parts = [f"per {privacy.unit}, epsilon {privacy.epsilon:g}{spent}, delta {privacy.delta:g}"]
    if spec.client_privacy:
        parts.append("added by the coordinator, which has to be trusted")
    if privacy.reveal_metrics:
        parts.append("not for metrics")
    elif spec.workers.evaluators:
        parts.append(_NOT_FOR_EVALUATORS)
    return "; ".join(parts)
