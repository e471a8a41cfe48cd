"""What the operator refuses in a job's pods on any cluster. ``fedcore validate`` checks the same.

Everything else that may be wrong with a pod is left to the chart's rules and the API server.
"""

from __future__ import annotations

import difflib
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.protocol.conflicts import SCAFFOLD
from fedcore.spec.field_schema import show_field
from fedcore.spec.indexes import format_indexes, parse_indexes
from fedcore.spec.quantities import parse_quantity

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from fedcore.spec import Spec
    from fedcore.spec.field_schema import FieldPath

LABEL_PREFIX = "fedcore.dev/"
"""Prefix of labels and annotations that are reserved for the operator."""
_COMMON_ENV = (
    "FEDCORE_JOB",
    "FEDCORE_ROLE",
    "FEDCORE_ATTEMPT",
    "FEDCORE_TERMINATION_FILE",
    "FEDCORE_METRICS_HOST",
    "FEDCORE_INSECURE",
    "FEDCORE_VOLUME_LIMITS",
    "FEDCORE_STORAGE_LIMIT",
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
    "FEDCORE_SEND_LOG",
    "FEDCORE_LOG_DIR",
)
"""Environment variables that the operator sets on workers."""
RUNTIME_DIR = "/srv/fedcore-runtime"
"""Where a container finds FedCore if its image lacks it."""
RESERVED_PATHS = ("/etc/fedcore", "/var/lib/fedcore", "/run/fedcore", "/srv/fedcore", RUNTIME_DIR)
"""Directories below which only the operator mounts volumes."""

_RESERVED_VOLUMES = "fedcore-"
_RESERVED_POD_FIELDS = ("restartPolicy", "hostname", "subdomain")
_POD_LISTS = ("containers", "initContainers", "volumes", "tolerations", "imagePullSecrets")
_CONTAINER_LISTS = ("env", "volumeMounts", "ports")


POD_SPEC_FIELDS = (
    "affinity",
    "containers",
    "imagePullSecrets",
    "initContainers",
    "nodeSelector",
    "priorityClassName",
    "runtimeClassName",
    "schedulerName",
    "securityContext",
    "serviceAccountName",
    "terminationGracePeriodSeconds",
    "tolerations",
    "topologySpreadConstraints",
    "volumes",
)
"""The fields of a pod's spec that jobs commonly set. The API server knows the others."""
_MISSPELLED_SIMILARITY = 0.9
"""Above that of any two real fields, such as serviceAccount and serviceAccountName."""


class PodProblem(NamedTuple):
    """A field that the operator refuses."""

    path: FieldPath
    message: str

    def __str__(self) -> str:
        return f"{show_field(self.path)}: {self.message}"


def find_pod_problems(spec: Spec) -> list[PodProblem]:
    """Return what is wrong with a job's pod templates, resources, variables, mounts and claims."""
    workers = spec.workers
    coordinator = spec.coordinator
    problems = [
        *_check_pod(coordinator.template or {}, "coordinator", "coordinator", COORDINATOR_ENV),
        *_check_pod(workers.template or {}, "workers", "worker", WORKER_ENV),
        *_check_container(workers.container_settings, ("spec", "workers"), WORKER_ENV),
    ]
    for position, entry in enumerate(workers.data):
        path = ("spec", "workers", "data", position)
        problems += _check_resources(entry.resources or {}, (*path, "resources"))
        if entry.mount_path is not None and _is_reserved(entry.mount_path):
            message = f"{entry.mount_path} is reserved for the operator; choose another path"
            problems.append(PodProblem((*path, "mountPath"), message))
    problems += _check_outline(
        coordinator.checkpoint.volume_claim_template or {},
        ("spec", "coordinator", "checkpoint", "volumeClaimTemplate"),
    )
    problems += _check_outline(
        workers.state_claim_template or {}, ("spec", "workers", "stateClaimTemplate")
    )
    # The containers can be looked at only in templates of the right shape.
    if not problems and spec.project is not None:
        problems += _check_commands(spec)
    return problems


def _check_commands(spec: Spec) -> Iterator[PodProblem]:
    """Yield the commands that would replace the one that unpacks a shipped project."""
    assert spec.project is not None
    places = [("workers", spec.workers.template, "worker")]
    if spec.strategy is not None:
        places.append(("coordinator", spec.coordinator.template, "strategy"))
    if spec.project.for_sites or spec.task.start_path is not None:
        places.append(("coordinator", spec.coordinator.template, "coordinator"))
    for section, template, name in places:
        if "command" in find_container(template or {}, name):
            message = (
                f"the container {name} has a command, so it would start without the project's "
                "files; remove the command, or put the code into the image and use kubectl apply"
            )
            yield PodProblem(("spec", section, "template"), message)


