"""Profiles: where the pods of a job run and what they may access.

The administrator defines them in the chart, and a job names one.

Every namespace may use the profile ``default``, so the others can inherit from it without giving a
namespace anything new.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

from pydantic import ConfigDict, Field

from fedcore._util.files.strict_model import Model
from fedcore.spec.field_types import YEAR_SECONDS
from fedcore.spec.status import ProfileDefaults
from fedcore_operator.api.names import run_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore.spec.sections.workers import Workers
    from fedcore_operator.api.job import Job

DEFAULT = "default"
"""Name of the profile of jobs that name none."""


class _Values(Model):
    """Part of the chart's values, in which a list stands for a tuple."""

    model_config = ConfigDict(strict=False)


class RoleProfile(_Values):
    """Settings for the pods of one role."""

    image: str = Field(min_length=1)
    """Image for jobs that name none."""
    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] = "IfNotPresent"
    """IfNotPresent: images are tagged by version or digest, so a cached one is the right one."""
    resources: dict[str, Any] = Field(default_factory=dict)
    """Requests and limits of the container."""
    node_selector: dict[str, str] = Field(default_factory=dict)
    """As in a pod."""
    affinity: dict[str, Any] = Field(default_factory=dict)
    """As in a pod."""
    tolerations: tuple[dict[str, Any], ...] = ()
    """As in a pod."""
    service_account_name: str = ""
    """ServiceAccount in the job's namespace. Empty: ``default``."""
    env: tuple[dict[str, Any], ...] = ()
    """Variables of the container. Those of the coordinator are hidden from its strategy."""
    template: dict[str, Any] = Field(default_factory=dict)
    """Pod template with anything else, such as a priority class or volumes. The chart checks it."""
    egress: tuple[dict[str, Any], ...] = ()
    """Egress rules that are added to the job's network policy."""


class CheckpointVolume(_Values):
    """Defaults for the volume with a job's checkpoints and model."""

    size: str = Field("5Gi", min_length=1)
    """Requested storage."""
    storage_class: str = ""
    """Empty: the cluster's default."""
    when_deleted: Literal["Retain", "Delete"] = "Retain"
    """What happens to the claim when its job is deleted."""


class StateVolume(_Values):
    """Defaults for the volume with a worker's state."""

    size: str = Field("", max_length=32)
    """Requested storage. Empty: workers have a volume only if their job asks for one."""
    storage_class: str = Field("", max_length=253)
    """Empty: the cluster's default."""


class Profile(_Values):
    """A profile, including what it inherits."""

    namespaces: tuple[str, ...] = ("*",)
    """Namespaces whose jobs may use it. ``*`` matches any characters."""
    bucket: str = ""
    """``s3://BUCKET`` or ``s3://BUCKET/PREFIX``, below which each namespace has a folder for its
    runs. Empty: runs are kept on volumes."""
    checkpoint_volume: CheckpointVolume = CheckpointVolume()
    """Defaults for the volume with a job's checkpoints and model."""
    state_volume: StateVolume = StateVolume()
    """Defaults for the volume with a worker's state."""
    ttl_seconds_after_finished: int | None = Field(None, ge=0, le=YEAR_SECONDS)
    """Time after its end at which a job is deleted, unless it sets its own. None: it is kept."""
    scratch_size: str = Field("20Gi", min_length=1)
    """Size limit of each emptyDir volume whose job asks for no more. A pod that writes more is
    evicted."""
    coordinator: RoleProfile
    """Settings for the coordinator."""
    workers: RoleProfile
    """Settings for the workers."""

    @property
    def defaults(self) -> ProfileDefaults | None:
        """What a job that starts now keeps of this profile; None if there is nothing."""
        defaults = ProfileDefaults(
            state_volume_size=self.state_volume.size,
            state_storage_class=self.state_volume.storage_class,
            ttl_seconds_after_finished=self.ttl_seconds_after_finished,
        )
        return None if defaults == ProfileDefaults() else defaults

    def allows(self, namespace: str) -> bool:
        """Return whether the jobs of a namespace may use this profile."""
        return matches_any(namespace, self.namespaces)

    def bucket_prefix(self, namespace: str) -> str:
        """Return the URL below which a namespace may keep runs; empty without a bucket.

        It ends with a slash.
        """
        return f"{self.bucket.rstrip('/')}/{namespace}/" if self.bucket else ""


