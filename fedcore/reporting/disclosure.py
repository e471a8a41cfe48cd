"""Describe a job's disclosure level, for ``fedcore validate`` and the report."""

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
        sentences.append("For workers that only evaluate, the level is aggregate: their metrics have no noise.")
    return sentences
