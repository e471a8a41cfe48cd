"""What the operator's settings forbid in jobs.

Anyone who may create a FederatedJob can create pods through the operator. This module therefore limits what a job may do, both before the
dry run of its pods and before each pod creation, since ``workers.data`` may grow while a job runs.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

from fedcore_operator.api.names import QUEUE_LABEL, Role

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings

_POD_FIELDS = {"affinity", "containers", "nodeSelector", "serviceAccountName", "tolerations", "topologySpreadConstraints"}
_CONTAINER_FIELDS = {"env", "name", "resources"}
_CLAIM_FIELDS = {"accessModes", "resources", "storageClassName"}
"""Excludes the fields that bind another volume or clone another claim."""
_VALUE_CHARS = 80


def forbidden_fields(job: Job, settings: OperatorSettings) -> list[str]:
    """Return the forbidden settings in a job, one sentence each with the field, its value and the rule. Empty if the job is allowed.

    `fedcore_operator.resources.template_merge.template_problems` must have found nothing.
    """
    if job.namespace == settings.operator_namespace:
        rule = "pods there could mount the key of the operator's certificate authority; choose another namespace"
        return [f"metadata.namespace: {job.namespace} is the operator's own, and {rule}"]
    if job.queue is not None:
        return [f"metadata.labels: FedCore does not support Kueue; remove {QUEUE_LABEL} to run the job without a queue"]
    policy, is_open = _Policy(settings), settings.templates == "any"
    return [
        *_project_problems(job, settings),
        *([] if is_open else policy.problems(job)),
        *policy.credential_problems(job),
    ]


def _project_problems(job: Job, settings: OperatorSettings) -> Iterator[str]:
    if job.spec.project is None or settings.projects == "always" or (settings.projects, settings.templates) == ("auto", "any"):
        return
    rule = "jobs.projects.allow=never" if settings.projects == "never" else f"jobs.templates={settings.templates}"
    yield f"spec.project: shipped code is forbidden by {rule}; build an image, or ask the administrator to set jobs.projects.allow=always"


class _Policy:
    """The rules of ``jobs.templates`` and ``jobs.allowed`` in the chart."""

    def __init__(self, settings: OperatorSettings) -> None:
        self._templates = settings.templates
        self._pull_secrets = settings.image_pull_secrets
        self._allowed = {
            "images": settings.allowed_images,
            "serviceAccounts": settings.allowed_service_accounts,
            "secrets": settings.allowed_secrets,
            "claims": settings.allowed_claims,
        }

    def credential_problems(self, job: Job) -> Iterator[str]:
        """Yield the ServiceAccounts and Secrets that a job names and may not use."""
        for part, template in (("coordinator", job.spec.coordinator.template), ("workers", job.spec.workers.template)):
            path, pod = f"spec.{part}.template.spec", (template or {}).get("spec", {})
            for field in ("serviceAccountName", "serviceAccount"):  # the second is deprecated, but works
                if pod.get(field) not in (None, "", "default"):  # pods have the default account anyway
                    yield from self._name(f"{path}.{field}", pod[field], "serviceAccounts")
            for position, entry in enumerate(pod.get("imagePullSecrets", [])):
                if entry.get("name") not in self._pull_secrets:  # pods have those of the chart anyway
                    yield from self._name(f"{path}.imagePullSecrets[{position}].name", entry.get("name"), "secrets")
            yield from self._secrets(path, pod)
        for position, data in enumerate(job.spec.workers.data):
            yield from self._secrets(f"spec.workers.data[{position}].volume", data.volume)

    def _secrets(self, path: str, value: Any) -> Iterator[str]:
        """Check every reference to a Secret in a part of a pod. They are found by Kubernetes' naming, which new fields follow too."""
        if isinstance(value, list):
            for position, item in enumerate(value):
                yield from self._secrets(f"{path}[{position}]", item)
        elif isinstance(value, dict):
            for field, below in value.items():
                if field.lower() == "secretname":
                    yield from self._name(f"{path}.{field}", below, "secrets")
                elif field.lower().endswith(("secret", "secretref", "secretkeyref")) and isinstance(below, dict):
                    yield from self._name(f"{path}.{field}.name", below.get("name"), "secrets")
                yield from self._secrets(f"{path}.{field}", below)

    def problems(self, job: Job) -> Iterator[str]:
        """Yield what else ``placement`` or ``none`` forbids."""
        coordinator, workers = job.spec.coordinator, job.spec.workers
        yield from self._name("spec.coordinator.image", coordinator.image, "images")
        yield from self._template("spec.coordinator.template", coordinator.template or {}, Role.COORDINATOR)
        yield from self._name("spec.coordinator.checkpoint.claimName", coordinator.checkpoint.claim_name, "claims")
        yield from self._claim("spec.coordinator.checkpoint.volumeClaimTemplate", coordinator.checkpoint.volume_claim_template)
        yield from self._name("spec.workers.image", workers.image, "images")
        yield from self._template("spec.workers.template", workers.template or {}, Role.WORKER)
        yield from self._name("spec.workers.stateClaimName", workers.state_claim_name, "claims")
        yield from self._claim("spec.workers.stateClaimTemplate", workers.state_claim_template)
        for position, entry in enumerate(workers.data):
            path = f"spec.workers.data[{position}]"
            yield from self._name(f"{path}.claimName", entry.claim_name, "claims")
            for kind, source in (entry.volume or {}).items():
                yield from self._volume(f"{path}.volume.{kind}", kind, source)

    def _template(self, path: str, template: Mapping[str, Any], role: Role) -> Iterator[str]:
        if self._templates == "none":
            yield from self._fields(path, template, ())
            return
        pod = template.get("spec", {})
        yield from self._fields(path, template, {"spec"})
        yield from self._fields(f"{path}.spec", pod, _POD_FIELDS)
        for position, container in enumerate(pod.get("containers", [])):
            location = f"{path}.spec.containers[{position}]"
            if container.get("name") != role:
                yield self._problem(location, container, f"allows only the container {role}")
                continue
            yield from self._fields(location, container, _CONTAINER_FIELDS)

    def _volume(self, path: str, kind: str, source: Any) -> Iterator[str]:
        match kind, source:
            case "configMap" | "secret", _:
                pass
            case "image", {"reference": name}:
                yield from self._name(f"{path}.reference", name, "images")
            case "ephemeral", {"volumeClaimTemplate": {"spec": {}} as template}:
                yield from self._claim(f"{path}.volumeClaimTemplate", template)
            case _:  # nfs and csi name data by its address, which no pattern covers
                yield self._problem(path, source, "allows only claimName, and volumes of the kinds configMap, ephemeral, image and secret")

    def _claim(self, path: str, template: Mapping[str, Any] | None) -> Iterator[str]:
        if template is not None:
            yield from self._fields(path, template, {"spec"})
            yield from self._fields(f"{path}.spec", template.get("spec", {}), _CLAIM_FIELDS)

    def _fields(self, path: str, given: Mapping[str, Any], allowed: Collection[str]) -> Iterator[str]:
        rule = f"allows only {', '.join(sorted(allowed))} here" if allowed else "allows no templates"
        return (self._problem(f"{path}.{name}", value, rule) for name, value in given.items() if name not in allowed)

    def _problem(self, path: str, value: Any, rule: str) -> str:
        text = value if isinstance(value, str) else json.dumps(value, default=str)
        short = text if len(text) <= _VALUE_CHARS else f"{text[:_VALUE_CHARS]}..."
        return f"{path}: {short} is forbidden; jobs.templates={self._templates} {rule}"

    def _name(self, path: str, name: Any, kind: str) -> Iterator[str]:
        patterns = self._allowed[kind]
        if name is not None and not any(_matches(str(name), pattern) for pattern in patterns):
            yield f"{path}: {name} is forbidden; jobs.allowed.{kind} has {', '.join(patterns) or 'no names'}"


def _matches(name: str, pattern: str) -> bool:
    """Return whether a name matches a pattern, in which ``*`` matches any characters, including the ``{index}`` of a claim."""
    literal = (re.escape(part) for part in pattern.split("*"))
    return re.fullmatch(".*".join(literal), name.replace("{index}", "\0"), re.DOTALL) is not None
