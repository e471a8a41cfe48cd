"""A FederatedJob as the operator sees it, parsed from the API server's object.

The CRD's schema rejects most mistakes. Those that only our own validators find end up in the
``Accepted`` condition; they stop neither the operator nor a job that has started.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from fedcore._util.text import validation_message
from fedcore.spec import Spec, Status
from fedcore.spec.federated_site import SiteSpec, admitted
from fedcore.spec.times import parse_time

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

QUEUE_LABEL = "kueue.x-k8s.io/queue-name"
"""Asks Kueue to queue an object. FedCore does not support this."""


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
    queue: str | None
    """Kueue queue that the job asks for. Such a job is refused."""
    status: Status


@dataclass(frozen=True, slots=True)
class Job(StoredJob):
    """A job with a valid spec."""

    spec: Spec
    problem: str = ""
    """Why entries that were added to ``workers.data`` of a running job are ignored; empty if none
    are."""
    in_profile_bucket: bool = False
    """Whether ``coordinator.checkpoint.url`` comes from a profile, and not from the user."""
    coordinator_key: str = ""
    """Public key by which sites identify the coordinator. Empty in a job without sites."""
    sites_until: datetime | None = None
    """When the next site's membership expires."""


@dataclass(frozen=True, slots=True)
class RejectedJob(StoredJob):
    """A job with an invalid spec."""

    problem: str
    """Everything that is wrong, field by field."""


def parse_job(raw: Mapping[str, Any]) -> Job | RejectedJob:
    """Parse a job from the API server's object. A status that cannot be parsed counts as empty."""
    metadata, spec = raw["metadata"], raw.get("spec") or {}
    labels = metadata.get("labels") or {}
    fields: dict[str, Any] = {
        "name": metadata["name"],
        "namespace": metadata["namespace"],
        "uid": metadata["uid"],
        "generation": metadata.get("generation", 0),
        "resource_version": metadata.get("resourceVersion", ""),
        "created_at": parse_time(metadata["creationTimestamp"]),
        "deleting": "deletionTimestamp" in metadata,
        "labels": {name: value for name, value in labels.items() if "/" not in name},
        "queue": labels.get(QUEUE_LABEL),
        "status": _parse_status(raw.get("status")),
    }
    try:
        return Job(**fields, spec=Spec.model_validate(spec))
    except ValidationError as error:
        problem = _describe(error)
    # Once a job has started, `workers.data` is the only field of the pods that may change, by
    # adding entries. A wrong entry must neither stop the job nor take away the data that its
    # workers already have.
    valid = None if fields["status"].start_time is None else _without_invalid_data(spec)
    return (
        RejectedJob(**fields, problem=problem)
        if valid is None
        else Job(**fields, spec=valid, problem=problem)
    )


def with_sites(job: Job, known: Mapping[str, SiteSpec], coordinator_key: str, now: datetime) -> Job:
    """Return the job with its sites' keys, and without sites that may not participate now.

    ``known`` holds the namespace's sites.
    """
    workers = job.spec.workers
    workers = workers.model_copy(
        update={"sites": tuple(admitted(site, known, now) for site in workers.sites)}
    )
    ends = (known[site.name].ends for site in workers.sites if site.name in known)
    until = min((end for end in ends if end is not None and end > now), default=None)
    return replace(
        job,
        spec=job.spec.model_copy(update={"workers": workers}),
        coordinator_key=coordinator_key,
        sites_until=until,
    )


def parse_site(raw: Mapping[str, Any]) -> SiteSpec | None:
    """Parse a FederatedSite from the API server's object; None if it is invalid, which its schema
    prevents.
    """
    try:
        return SiteSpec.model_validate(raw.get("spec"))
    except ValidationError:
        return None


def _parse_status(raw: Any) -> Status:
    try:
        return Status.model_validate(raw or {})
    except ValidationError:
        return Status()


def _without_invalid_data(spec: Mapping[str, Any]) -> Spec | None:
    """Return the spec without the entries of ``workers.data`` that conflict with earlier ones; None
    if it is still invalid then.
    """
    workers = spec.get("workers")
    if not isinstance(workers, dict):
        return None
    kept: list[Any] = []
    valid = _parse_spec({**spec, "workers": {**workers, "data": []}})
    for entry in workers.get("data") or () if valid is not None else ():
        extended = _parse_spec({**spec, "workers": {**workers, "data": [*kept, entry]}})
        if extended is not None:
            kept.append(entry)
            valid = extended
    return valid


def _parse_spec(spec: Mapping[str, Any]) -> Spec | None:
    try:
        return Spec.model_validate(spec)
    except ValidationError:
        return None


def _describe(error: ValidationError) -> str:
    problems = []
    for detail in error.errors(include_url=False):
        path = ".".join(["spec", *(str(step) for step in detail["loc"])])
        if detail["type"] == "broken_rule":
            problems += [f"{path}.{field}: {text}" for field, text in detail["ctx"]["problems"]]
        else:
            problems.append(f"{path}: {validation_message(detail)}")
    return "; ".join(problems)
