"""What a job takes from its profile when it starts, above all its workers' volumes."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore.spec.pod_checks import find_container, find_pod_problems
from fedcore.spec.quantities import parse_quantity
from fedcore.spec.status import ProfileDefaults
from fedcore_operator.api.names import Role
from fedcore_operator.api.profiles import find_profile, with_bucket

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.spec import Spec
    from fedcore.spec.sections.workers import Workers
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.profiles import Profile


def with_profile(job: Job, profiles: Mapping[str, Profile], *, has_storage: bool = True) -> Job:
    """Return the job with its profile's bucket and defaults, unless it makes its own choices.

    ``has_storage`` says whether the cluster can provide state volumes that nobody has asked for.
    """
    job = with_bucket(job, profiles)

    # A job that has started keeps its defaults. Otherwise a change of the profile could take the
    # state from its workers, or delete it long after its end.
    defaults = job.status.profile_defaults
    if job.status.start_time is None:
        profile = find_profile(job, profiles)
        defaults = (
            None if profile is None else _choose_defaults(job, profile, has_storage=has_storage)
        )
    if defaults is None:
        return job

    changes: dict[str, Any] = {"workers": _with_state_volume(job.spec.workers, defaults)}
    if job.spec.ttl_seconds_after_finished is None:
        changes["ttl_seconds_after_finished"] = defaults.ttl_seconds_after_finished
    return replace(job, spec=job.spec.model_copy(update=changes), profile_defaults=defaults)


def _choose_defaults(job: Job, profile: Profile, *, has_storage: bool) -> ProfileDefaults | None:
    """Return what a job that starts now keeps of its profile; None if there is nothing."""
    defaults = _choose_state_volume(job.spec, profile)
    if defaults.state_volume_optional and not has_storage:
        defaults = ProfileDefaults()
    ttl = profile.ttl_seconds_after_finished
    defaults = defaults.model_copy(update={"ttl_seconds_after_finished": ttl})
    return None if defaults == ProfileDefaults() else defaults


def _choose_state_volume(spec: Spec, profile: Profile) -> ProfileDefaults:
    """Return the defaults for the state volumes of a job that starts; empty if it gets none."""
    # A job with malformed templates is refused.
    if find_pod_problems(spec) or not _gets_volumes(spec, profile):
        return ProfileDefaults()
    volume = profile.state_volume
    is_asked_for = _asks_for_volumes(spec.workers) or bool(volume.size)
    return ProfileDefaults(
        state_volume_size=volume.size or _scratch_size(spec.workers, profile),
        state_storage_class=volume.storage_class or _coordinator_class(spec, profile),
        state_volume_optional=None if is_asked_for else True,
    )


def _with_state_volume(workers: Workers, defaults: ProfileDefaults) -> Workers:
    """Return the workers with the size and StorageClass that their claim template lacks."""
    if workers.state_claim_name is not None:
        return workers
    if workers.state_claim_template is None and not defaults.state_volume_size:
        return workers
    template = workers.state_claim_template or {}
    own_spec = template.get("spec", {})
    if not isinstance(own_spec, dict):  # the job will be refused
        return workers

    spec: dict[str, Any] = {}
    if defaults.state_volume_size:
        spec["resources"] = {"requests": {"storage": defaults.state_volume_size}}
    if defaults.state_storage_class:
        spec["storageClassName"] = defaults.state_storage_class
    completed = template | {"spec": spec | own_spec}
    return workers.model_copy(update={"state_claim_template": completed})


def _asks_for_volumes(workers: Workers) -> bool:
    return workers.state_claim_template is not None or workers.state_volume is True


def _gets_volumes(spec: Spec, profile: Profile) -> bool:
    workers = spec.workers
    if _asks_for_volumes(workers):
        return True
    if workers.state_volume is False or workers.state_claim_name is not None:
        return False
    # A simulation may have hundreds of pods, and most simulated clients have no state.
    if spec.simulation is not None:
        return False
    # A job that does without storage even for its model gets none, unless the profile insists.
    if spec.coordinator.checkpoint.ephemeral and not profile.state_volume.size:
        return False
    return profile.state_volume.enabled


def _scratch_size(workers: Workers, profile: Profile) -> str:
    """Return how much a worker without a volume may write to its pod's temporary folder."""
    container = find_container(workers.template or {}, Role.WORKER)
    sizes = [profile.scratch_size]
    for resources in (profile.workers.resources, container.get("resources"), workers.resources):
        for bound in ("requests", "limits"):
            amounts = (resources or {}).get(bound) or {}
            sizes.append(str(amounts.get("ephemeral-storage", 0)))
    return max(sizes, key=lambda size: parse_quantity(size) or 0)


def _coordinator_class(spec: Spec, profile: Profile) -> str:
    """Return the StorageClass of the coordinator's volume; empty for the cluster's default."""
    match spec.coordinator.checkpoint.volume_claim_template:
        case {"spec": {"storageClassName": str(name)}} if name:
            return name
    return profile.checkpoint_volume.storage_class