def inherit(profiles: Mapping[str, Any]) -> dict[str, Any]:
    """Return the chart's profiles, each with the settings of ``default`` that it lacks.

    A setting is inherited whole or not at all.
    """
    if DEFAULT not in profiles:
        raise ValueError(f"there must be a profile called {DEFAULT}")
    default = profiles[DEFAULT]
    if "namespaces" in default:
        raise ValueError(
            f"the profile {DEFAULT} is for all namespaces, because the others inherit from it"
        )
    complete = {}
    for name, profile in profiles.items():
        complete[name] = default | profile
        # These are groups of settings, each of which is inherited separately.
        for group in ("checkpointVolume", "stateVolume", "coordinator", "workers"):
            complete[name][group] = default.get(group, {}) | profile.get(group, {})
    return complete


def profile_name(job: Job) -> str:
    """Return the name of a job's profile."""
    return job.spec.profile or DEFAULT


def find_profile(job: Job, profiles: Mapping[str, Profile]) -> Profile | None:
    """Return a job's profile; None if it does not exist or is not for the job's namespace."""
    profile = profiles.get(profile_name(job))
    return profile if profile and profile.allows(job.namespace) else None


def profile_of(job: Job, profiles: Mapping[str, Profile]) -> Profile:
    """Return the profile of a job that `fedcore_operator.controller.job_policy` allows."""
    profile = find_profile(job, profiles)
    assert profile is not None
    return profile


def with_profile(job: Job, profiles: Mapping[str, Profile]) -> Job:
    """Return the job with its profile's bucket and defaults, unless it makes its own choices."""
    job = with_bucket(job, profiles)

    # A job that has started keeps its defaults. Otherwise a change of the profile could take the
    # state from its workers, or delete it long after its end.
    defaults = job.status.profile_defaults
    if job.status.start_time is None:
        profile = find_profile(job, profiles)
        defaults = None if profile is None else profile.defaults
    if defaults is None:
        return job

    changes: dict[str, Any] = {"workers": _with_state_volume(job.spec.workers, defaults)}
    if job.spec.ttl_seconds_after_finished is None:
        changes["ttl_seconds_after_finished"] = defaults.ttl_seconds_after_finished
    return replace(job, spec=job.spec.model_copy(update=changes), profile_defaults=defaults)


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


def with_bucket(job: Job, profiles: Mapping[str, Profile]) -> Job:
    """Return the job with a location in its profile's bucket, unless it chooses its own storage."""
    checkpoint = job.spec.coordinator.checkpoint
    asks_for_claim = checkpoint.volume_claim_template is not None or checkpoint.when_deleted
    if asks_for_claim or not checkpoint.needs_claim:
        return job

    profile = find_profile(job, profiles)
    url = None
    if job.status.checkpoint_claim is not None:
        # A job that has started keeps its storage, even if the profile changes.
        url = job.status.checkpoint_url
    elif profile and profile.bucket:
        url = profile.bucket_prefix(job.namespace) + run_name(job)

    checkpoint = checkpoint.model_copy(update={"url": url})
    coordinator = job.spec.coordinator.model_copy(update={"checkpoint": checkpoint})
    spec = job.spec.model_copy(update={"coordinator": coordinator})
    return replace(job, spec=spec, in_profile_bucket=url is not None)


def matches_any(name: str, patterns: Iterable[str]) -> bool:
    """Return whether a name matches one of the patterns, in which ``*`` matches any characters."""
    # Only a wildcard covers the `{index}` of a claim, so replace it by what no pattern contains.
    name = name.replace("{index}", "\0")
    expressions = (re.escape(pattern).replace(r"\*", ".*") for pattern in patterns)
    return any(re.fullmatch(expression, name, re.DOTALL) for expression in expressions)
