"""The job input: the job, and what the operator asks of its coordinator while it runs.

It is an annotation of the coordinator's pod, mounted as a file through the downward API. A change
reaches the pod within about a second; a ConfigMap would take up to a minute.
`fedcore.coordinator.job_file` reads it.

A job keeps its coordinator's image when the operator is upgraded, and a coordinator refuses unknown
fields. So fields that are at their default are left out; see `fedcore.spec.releases`.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from fedcore.spec.pod_checks import find_container
from fedcore.spec.releases import without_defaults
from fedcore_operator.api.names import START_MODEL_PORT, Role
from fedcore_operator.api.profiles import profile_name
from fedcore_operator.resources.project import shipped_weights

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore.spec.status import Ending, StartedFrom
    from fedcore_operator.api.job import Job


_OPERATOR_FIELDS: dict[str, Any] = {
    "workers": {
        "template",
        "data",
        "image",
        "resources",
        "env",
        "state_volume",
        "state_claim_template",
        "state_claim_name",
    },
    "coordinator": {"template": True, "image": True, "checkpoint": {"when_deleted", "ephemeral"}},
    "profile": True,
    "resume_count": True,
}
"""Useless to the coordinator, and some are large."""


def job_input(
    job: Job,
    given_up: Iterable[int],
    ending: Ending | None,
    first_attempts: Mapping[int, int] | None = None,
) -> str:
    """Return the annotation's text.

    It is deterministic, so a different text means that the coordinator has to be updated.

    Parameters
    ----------
    given_up : iterable of int
        Indexes of workers that exhausted their restarts.
    ending : Ending or None
        Why the coordinator should end the job, if it should.
    first_attempts : mapping, optional
        By index, the attempt before which the coordinator must refuse a worker.
    """
    data: dict[str, Any] = {
        "name": job.name,
        "namespace": job.namespace,
        "uid": job.uid,
        "generation": job.generation,
        "spec": coordinator_spec(job),
        "gone": ",".join(map(str, sorted(given_up))),
        "code": _code(job),
    }
    weights = shipped_weights(job)
    if weights is not None:
        data["spec"]["task"]["initialWeights"] = weights
    if job.started_from is not None:
        data["start_model"] = _model_location(job.started_from)
    if job.status.continuation is not None:
        data["continuations"] = job.status.continuation.count
    if first_attempts:
        data["first_attempts"] = dict(first_attempts)
    if ending is not None:
        data["end"] = {"reason": ending.reason, "message": ending.message}
    return json.dumps(data, separators=(",", ":"), sort_keys=True)


def coordinator_spec(job: Job) -> dict[str, Any]:
    """Return the fields of the spec that a coordinator has to know, as JSON data."""
    dumped = job.spec.model_dump(mode="json", by_alias=True, exclude=_OPERATOR_FIELDS)
    fields: dict[str, Any] = without_defaults(dumped, job.spec)
    return fields


def _model_location(started_from: StartedFrom) -> dict[str, Any]:
    """Return the fields of a `fedcore.protocol.start_model.ModelLocation`."""
    location = started_from.model_dump(include={"job", "uid", "sha256", "url"}, exclude_none=True)
    if started_from.volume is not None:
        location["port"] = START_MODEL_PORT
    return location


def _code(job: Job) -> str:
    """Return what identifies the code of a run: the job's project and the workers' image.

    A profile stands for its image, so that a run in a bucket can continue after an upgrade or on
    another cluster.
    """
    container = find_container(job.spec.workers.template or {}, Role.WORKER)
    image = container.get("image", job.spec.workers.image)
    source = f"image={image}" if image else f"profile={profile_name(job)}"
    project = job.spec.project
    return source if project is None else f"project={project.sha256[:12]} {source}"
