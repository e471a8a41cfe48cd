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
from fedcore_operator.api.names import run_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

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

    enabled: bool = True
    """False: workers have a volume only if their job asks for one."""
    size: str = Field("", max_length=32)
    """Requested storage. Empty: as much as a worker's scratch space, and only if the cluster has a
    StorageClass for it."""
    storage_class: str = Field("", max_length=253)
    """Empty: that of the coordinator's volume."""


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
