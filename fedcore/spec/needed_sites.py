"""Which sites a job cannot do without. The hub and the operator share this."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.protocol.groups import FEW_SITES
from fedcore.spec.main_metric import TEST_PREFIX
from fedcore.spec.quorum import required

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from fedcore.spec import Spec

OTHER_SITES_SECONDS = 60.0
"""After a refusal, how long to wait for the other sites' answers. A steward may take days."""


def find_shortage(spec: Spec, present: Collection[str]) -> str:
    """Return why a job cannot run with only these sites and its own workers; empty if it can."""
    workers = spec.workers
    slots = set(workers.own_slots)
    for site in workers.sites:
        if site.name in present:
            slots.update(site.slots)
    trainers = {index for index in slots if index < workers.trainers}
    validators = slots - trainers

    needs_all_trainers = spec.masking is not None and len(set(workers.organisations)) <= FEW_SITES
    if needs_all_trainers and len(trainers) < workers.trainers:
        return f"with up to {FEW_SITES} sites, secure aggregation needs all of them"
    needed = required(spec.quorum, workers.trainers)
    if len(trainers) < needed:
        return f"a round needs {needed} of {count(workers.trainers, 'worker')}"
    # Without sampling, every round sums the same groups, and each needs enough members.
    has_fixed_groups = spec.masking is not None and spec.masking.per_round is None
    if has_fixed_groups and not all(group.members(trainers) for group in spec.groups(1)):
        return "too few organizations are left for secure aggregation"
    if spec.only_evaluates and not slots:
        return "no site is left to evaluate the model"
    lacks_validators = workers.replicas > workers.trainers and not validators
    if lacks_validators and (spec.evaluation.metric or "").startswith(TEST_PREFIX):
        return f"{spec.evaluation.metric} needs a validation site"
    return ""


def describe_refusals(reasons: Mapping[str, str]) -> str:
    """Return the message of a job that sites have refused, given their reasons by name."""
    return ". ".join(f"{site} refuses the job: {reasons[site]}" for site in sorted(reasons))
