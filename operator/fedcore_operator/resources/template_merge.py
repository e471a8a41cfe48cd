"""Users' pod templates: how they are merged over the operator's defaults, and what they must not
contain.

`template_problems` runs first, so that `strategic_merge` can rely on the shape of a template.
Everything else that may be wrong with one is left to the API server's dry run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore_operator.api.names import LABEL_PREFIX, Role

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.spec import Spec


_COMMON_ENV = (
    "FEDCORE_JOB",
    "FEDCORE_NAMESPACE",
    "FEDCORE_ROLE",
    "FEDCORE_ATTEMPT",
    "FEDCORE_TERMINATION_FILE",
    "FEDCORE_METRICS_HOST",
    "FEDCORE_INSECURE",
)
COORDINATOR_ENV = (
    *_COMMON_ENV,
    "FEDCORE_JOB_FILE",
    "FEDCORE_RUN_DIR",
    "FEDCORE_TOKEN_KEY_FILE",
    "FEDCORE_TLS_CERT_FILE",
    "FEDCORE_TLS_KEY_FILE",
    "FEDCORE_METRICS_MONITORED",
)
"""Environment variables that the operator sets on coordinators."""
WORKER_ENV = (
    *_COMMON_ENV,
    "FEDCORE_COORDINATOR",
    "FEDCORE_ENTRYPOINT",
    "FEDCORE_INDEX",
    "FEDCORE_TOKEN_FILE",
    "FEDCORE_CA_FILE",
    "FEDCORE_READY_FILE",
    "FEDCORE_STATE_DIR",
    "FEDCORE_TERMINATION_DETAIL",
)
"""Environment variables that the operator sets on workers."""
RESERVED_PATHS = ("/etc/fedcore", "/var/lib/fedcore", "/run/fedcore", "/srv/fedcore")
"""Directories below which only the operator mounts volumes."""

_RESERVED_VOLUMES = "fedcore-"
_RESERVED_POD_FIELDS = ("restartPolicy", "hostname", "subdomain")
_POD_LISTS = ("containers", "initContainers", "volumes", "tolerations", "imagePullSecrets")
_CONTAINER_LISTS = ("env", "volumeMounts", "ports")


def template_problems(spec: Spec) -> list[str]:
    """Return what is wrong with a job's pod templates, data mounts and volume claim templates, one
    sentence each.
    """
    problems = [
        *_pod_problems(spec.coordinator.template, "coordinator", Role.COORDINATOR, COORDINATOR_ENV)
    ]
    problems += _pod_problems(spec.workers.template, "workers", Role.WORKER, WORKER_ENV)
    for position, entry in enumerate(spec.workers.data):
        if entry.mount_path is not None and _is_reserved(entry.mount_path):
            problems.append(
                f"spec.workers.data[{position}].mountPath: {entry.mount_path} is reserved for the "
                "operator"
            )
    problems += _claim_problems(
        spec.coordinator.checkpoint.volume_claim_template,
        "spec.coordinator.checkpoint.volumeClaimTemplate",
    )
    problems += _claim_problems(
        spec.workers.state_claim_template, "spec.workers.stateClaimTemplate"
    )
    workers, checkpoint = spec.workers, spec.coordinator.checkpoint
    if spec.client_privacy is not None and checkpoint.ephemeral:
        problems.append(
            "spec.privacy: a new pod would forget the budget already spent; remove "
            "coordinator.checkpoint.ephemeral"
        )
    if (
        spec.privacy_plan is not None
        and workers.own_slots
        and workers.state_claim_template is None
        and workers.state_claim_name is None
    ):
        problems.append(
            "spec.privacy: a new pod would forget the budget already spent; set "
            "workers.stateClaimTemplate or stateClaimName"
        )
    return problems


def _pod_problems(
    template: Mapping[str, Any] | None, field: str, role: Role, variables: tuple[str, ...]
) -> Iterator[str]:
    if template is None:
        return
    path = f"spec.{field}.template"
    yield from _unknown_fields(template, path)
    yield from _metadata_problems(template.get("metadata", {}), f"{path}.metadata")
    pod = template.get("spec", {})
    if not isinstance(pod, dict):
        yield f"{path}.spec: must be a mapping"
        return
    yield from (
        f"{path}.spec.{name}: set by the operator; remove it"
        for name in _RESERVED_POD_FIELDS
        if name in pod
    )
    for name in _POD_LISTS:
        if not _is_list_of_mappings(pod.get(name, [])):
            yield f"{path}.spec.{name}: must be a list of mappings"
            return
    yield from (
        f"{path}.spec.volumes: the name {volume['name']} is reserved for the operator"
        for volume in pod.get("volumes", [])
        if str(volume.get("name", "")).startswith(_RESERVED_VOLUMES)
    )
    for name in ("containers", "initContainers"):
        for position, container in enumerate(pod.get(name, [])):
            is_ours = name == "containers" and container.get("name") == str(role)
            yield from _container_problems(
                container, f"{path}.spec.{name}[{position}]", variables if is_ours else ()
            )


def _container_problems(
    container: Mapping[str, Any], path: str, variables: tuple[str, ...]
) -> Iterator[str]:
    for name in _CONTAINER_LISTS:
        if not _is_list_of_mappings(container.get(name, [])):
            yield f"{path}.{name}: must be a list of mappings"
            return
    for variable in container.get("env", []):
        if variable.get("name") in variables:
            yield f"{path}.env: {variable['name']} is set by the operator; remove it"
    for mount in container.get("volumeMounts", []):
        if _is_reserved(str(mount.get("mountPath", ""))):
            yield f"{path}.volumeMounts: {mount['mountPath']} is reserved for the operator"
    resources = container.get("resources", {})
    if not isinstance(resources, dict):
        yield f"{path}.resources: must be a mapping"
        return
    for name in ("requests", "limits"):
        if not isinstance(resources.get(name, {}), dict):
            yield f"{path}.resources.{name}: must be a mapping"


def _metadata_problems(metadata: Any, path: str) -> Iterator[str]:
    if not isinstance(metadata, dict):
        yield f"{path}: must be a mapping"
        return
    for name in metadata:
        if name not in {"labels", "annotations"}:
            yield (
                f"{path}.{name}: set by the operator; only labels and annotations are allowed here"
            )
    for name in ("labels", "annotations"):
        entries = metadata.get(name, {})
        if not isinstance(entries, dict):
            yield f"{path}.{name}: must be a mapping"
            continue
        yield from (
            f"{path}.{name}: {key} is reserved for the operator"
            for key in entries
            if str(key).startswith(LABEL_PREFIX)
        )


def _claim_problems(claim: Mapping[str, Any] | None, path: str) -> Iterator[str]:
    if claim is None:
        return
    yield from _unknown_fields(claim, path)
    yield from _metadata_problems(claim.get("metadata", {}), f"{path}.metadata")
    if not isinstance(claim.get("spec", {}), dict):
        yield f"{path}.spec: must be a mapping"


def _unknown_fields(template: Mapping[str, Any], path: str) -> Iterator[str]:
    return (
        f"{path}.{name}: unknown field; choose from metadata, spec"
        for name in template
        if name not in {"metadata", "spec"}
    )


def _is_list_of_mappings(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)


def _is_reserved(path: str) -> bool:
    parts = [part for part in path.split("/") if part not in {"", "."}]
    return any(
        parts[: len(reserved)] == reserved
        for reserved in (directory.strip("/").split("/") for directory in RESERVED_PATHS)
    )


_MERGE_KEYS: dict[str, tuple[str, ...]] = {
    "containers": ("name",),
    "initContainers": ("name",),
    "volumes": ("name",),
    "env": ("name",),
    "volumeMounts": ("mountPath",),
    "ports": ("name",),
    "imagePullSecrets": ("name",),
    "tolerations": ("key", "effect"),
}
"""Fields that identify an entry, by the name of the list."""
_MERGED_ENTRIES = {"containers", "initContainers"}
"""Lists whose entries are merged. In other lists the user's entry replaces ours, since a volume,
variable or mount can have one source."""


def strategic_merge(default: Mapping[str, Any], user: Mapping[str, Any]) -> dict[str, Any]:
    """Return the default with the user's values merged over it, as `kubectl apply` does; the
    arguments are not changed.

    Maps are merged by key. Lists in `_MERGE_KEYS` are merged by those keys, the default's entries
    first. Other lists are replaced.
    """
    merged = dict(default)
    for name, value in user.items():
        current = merged.get(name)
        if (
            isinstance(current, dict)
            and isinstance(value, dict)
            and not _changes_probe_type(current, value)
        ):
            merged[name] = strategic_merge(current, value)
        elif isinstance(current, list) and isinstance(value, list) and name in _MERGE_KEYS:
            merged[name] = _merge_lists(current, value, name)
        else:
            merged[name] = value
    return merged


def _changes_probe_type(current: Mapping[str, Any], value: Mapping[str, Any]) -> bool:
    """Return whether the user replaces a probe by one of another type.

    A probe may have only one, so the two cannot be merged.
    """
    types = {"httpGet", "exec", "tcpSocket", "grpc"}
    return (
        bool(types & current.keys())
        and bool(types & value.keys())
        and not types & current.keys() & value.keys()
    )


def _merge_lists(default: Sequence[Any], user: Sequence[Any], name: str) -> list[Any]:
    keys = _MERGE_KEYS[name]
    merged = list(default)
    positions = {_key(entry, keys): position for position, entry in enumerate(merged)}
    for entry in user:
        position = positions.setdefault(_key(entry, keys), len(merged))
        if position == len(merged):
            merged.append(entry)
        elif name in _MERGED_ENTRIES and isinstance(entry, dict):
            merged[position] = strategic_merge(merged[position], entry)
        else:
            merged[position] = entry
    return merged


def _key(entry: Any, keys: tuple[str, ...]) -> tuple[Any, ...]:
    return tuple(entry.get(key) for key in keys) if isinstance(entry, dict) else (repr(entry),)
