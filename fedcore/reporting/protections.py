"""Describe what protects a job's data, for its report."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count

if TYPE_CHECKING:
    from fedcore.runs.summary import RunSummary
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


def describe_noise(spec: Spec, summary: RunSummary | None) -> str:
    """Give the budget of differential privacy, what a run has spent of it, and its limits."""
    privacy = spec.privacy
    if privacy is None:
        return "no"
    spent = "" if summary is None else _describe_spending(summary)
    parts = [f"per {privacy.unit}, epsilon {privacy.epsilon:g}{spent}, delta {privacy.delta:g}"]
    if spec.client_privacy:
        parts.append("added by the coordinator, which has to be trusted")
    if privacy.reveal_metrics:
        parts.append("not for metrics")
    elif spec.workers.evaluators:
        parts.append(_NOT_FOR_EVALUATORS)
    if summary is not None and summary.epsilon_incomplete:
        parts.append("not for all the training of the start file")
    return "; ".join(parts)


def _describe_spending(summary: RunSummary) -> str:
    if summary.epsilon is None:
        return ""
    if summary.job_epsilon is None:
        return f" ({summary.epsilon:.3g} spent)"
    earlier = count(summary.earlier_runs, "earlier run")
    return f" ({summary.job_epsilon:.3g} spent, and {summary.epsilon:.3g} together with {earlier})"
