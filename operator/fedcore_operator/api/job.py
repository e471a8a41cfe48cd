"""A FederatedJob as the operator sees it, parsed from the API server's object.

The CRD's schema rejects most mistakes. Those that only the operator finds end up in the
``Accepted`` condition. They stop neither the operator nor a job that has started: such a job goes
on with the spec in ``status.acceptedSpec``, see `last_accepted`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from fedcore._util.text import validation_message
from fedcore.spec import Spec, Status
from fedcore.spec.federated_site import SiteSpec, admitted
from fedcore.spec.releases import without_defaults
from fedcore.spec.status import ProfileDefaults, Queue
from fedcore.spec.times import parse_time
from fedcore_operator.api.conditions import ConditionType, is_finished, is_true
from fedcore_operator.api.kueue import KUEUE_GROUP, PRIORITY_LABEL, QUEUE_LABEL

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from fedcore.spec.retained_claim import ClaimState
    from fedcore.spec.status import StartedFrom


@dataclass(frozen=True, slots=True)
class StoredJob:
    """Fields that every job has, valid or not."""

    name: str
    namespace: str
    uid: str
    generation: int
    resource_version: str
    created_at: datetime
    deleting: bool
    """The job is being deleted; Kubernetes' garbage collection deletes its pods and other
    objects."""
    labels: Mapping[str, str]
    """Labels without a prefix, such as ``team``. Prefixed labels belong to the tool that created
    the job."""
    queue: Queue | None
    other_kueue_keys: tuple[str, ...]
    """Labels and annotations for Kueue that would have no effect."""
    status: Status
    raw_spec: Mapping[str, Any]
    """The spec as the API server stores it. A valid one lacks the fields that are at their default,
    so that it stays the same when another release of the CRD fills in other fields."""


@dataclass(frozen=True, slots=True)
class Job(StoredJob):
    """A job with a valid spec."""

    spec: Spec
    in_profile_bucket: bool = False
    """Whether ``coordinator.checkpoint.url`` comes from a profile, and not from the user."""
    profile_defaults: ProfileDefaults | None = None
    """Defaults of the profile that have been filled into the spec."""
    coordinator_key: str = ""
    """Public key by which sites identify the coordinator. Empty in a job without sites."""
    sites_until: datetime | None = None
    """When the next site's membership expires."""
    started_from: StartedFrom | None = None
    """The model that ``task.initialWeights`` means, if that names a URL or an earlier job."""
    start_problem: str = ""
    """Why it means none."""
    claim: ClaimState | None = None
    """The claim that ``status.checkpointClaim`` names, as just read. None if it names none."""


@dataclass(frozen=True, slots=True)
class RejectedJob(StoredJob):
    """A job with an invalid spec."""

    problem: str
    """Everything that is wrong, field by field."""


def parse_job(raw: Mapping[str, Any]) -> Job | RejectedJob:
    """Parse a job from the API server's object."""
    metadata = raw["metadata"]
    labels = metadata.get("labels") or {}
    queue = None
    keys = {*labels}
    if labels.get(QUEUE_LABEL):
        queue = Queue(name=labels[QUEUE_LABEL], priority_class=labels.get(PRIORITY_LABEL, ""))
        keys -= {QUEUE_LABEL, PRIORITY_LABEL}
    keys.update(metadata.get("annotations") or ())
    stored = StoredJob(
        name=metadata["name"],
        namespace=metadata["namespace"],
        uid=metadata["uid"],
        generation=metadata.get("generation", 0),
        resource_version=metadata.get("resourceVersion", ""),
        created_at=parse_time(metadata["creationTimestamp"]),
        deleting="deletionTimestamp" in metadata,
        labels={name: value for name, value in labels.items() if "/" not in name},
        queue=queue,
        other_kueue_keys=tuple(sorted(key for key in keys if f"{KUEUE_GROUP}/" in key)),
        status=Status.from_api(raw.get("status")),
        raw_spec=raw.get("spec") or {},
    )
    return _parse_spec(stored)


def last_accepted(job: StoredJob) -> Job | None:
    """Return the job with the spec that the operator last accepted; None if there is none.

    Of a later edit, only suspensions count, because stopping the job or excluding a site must not
    depend on the rest of the spec.
    """
    if job.status.accepted_spec is None:
        return None
    spec = json.loads(job.status.accepted_spec)

    # A suspended job stays so until an edit is accepted. Its pods can only be changed while it has
    # none, so this keeps pods of two specs from running side by side.
    is_suspended = is_true(job.status, ConditionType.SUSPENDED) and not is_finished(job.status)
    spec["suspend"] = is_suspended or job.raw_spec.get("suspend", False)

    edited_sites = job.raw_spec.get("workers", {}).get("sites", ())
    suspended_sites = {site["name"] for site in edited_sites if site.get("suspended")}
    for site in spec["workers"].get("sites", ()):
        if site["name"] in suspended_sites:
            site["suspended"] = True

    # A newer operator may refuse what an earlier one has accepted.
    accepted = _parse_spec(replace(job, raw_spec=spec, queue=job.status.queue, other_kueue_keys=()))
    return accepted if isinstance(accepted, Job) else None


def with_sites(
    job: Job, registered: Mapping[str, SiteSpec], coordinator_key: str, now: datetime
) -> Job:
    """Return the job with its sites' keys, and without sites that may not participate now.

    ``registered`` holds the namespace's FederatedSites.
    """
    sites = tuple(admitted(site, registered, now) for site in job.spec.workers.sites)
    workers = job.spec.workers.model_copy(update={"sites": sites})
    expiries = [registered[site.name].ends for site in sites if site.name in registered]
    future_expiries = [time for time in expiries if time is not None and time > now]
    return replace(
        job,
        spec=job.spec.model_copy(update={"workers": workers}),
        coordinator_key=coordinator_key,
        sites_until=min(future_expiries, default=None),
    )


def parse_site(raw: Mapping[str, Any]) -> SiteSpec | None:
    """Parse a FederatedSite; None if it is invalid, which its schema prevents."""
    try:
        return SiteSpec.model_validate(raw.get("spec"))
    except ValidationError:
        return None


def _parse_spec(job: StoredJob) -> Job | RejectedJob:
    """Return the job with its ``raw_spec`` parsed, or with what is wrong with it."""
    common = {field.name: getattr(job, field.name) for field in fields(StoredJob)}
    try:
        spec = Spec.model_validate(job.raw_spec)
    except ValidationError as error:
        return RejectedJob(**common, problem=_describe(error))
    common["raw_spec"] = without_defaults(job.raw_spec, spec)
    return Job(**common, spec=spec)


def _describe(error: ValidationError) -> str:
    problems = []
    for detail in error.errors(include_url=False):
        path = ".".join(map(str, ("spec", *detail["loc"])))
        if detail["type"] == "broken_rule":
            problems += [f"{path}.{field}: {text}" for field, text in detail["ctx"]["problems"]]
        else:
            problems.append(f"{path}: {validation_message(detail)}")
    return "; ".join(problems)
