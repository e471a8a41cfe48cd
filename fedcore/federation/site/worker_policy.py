"""Narrow a site's policy to one approved job, for the workers of that job."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.federation.site.policy_job_rules import ApprovedTerms, WorkLimits

if TYPE_CHECKING:
    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore.federation.offers import CohortTerms
    from fedcore.federation.site.policy import Grant, SitePolicy
    from fedcore.federation.site.records import JobRecord


def narrow(policy: SitePolicy, grant: Grant, job: JobRecord, folder: GuardedPath) -> SitePolicy:
    """Return the policy for the workers of one job.

    It allows exactly what was offered, so a coordinator cannot ask for more.

    With secure aggregation it names a roster in ``folder``, which the caller has to write.
    """
    rule, offer, cohort = grant.rule, job.offer, job.offer.cohort
    min_epochs = max(rule.limits.min_epochs, 0.0 if cohort is None else cohort.min_epochs)
    exact = {
        "name": offer.name,
        "code_sha256": job.code_sha256,
        "parameters": {name: (value,) for name, value in offer.parameters.items()},
        "limits": WorkLimits(epochs=offer.epochs, min_epochs=min_epochs, rounds=offer.rounds),
        "secure_aggregation": "required" if offer.masked else None,
        "evaluate_only": offer.evaluate_only,
        "dataset": grant.name,
        "methods": {
            name: limits
            for name, limits in rule.methods.items()
            if name in {"train", *offer.methods}
        },
        "approved": ApprovedTerms(
            privacy=offer.privacy,
            slots=max(len(set(offer.indexes)), 1),
            replicas=offer.replicas,
            settings=offer.settings,
            from_hub=job.source == "hub",
        ),
    }
    if cohort is not None:
        roster = rule.roster or Path(str(roster_file(folder, cohort)))
        exact |= {"roster": roster, "minimum_cohort": max(rule.minimum_cohort, cohort.smallest)}
        exact |= {"members": "all"} if cohort.members(rule.members).everyone else {}
    datasets = {grant.name: grant.dataset.model_copy(update={"allow": grant.disclosure.level})}
    return policy.model_copy(
        update={
            "hubs": (),
            "code_reviewers": (),
            "max_jobs": None,
            "datasets": datasets,
            "jobs": (rule.model_copy(update=exact),),
        }
    )


def roster_file(folder: GuardedPath, cohort: CohortTerms) -> GuardedPath:
    """Return the roster's path.

    It contains a hash of the keys, so that a change of partners also changes the policy.
    """
    return (
        folder
        / f"roster-{hashlib.sha256(json.dumps(cohort.roster).encode()).hexdigest()[:16]}.json"
    )