def find_container(template: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return the container of this name in a pod template; empty if there is none."""
    containers = containers_of(template.get("spec", {})).values()
    return next((container for container in containers if container.get("name") == name), {})


def find_lost_state(spec: Spec) -> list[PodProblem]:
    """Return the state that a job needs and a new pod would lack. Other machines keep it anyway."""
    workers = spec.workers
    has_state_claim = workers.state_claim_template is not None or workers.state_claim_name
    workers_forget = workers.own_slots and not (has_state_claim or workers.state_volume)
    remedy = "give the workers volumes with workers.stateVolume: true, or with a claim of your own"
    problems = []

    # A privacy ledger must outlive the pod that writes it.
    forgets = "a new pod would forget the budget already spent"
    if spec.client_privacy is not None and spec.coordinator.checkpoint.ephemeral:
        message = f"{forgets}; remove coordinator.checkpoint.ephemeral"
        problems.append(PodProblem(("spec", "privacy"), message))
    if spec.privacy_plan is not None and workers_forget:
        problems.append(PodProblem(("spec", "privacy"), f"{forgets}; {remedy}"))

    # The server's control variate would keep the share of one that is lost, and bias all rounds.
    is_scaffold = spec.strategy is not None and spec.strategy.entrypoint in SCAFFOLD.values
    if is_scaffold and workers_forget:
        message = f"a new pod would forget SCAFFOLD's control variates; {remedy}"
        problems.append(PodProblem(("spec", "strategy"), message))
    return problems


def describe_uncovered_workers(spec: Spec) -> str:
    """Say which workers ``workers.data`` leaves out although it mounts data; empty if none."""
    workers = spec.workers
    # Entries without a volume only place some workers, or give them other resources.
    if all(entry.mount_path is None for entry in workers.data):
        return ""
    uncovered = set(workers.own_slots)
    for entry in workers.data:
        uncovered -= parse_indexes(entry.indexes)
    if not uncovered:
        return ""
    noun = "index" if len(uncovered) == 1 else "indexes"
    return f"no entry of spec.workers.data covers the {noun} {format_indexes(uncovered)}"


def describe_unused_pod_settings(spec: Spec) -> str:
    """Say which settings of pods have no effect since all workers are sites; empty if none."""
    workers = spec.workers
    if workers.own_slots or workers.evaluators:
        return ""
    settings: dict[str, object] = {"resources": workers.resources, "env": workers.env}
    # A strategy runs in the workers' image, with the pull secrets of their template.
    if spec.strategy is None:
        settings |= {"image": workers.image, "template": workers.template}
    unused = [f"spec.workers.{name}" for name, value in sorted(settings.items()) if value]
    if not unused:
        return ""
    return (
        f"all workers are at sites, which choose their own images and GPUs, so nothing uses "
        f"{', '.join(unused)}"
    )


def _check_pod(
    template: Mapping[str, Any], section: str, role: str, variables: tuple[str, ...]
) -> Iterator[PodProblem]:
    """Check a pod template. ``role`` is the name of our container, which gets ``variables``."""
    yield from _check_outline(template, ("spec", section, "template"))
    path = ("spec", section, "template", "spec")
    pod = template.get("spec", {})
    if not isinstance(pod, dict):
        return
    yield from _check_field_names(pod, path)
    for name in _POD_LISTS:
        if not _is_list_of_mappings(pod.get(name, [])):
            yield PodProblem((*path, name), "must be a list of mappings")
            return
    for volume in pod.get("volumes", []):
        if str(volume.get("name")).startswith(_RESERVED_VOLUMES):
            message = f"the name {volume['name']} is reserved for the operator; choose another"
            yield PodProblem((*path, "volumes"), message)
    yield from _check_containers(pod, path, role, variables)


def _check_field_names(pod: Mapping[str, Any], path: FieldPath) -> Iterator[PodProblem]:
    for name in pod:
        similar = difflib.get_close_matches(name, POD_SPEC_FIELDS, 1, _MISSPELLED_SIMILARITY)
        if name in _RESERVED_POD_FIELDS:
            yield PodProblem((*path, name), "set by the operator; remove it")
        elif similar and name not in POD_SPEC_FIELDS:
            yield PodProblem((*path, name), f'unknown field, did you mean "{similar[0]}"?')


def _check_containers(
    pod: Mapping[str, Any], path: FieldPath, role: str, variables: tuple[str, ...]
) -> Iterator[PodProblem]:
    # A container of another name becomes a sidecar, and the job would train without its settings.
    container_names = [container.get("name") for container in pod.get("containers", [])]
    if container_names and role not in container_names:
        message = (
            f"no container is called {role}, so FedCore would run in none of them; name yours "
            f"{role}, or add `- name: {role}` if the others are sidecars"
        )
        yield PodProblem((*path, "containers"), message)
    for group in ("containers", "initContainers"):
        for position, container in enumerate(pod.get(group, [])):
            # The operator sets variables only in its own container.
            is_ours = group == "containers" and container.get("name") == role
            reserved = variables if is_ours else ()
            yield from _check_container(container, (*path, group, position), reserved)


def containers_of(pod: Mapping[str, Any]) -> dict[str, Any]:
    """Return all containers in the spec of a pod by their paths, such as ``initContainers[0]``."""
    containers = {}
    for group in ("containers", "initContainers"):
        for position, container in enumerate(pod.get(group, [])):
            containers[f"{group}[{position}]"] = container
    return containers


def _check_container(
    container: Mapping[str, Any], path: FieldPath, variables: tuple[str, ...]
) -> Iterator[PodProblem]:
    for name in _CONTAINER_LISTS:
        if not _is_list_of_mappings(container.get(name, [])):
            yield PodProblem((*path, name), "must be a list of mappings")
            return
    for variable in container.get("env", []):
        if variable.get("name") in variables:
            message = f"{variable['name']} is set by the operator; remove it"
            yield PodProblem((*path, "env"), message)
    for mount in container.get("volumeMounts", []):
        if _is_reserved(str(mount.get("mountPath", ""))):
            message = f"{mount['mountPath']} is reserved for the operator; choose another path"
            yield PodProblem((*path, "volumeMounts"), message)
    yield from _check_resources(container.get("resources", {}), (*path, "resources"))


def _check_resources(resources: Any, path: FieldPath) -> Iterator[PodProblem]:
    if not isinstance(resources, dict):
        yield PodProblem(path, "must be a mapping")
        return
    for name, amounts in resources.items():
        # The API server would drop an unknown field, and the pod would run without its GPU.
        if name not in {"requests", "limits", "claims"}:
            message = (
                "unknown field; put it below limits or requests, as in limits: {nvidia.com/gpu: 1}"
            )
            yield PodProblem((*path, name), message)
        elif name != "claims":
            yield from _check_amounts(amounts, (*path, name))


def _check_amounts(amounts: Any, path: FieldPath) -> Iterator[PodProblem]:
    if not isinstance(amounts, dict):
        yield PodProblem(path, "must be a mapping")
        return
    for name, amount in amounts.items():
        is_known = name in {"cpu", "memory", "ephemeral-storage"} or name.startswith("hugepages-")
        if not is_known and "/" not in name:
            message = "unknown resource; choose cpu, memory, or a device such as nvidia.com/gpu"
            yield PodProblem((*path, name), message)
        elif parse_quantity(amount) is None:
            message = f'"{amount}" is not a Kubernetes quantity; write one such as 2, 500m or 4Gi'
            yield PodProblem((*path, name), message)


def _check_metadata(metadata: Any, path: FieldPath) -> Iterator[PodProblem]:
    if not isinstance(metadata, dict):
        yield PodProblem(path, "must be a mapping")
        return
    for name, entries in metadata.items():
        if name not in {"labels", "annotations"}:
            message = "set by the operator; only labels and annotations are allowed here"
            yield PodProblem((*path, name), message)
        elif not isinstance(entries, dict):
            yield PodProblem((*path, name), "must be a mapping")
        else:
            for key in entries:
                if str(key).startswith(LABEL_PREFIX):
                    message = f"{key} is reserved for the operator; remove it"
                    yield PodProblem((*path, name), message)


def _check_outline(template: Mapping[str, Any], path: FieldPath) -> Iterator[PodProblem]:
    """Yield what is wrong with the template of a pod or a claim, outside of its spec."""
    for name in template:
        if name in {"metadata", "spec"}:
            continue
        message = "unknown field; choose from metadata, spec"
        if path == ("spec", "workers", "template") and name in {"resources", "env", "image"}:
            message = f"unknown field; move it to spec.workers.{name}"
        elif path[-1] == "template" and name in POD_SPEC_FIELDS:
            message = f"unknown field; move it to {show_field((*path, 'spec', name))}"
        yield PodProblem((*path, name), message)
    yield from _check_metadata(template.get("metadata", {}), (*path, "metadata"))
    if not isinstance(template.get("spec", {}), dict):
        yield PodProblem((*path, "spec"), "must be a mapping")


def _is_list_of_mappings(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)


def _is_reserved(path: str) -> bool:
    # Kubernetes treats a relative path, and one with several leading slashes, as absolute.
    absolute = PurePosixPath("/", path.lstrip("/"))
    return any(absolute.is_relative_to(directory) for directory in RESERVED_PATHS)
