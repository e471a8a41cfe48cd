"""Describe a job's disclosure level and protections, for ``fedcore validate`` and the reports."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.tasks.disclosure import job_disclosure

if TYPE_CHECKING:
    from fedcore.spec import Spec


def describe_disclosure(spec: Spec) -> list[str]:
    """Return sentences on what the job's outputs can show. Raises like `job_disclosure`."""
    disclosure = job_disclosure(spec)
    sentences = [f"Disclosure level: {disclosure}."]
    if disclosure.level == "noisy" and spec.workers.evaluators:
        sentences.append(
            "For workers that only evaluate, the level is aggregate: their metrics have no noise."
        )
    return sentences


def list_protections(spec: Spec, epsilon: float | None) -> dict[str, str]:
    """Return what protected a run's data, given the privacy budget that it has spent.

    Raises like `job_disclosure`.
    """
    masking = noise = "no"
    exception = "; not for the metrics of evaluators" if spec.workers.evaluators else ""
    if spec.masking is not None and not spec.only_evaluates:
        masking = f"yes, in sums of at least {spec.masking.minimum_cohort}{exception}"
        masking += (
            "; not for comparisons that sites chose to share" if spec.evaluation.baselines else ""
        )
    if (privacy := spec.privacy) is not None:
        spent = "" if epsilon is None else f" ({epsilon:.3g} spent)"
        noise = f"per {privacy.unit}, epsilon {privacy.epsilon:g}{spent}, delta {privacy.delta:g}"
        noise += (
            "; added by the coordinator, which has to be trusted" if spec.client_privacy else ""
        )
        noise += "; not for metrics" if privacy.reveal_metrics else exception
    disclosure = job_disclosure(spec)
    level = (
        f"{disclosure.level} "
        f"({'built-in analysis' if disclosure.is_built_in else 'declared by the author'})"
    )
    return {"secure aggregation": masking, "differential privacy": noise, "disclosure level": level}
