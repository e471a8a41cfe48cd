"""What the operator's settings forbid in jobs.

Anyone who may create a FederatedJob can create pods through the operator. This module therefore
limits what a job may do, both before the dry run of its pods and before each pod creation, since
``workers.data`` may grow while a job runs.
"""

from __future__ import annotations

import json
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

from fedcore.spec import parse_indexes
from fedcore.spec.pod_checks import containers_of, find_container
from fedcore_operator.api.names import Role
from fedcore_operator.api.profiles import find_profile, matches_any, profile_name
from fedcore_operator.resources.checkpoint_volume import has_checkpoint_volume

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from fedcore.spec import DataEntry
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.profiles import Profile, RoleProfile
    from fedcore_operator.api.settings import OperatorSettings

_POD_FIELDS = {
    "affinity",
    "containers",
    "nodeSelector",
    "serviceAccountName",
    "tolerations",
    "topologySpreadConstraints",
}
_CONTAINER_FIELDS = {"env", "name", "resources"}
_CLAIM_FIELDS = {"accessModes", "resources", "storageClassName"}
"""Excludes the fields that bind another volume or clone another claim."""
_PLACEMENT_FIELDS = _POD_FIELDS - {"serviceAccountName"} | {"initContainers"}
_DATA_DIRS = ("/data", "/mnt")
"""Where data may be mounted if users' code is forbidden. Neither Python nor the dynamic loader
searches there."""
_VALUE_CHARS = 80


def forbidden_fields(job: Job, settings: OperatorSettings) -> list[str]:
    """Return the forbidden settings in a job; empty if it is allowed.

    Each is a sentence with the field, its value and the rule.

    `fedcore.spec.pod_checks.find_pod_problems` must have found nothing.
    """
    if job.namespace == settings.operator_namespace:
        return [
            f"metadata.namespace: {job.namespace} is the operator's own, and pods there could "
            "mount the key of the operator's certificate authority; choose another namespace"
        ]
    profile = find_profile(job, settings.profiles)
    if profile is None:
        usable = [name for name, other in settings.profiles.items() if other.allows(job.namespace)]
        return [
            f"spec.profile: the namespace {job.namespace} has no profile {profile_name(job)}; it "
            f"may use {', '.join(sorted(usable))}"
        ]
    if problem := _lost_bucket(job, profile):
        return [problem]

    policy = _Policy(settings)
    problems = [*_bucket_problems(job, profile), *_project_problems(job, settings)]
    problems += _start_model_problems(job, profile, settings)
    if job.spec.project and "command" in find_container(profile.workers.template, Role.WORKER):
        problems.append(
            f"spec.project: the profile {profile_name(job)} gives workers a command, so they would "
            "start without the project's files; choose another profile"
        )
    if settings.templates != "any":
        problems += policy.problems(job, profile)
        # If users may ship code anyway, other ways to run it need not be closed.
        if settings.projects != "always":
            problems += policy.code_problems(job)
    problems += policy.credential_problems(job, profile)
    return problems


def _project_problems(job: Job, settings: OperatorSettings) -> Iterator[str]:
    """Yield why a job may not ship its code."""
    if job.spec.project is None or settings.projects == "always":
        return
    if settings.projects == "never":
        rule = "jobs.projects.allow=never"
    elif settings.templates != "any":
        rule = f"jobs.templates={settings.templates}"
    else:
        return  # a template could run any code anyway
    yield (
        f"spec.project: shipped code is forbidden by {rule}; build an image, or ask the "
        "administrator to set jobs.projects.allow=always"
    )


def _lost_bucket(job: Job, profile: Profile) -> str:
    """Return what is wrong if the profile no longer has the bucket of the job's run, if so."""
    url = job.spec.coordinator.checkpoint.url
    if url is None or not job.in_profile_bucket:
        return ""
    prefix = profile.bucket_prefix(job.namespace)
    if prefix and url.startswith(prefix):
        return ""
    storage = f"keeps runs below {prefix}" if prefix else "has no bucket"
    return (
        f"spec.profile: the run is kept in {url}, but the profile {profile_name(job)} {storage}; "
        "the job needs a profile with the bucket of its run"
    )


