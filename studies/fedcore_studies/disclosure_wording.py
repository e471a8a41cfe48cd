"""Describe a job's disclosure level and protections, for ``fedcore validate`` and the reports."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.reporting.protections import describe_masking, describe_noise
from fedcore_studies.disclosure_level import job_disclosure

if TYPE_CHECKING:
    from fedcore.runs.summary import RunSummary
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


def list_protections(spec: Spec, summary: RunSummary | None) -> dict[str, str]:
    """Return what protected a run's data, given the privacy budget that it has spent.

    Raises like `job_disclosure`.
    """
    disclosure = job_disclosure(spec)
    origin = "built-in analysis" if disclosure.is_built_in else "declared by the author"
    return {
        "secure aggregation": describe_masking(spec),
        "differential privacy": describe_noise(spec, summary),
        "disclosure level": f"{disclosure.level} ({origin})",
    }
