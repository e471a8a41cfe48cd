"""Pod templates: how they are merged over the defaults, and what they must not contain.

`template_problems` runs first, so that `strategic_merge` can rely on the shape of a template.
Everything else that may be wrong with one is left to the API server's dry run.
"""

from __future__ import annotations

from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

from fedcore.protocol.conflicts import SCAFFOLD
from fedcore_operator.api.names import LABEL_PREFIX, Role

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.spec import Spec


_COMMON_ENV = (
    "FEDCORE_JOB",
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
    "FEDCORE_DRAIN_SECONDS",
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
    """Return what is wrong with a job's pod templates, mounts and claims, one sentence each."""
    workers = spec.workers
    checkpoint = spec.coordinator.checkpoint
    problems = [
        *_pod_problems(
            spec.coordinator.template or {}, "coordinator", Role.COORDINATOR, COORDINATOR_ENV
        ),
        *_pod_problems(workers.template or {}, "workers", Role.WORKER, WORKER_ENV),
    ]
    for position, entry in enumerate(workers.data):
        if entry.mount_path is not None and _is_reserved(entry.mount_path):
            problems.append(
                f"spec.workers.data[{position}].mountPath: {entry.mount_path} is reserved for the "
                "operator"
            )
    problems += _outline_problems(
        checkpoint.volume_claim_template or {}, "spec.coordinator.checkpoint.volumeClaimTemplate"
    )
    problems += _outline_problems(
        workers.state_claim_template or {}, "spec.workers.stateClaimTemplate"
    )

    # A privacy ledger must outlive the pod that writes it.
    forgets = "spec.privacy: a new pod would forget the budget already spent"
    if spec.client_privacy is not None and checkpoint.ephemeral:
        problems.append(f"{forgets}; remove coordinator.checkpoint.ephemeral")
    keeps_state = workers.state_claim_template is not None or workers.state_claim_name
    if spec.privacy_plan is not None and workers.own_slots and not keeps_state:
        problems.append(f"{forgets}; set workers.stateClaimTemplate or stateClaimName")
    # The server's control variate would keep the share of one that is lost, and bias all rounds.
    is_scaffold = spec.strategy is not None and spec.strategy.entrypoint in SCAFFOLD.values
    if is_scaffold and workers.own_slots and not keeps_state:
        problems.append(
            "spec.strategy: a new pod would forget SCAFFOLD's control variates; set "
            "workers.stateClaimTemplate or stateClaimName"
        )
    return problems


def _pod_problems(
    template: Mapping[str, Any], field: str, role: Role, variables: tuple[str, ...]
) -> Iterator[str]:
    path = f"spec.{field}.template"
    yield from _outline_problems(template, path)
    pod = template.get("spec", {})
    if not isinstance(pod, dict):
        return
    for name in _RESERVED_POD_FIELDS:
        if name in pod:
            yield f"{path}.spec.{name}: set by the operator; remove it"
    for name in _POD_LISTS:
        if not _is_list_of_mappings(pod.get(name, [])):
            yield f"{path}.spec.{name}: must be a list of mappings"
            return
    for volume in pod.get("volumes", []):
        if str(volume.get("name")).startswith(_RESERVED_VOLUMES):
            yield f"{path}.spec.volumes: the name {volume['name']} is reserved for the operator"
    for location, container in containers_of(pod).items():
        # The operator sets variables only in its own container.
        is_ours = location.startswith("containers") and container.get("name") == role
        reserved = variables if is_ours else ()
        yield from _container_problems(container, f"{path}.spec.{location}", reserved)


def containers_of(pod: Mapping[str, Any]) -> dict[str, Any]:
    """Return all containers in the spec of a pod by their paths, such as ``initContainers[0]``."""
    containers = {}
    for group in ("containers", "initContainers"):
        for position, container in enumerate(pod.get(group, [])):
            containers[f"{group}[{position}]"] = container
    return containers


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
        for key in entries:
            if str(key).startswith(LABEL_PREFIX):
                yield f"{path}.{name}: {key} is reserved for the operator"


def _outline_problems(template: Mapping[str, Any], path: str) -> Iterator[str]:
    """Yield what is wrong with the template of a pod or a claim, outside of its spec."""
    for name in template:
        if name not in {"metadata", "spec"}:
            yield f"{path}.{name}: unknown field; choose from metadata, spec"
    yield from _metadata_problems(template.get("metadata", {}), f"{path}.metadata")
    if not isinstance(template.get("spec", {}), dict):
        yield f"{path}.spec: must be a mapping"


def _is_list_of_mappings(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)


def _is_reserved(path: str) -> bool:
    # Kubernetes treats a relative path, and one with several leading slashes, as absolute.
    absolute = PurePosixPath("/", path.lstrip("/"))
    return any(absolute.is_relative_to(directory) for directory in RESERVED_PATHS)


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
    """Return the default with the user's values merged over it, as `kubectl apply` does.

    The arguments are not changed.

    Maps are merged by key. Lists in `_MERGE_KEYS` are merged by those keys, the default's entries
    first. Other lists are replaced.
    """
    merged = dict(default)
    for name, value in user.items():
        current: Any = merged.get(name)
        if _are_mergeable_maps(current, value):
            merged[name] = strategic_merge(current, value)
        elif isinstance(current, list) and isinstance(value, list) and name in _MERGE_KEYS:
            merged[name] = _merge_lists(current, value, name)
        else:
            merged[name] = value
    return merged


def _are_mergeable_maps(current: Any, value: Any) -> bool:
    """Return whether both values are maps that can be merged by key."""
    if not (isinstance(current, dict) and isinstance(value, dict)):
        return False
    # A probe may have only one type, so a probe of another type replaces ours.
    probe_types = {"httpGet", "exec", "tcpSocket", "grpc"}
    our_type = probe_types & current.keys()
    their_type = probe_types & value.keys()
    return not our_type or not their_type or our_type <= their_type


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