def _mount_problems(data: Sequence[DataEntry]) -> Iterator[str]:
    """Yield the data volumes whose files could end up where a worker looks for code."""
    mounts = {
        position: PurePosixPath(entry.mount_path)
        for position, entry in enumerate(data)
        if entry.mount_path is not None
    }
    for position, mount in mounts.items():
        forbidden = (
            f"spec.workers.data[{position}].mountPath: {mount} is forbidden; unless "
            "jobs.projects.allow=always"
        )
        workers = parse_indexes(data[position].indexes)
        # The volumes of the same workers that contain this one.
        outer = [
            path
            for other, path in mounts.items()
            if path in mount.parents and workers & parse_indexes(data[other].indexes)
        ]
        is_in_data_dir = any(mount.is_relative_to(folder) for folder in _DATA_DIRS)
        if ".." in mount.parts or not is_in_data_dir:
            yield f"{forbidden}, data must be mounted at or below {' or '.join(_DATA_DIRS)}"
        elif outer:
            # The container runtime follows links in the outer volume, which may lead anywhere.
            yield f"{forbidden}, a volume must not be mounted inside another ({outer[0]})"


def _bucket_problems(job: Job, profile: Profile) -> Iterator[str]:
    """Yield the ways in which a job could misuse the credentials of its coordinator.

    The same credentials may serve several namespaces. So the job must neither name a location
    outside the folder of its namespace, nor run code in the coordinator.
    """
    if not _gives_credentials(profile):
        return
    name = profile_name(job)
    prefix = profile.bucket_prefix(job.namespace)
    url = job.spec.coordinator.checkpoint.url
    if url is not None and not (prefix and url.startswith(prefix)):
        rule = f"allows only locations below {prefix}" if prefix else "has no bucket"
        yield f"spec.coordinator.checkpoint.url: {url} is forbidden; the profile {name} {rule}"

    forbidden = f"is forbidden; the profile {name} gives the coordinator credentials"
    if url is not None and has_checkpoint_volume(job):
        # Others can write to a volume. A link in it could make the coordinator upload its own
        # credentials.
        yield f"spec.coordinator.checkpoint.url together with a volume {forbidden}"
    for field in _fields_beyond_placement(job):
        yield (
            f"spec.coordinator.{field} {forbidden}, so a job may set only its labels, placement "
            "and resources"
        )


def _start_model_problems(job: Job, profile: Profile, settings: OperatorSettings) -> Iterator[str]:
    """Yield why a job may not read the model in a bucket that it starts from."""
    url = job.started_from and job.started_from.url
    prefix = profile.bucket_prefix(job.namespace)
    if not url or (prefix and url.startswith(prefix)):
        return
    # A job with credentials of its own may read anything but the buckets of profiles.
    buckets = [other.bucket.rstrip("/") for other in settings.profiles.values() if other.bucket]
    is_in_profile_bucket = any(url.startswith(f"{bucket}/") for bucket in buckets)
    if _gives_credentials(profile) or is_in_profile_bucket:
        rule = f"allows only locations below {prefix}" if prefix else "has no bucket"
        name = profile_name(job)
        yield f"spec.task.initialWeights: {url} is forbidden; the profile {name} {rule}"


def _gives_credentials(profile: Profile) -> bool:
    """Return whether the coordinators of a profile may have credentials."""
    match profile.coordinator.template:
        # An annotation can assign a cloud role, and a volume can hold a token.
        case {"metadata": {"annotations": _}} | {"spec": {"volumes": _}}:
            return True
    return bool(profile.bucket or _credentials(profile.coordinator))


def _fields_beyond_placement(job: Job) -> Iterator[str]:
    """Yield what a job sets in ``spec.coordinator`` besides labels, placement and resources."""
    if job.spec.coordinator.image is not None:
        yield "image"
    template = job.spec.coordinator.template or {}
    # Annotations can assign a cloud role, or hand this one to the strategy's container.
    if "annotations" in template.get("metadata", {}):
        yield "template.metadata.annotations"
    pod = template.get("spec", {})
    for field in pod:
        if field not in _PLACEMENT_FIELDS:
            yield f"template.spec.{field}"
    for location, container in containers_of(pod).items():
        for field in container:
            if field not in {"name", "resources"}:
                yield f"template.spec.{location}.{field}"


def _credentials(role: RoleProfile) -> set[tuple[str, str]]:
    """Return the ServiceAccount and the Secrets that a profile gives to a role.

    Each is a pair of its list in ``jobs.allowed`` and its name.
    """
    references = _secret_references("", [*role.env, role.template])
    credentials = {("secrets", str(name)) for _, name in references if name}
    if role.service_account_name:
        credentials.add(("serviceAccounts", role.service_account_name))
    return credentials


def _secret_references(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the path and name of each Secret in a part of a pod.

    They are found by Kubernetes' naming, which new fields follow too.
    """
    if isinstance(value, list):
        for position, item in enumerate(value):
            yield from _secret_references(f"{path}[{position}]", item)
    elif isinstance(value, dict):
        for field, below in value.items():
            is_reference = field.lower().endswith(("secret", "secretref", "secretkeyref"))
            if field.lower() == "secretname":
                yield f"{path}.{field}", below
            elif is_reference and isinstance(below, dict):
                yield f"{path}.{field}.name", below.get("name")
            yield from _secret_references(f"{path}.{field}", below)


def _pod_specs(job: Job) -> dict[str, Any]:
    """Return the spec in each of the job's pod templates, by its section of the job."""
    templates = {"coordinator": job.spec.coordinator.template, "workers": job.spec.workers.template}
    return {part: (template or {}).get("spec", {}) for part, template in templates.items()}


class _Policy:
    """The rules of ``jobs.templates`` and ``jobs.allowed`` in the chart."""

    def __init__(self, settings: OperatorSettings) -> None:
        self._templates = settings.templates
        self._pull_secrets = settings.image_pull_secrets
        self._reserved: set[tuple[str, str]] = set()
        for profile in settings.profiles.values():
            self._reserved |= _credentials(profile.coordinator) | _credentials(profile.workers)
        self._allowed = {
            "images": settings.allowed_images,
            "serviceAccounts": settings.allowed_service_accounts,
            "secrets": settings.allowed_secrets,
            "claims": settings.allowed_claims,
            "variables": settings.allowed_variables,
            "scripts": settings.allowed_scripts,
        }

    def credential_problems(self, job: Job, profile: Profile) -> Iterator[str]:
        """Yield the ServiceAccounts and Secrets that a job names and may not use."""
        for part, pod in _pod_specs(job).items():
            path = f"spec.{part}.template.spec"
            role: RoleProfile = getattr(profile, part)
            # Kubernetes has deprecated serviceAccount, but still honors it.
            for field in ("serviceAccountName", "serviceAccount"):
                # A pod may name the account that it would get anyway.
                if pod.get(field) not in (None, "", "default", role.service_account_name):
                    yield from self._check_name(f"{path}.{field}", pod[field], "serviceAccounts")
            for position, entry in enumerate(pod.get("imagePullSecrets", [])):
                # Every pod gets the chart's pull secrets anyway.
                if entry.get("name") not in self._pull_secrets:
                    yield from self._check_name(
                        f"{path}.imagePullSecrets[{position}].name", entry.get("name"), "secrets"
                    )
            yield from self._check_secrets(path, pod)
        yield from self._check_secrets("spec.workers", job.spec.workers.container_settings)
        for position, data in enumerate(job.spec.workers.data):
            yield from self._check_secrets(f"spec.workers.data[{position}].volume", data.volume)

    def _check_secrets(self, path: str, value: Any) -> Iterator[str]:
        for location, name in _secret_references(path, value):
            yield from self._check_name(location, name, "secrets")

    def problems(self, job: Job, profile: Profile) -> Iterator[str]:
        """Yield what else ``placement`` or ``none`` forbids."""
        coordinator = job.spec.coordinator
        workers = job.spec.workers
        yield from self._check_name("spec.coordinator.image", coordinator.image, "images")
        yield from self._check_template(
            "spec.coordinator.template", coordinator.template or {}, Role.COORDINATOR
        )
        yield from self._check_name(
            "spec.coordinator.checkpoint.claimName", coordinator.checkpoint.claim_name, "claims"
        )
        yield from self._check_claim(
            "spec.coordinator.checkpoint.volumeClaimTemplate",
            coordinator.checkpoint.volume_claim_template,
        )
        # The administrator has chosen this image, and the workers of `helm test` run it.
        if workers.image != profile.coordinator.image:
            yield from self._check_name("spec.workers.image", workers.image, "images")
        yield from self._check_template(
            "spec.workers.template", workers.template or {}, Role.WORKER
        )
        if self._templates == "none":
            for field, value in workers.container_settings.items():
                rule = "leaves resources and variables to the profile"
                yield self._problem(f"spec.workers.{field}", value, rule)
        yield from self._check_name(
            "spec.workers.stateClaimName", workers.state_claim_name, "claims"
        )
        yield from self._check_claim(
            "spec.workers.stateClaimTemplate", workers.state_claim_template
        )
        for position, entry in enumerate(workers.data):
            path = f"spec.workers.data[{position}]"
            yield from self._check_name(f"{path}.claimName", entry.claim_name, "claims")
            for kind, source in (entry.volume or {}).items():
                yield from self._check_volume(f"{path}.volume.{kind}", kind, source)
            if self._templates == "none":
                placement = {"nodeSelector": entry.node_selector, "resources": entry.resources}
                rule = "leaves nodes and resources to the profile"
                for field, value in placement.items():
                    if value:
                        yield self._problem(f"{path}.{field}", value, rule)

    def code_problems(self, job: Job) -> Iterator[str]:
        """Yield the ways besides ``spec.project`` in which a job could run its own code.

        Too many variables (``PYTHONPATH``, ``LD_PRELOAD``) and scripts (``timeit.py``) can do that
        for a list of forbidden ones.
        """
        spec = job.spec
        yield from _mount_problems(spec.workers.data)
        if spec.task.script is not None:
            yield from self._check_name("spec.task.script.path", spec.task.script.path, "scripts")
        for number, entry in enumerate(spec.workers.env or ()):
            yield from self._check_name(f"spec.workers.env[{number}].name", entry.name, "variables")
        for part, pod in _pod_specs(job).items():
            for position, container in enumerate(pod.get("containers", [])):
                path = f"spec.{part}.template.spec.containers[{position}].env"
                for number, variable in enumerate(container.get("env", [])):
                    yield from self._check_name(
                        f"{path}[{number}].name", variable.get("name"), "variables"
                    )

    def _check_template(self, path: str, template: Mapping[str, Any], role: Role) -> Iterator[str]:
        if self._templates == "none":
            yield from self._check_fields(path, template, ())
            return
        pod = template.get("spec", {})
        yield from self._check_fields(path, template, {"spec"})
        yield from self._check_fields(f"{path}.spec", pod, _POD_FIELDS)
        for position, container in enumerate(pod.get("containers", [])):
            location = f"{path}.spec.containers[{position}]"
            if container.get("name") != role:
                yield self._problem(location, container, f"allows only the container {role}")
                continue
            yield from self._check_fields(location, container, _CONTAINER_FIELDS)

    def _check_volume(self, path: str, kind: str, source: Any) -> Iterator[str]:
        match kind, source:
            case "configMap" | "secret", _:
                pass
            case "image", {"reference": name}:
                yield from self._check_name(f"{path}.reference", name, "images")
            case "ephemeral", {"volumeClaimTemplate": {"spec": {}} as template}:
                yield from self._check_claim(f"{path}.volumeClaimTemplate", template)
            case _:  # nfs and csi name data by its address, which no pattern covers
                yield self._problem(
                    path,
                    source,
                    (
                        "allows only claimName, and volumes of the kinds configMap, ephemeral, "
                        "image and secret"
                    ),
                )

    def _check_claim(self, path: str, template: Mapping[str, Any] | None) -> Iterator[str]:
        if template is not None:
            yield from self._check_fields(path, template, {"spec"})
            yield from self._check_fields(f"{path}.spec", template.get("spec", {}), _CLAIM_FIELDS)

    def _check_fields(
        self, path: str, fields: Mapping[str, Any], allowed: Collection[str]
    ) -> Iterator[str]:
        rule = (
            f"allows only {', '.join(sorted(allowed))} here" if allowed else "allows no templates"
        )
        for name, value in fields.items():
            if name not in allowed:
                yield self._problem(f"{path}.{name}", value, rule)

    def _problem(self, path: str, value: Any, rule: str) -> str:
        text = value if isinstance(value, str) else json.dumps(value, default=str)
        if len(text) > _VALUE_CHARS:
            text = f"{text[:_VALUE_CHARS]}..."
        return f"{path}: {text} is forbidden; jobs.templates={self._templates} {rule}"

    def _check_name(self, path: str, name: Any, kind: str) -> Iterator[str]:
        patterns = self._allowed[kind]
        if (kind, str(name)) in self._reserved:
            yield (
                f"{path}: {name} is forbidden; it belongs to a profile, and pods get it only "
                "through spec.profile"
            )
        elif name is not None and not matches_any(str(name), patterns):
            yield (
                f"{path}: {name} is forbidden; jobs.allowed.{kind} has "
                f"{', '.join(patterns) or 'no names'}"
            )
