"""Settings of the operator, read at startup from the ``FEDCORE_*`` variables of the chart."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import BeforeValidator, ConfigDict, Field, Json

from fedcore._util.process.options import ProcessOptions
from fedcore_operator.api.profiles import Profile, inherit

if TYPE_CHECKING:
    from collections.abc import Mapping

PolicyEntries = Annotated[list[dict[str, Any]], Json]
"""JSON list of peers or rules of a NetworkPolicy, as Kubernetes writes them."""


def _split(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    return tuple(part.strip() for part in value.split(",") if part.strip())


NameList = Annotated[tuple[str, ...], BeforeValidator(_split)]


class _Settings(ProcessOptions):
    """Settings common to the operator and the hub. Field ``x`` is the variable ``FEDCORE_X``."""

    model_config = ConfigDict(use_attribute_docstrings=True)

    namespaces: NameList = ()
    """Namespaces to watch, separated by commas. Empty: all namespaces."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    """Lowest level that is logged."""
    log_format: Literal["text", "json"] = "json"
    """Format of log lines."""

    @classmethod
    def _describe(cls, details: Mapping[str, Any]) -> str:
        """Name only the variable, because the operator has no flags."""
        if not details["loc"]:
            return str(details["msg"])
        name = cls.variable(str(details["loc"][0]))
        if details["type"] == "missing":
            return f"{name} is required"
        return f"{name}: {details['msg']}, got {details['input']!r}"


class HubSettings(_Settings):
    """Settings of the hub in the gateway."""

    hub_key_file: str = "/etc/fedcore/hub/key"
    """File with the key from which the hub's key pair is derived, in a Secret that the operator
    creates."""
    hub_port: int = Field(8471, ge=0, le=65535)
    """Port on the loopback interface, for the HAProxy of the same pod."""
    proxy_socket: str = ""
    """Socket of HAProxy's master process, which is asked to reload its certificates when they
    change."""
    proxy_files: NameList = ()
    """These certificates, separated by commas."""


class OperatorSettings(_Settings):
    """Settings of the operator."""

    operator_namespace: str = Field(min_length=1)
    """Namespace of the operator's own pod. Network policies let it poll coordinators from there."""
    operator_pod: str = "fedcore-operator"
    """Name of the operator's own pod. Identifies the holder of the Lease and the reporter of
    events."""
    bind_address: str = "127.0.0.1"
    """Address on which probes and metrics are served. The chart sets the pod's own, IPv4 or
    IPv6."""
    health_port: int = Field(8081, ge=0, le=65535)
    """Port of ``/healthz``."""
    metrics_port: int = Field(8080, ge=0, le=65535)
    """Port of ``/metrics`` and ``/readyz``."""
    ca_dir: str = "/etc/fedcore/ca"
    """Directory where the Secret with the operator's certificate authority is mounted."""
    ca_secret: str = "fedcore-ca"  # noqa: S105 - a name
    """Name of that Secret. The operator creates it at its first start."""
    hub_secret: str = ""
    """Name of the Secret with the hub's key, which the operator creates in its own namespace.
    Empty: there is no gateway."""
    profiles: Annotated[dict[str, Profile], BeforeValidator(inherit), Json]
    """JSON map of the profiles by name, with one called ``default``."""
    image_pull_secrets: NameList = ()
    """Names of image pull Secrets, separated by commas. They must exist in the jobs' namespaces."""
    templates: Literal["any", "placement", "none"] = "any"
    """What jobs may set in pod templates. ``any``: everything; ``placement``: nodes, resources and
    variables; ``none``: nothing. The lists of images and claims below apply unless it is ``any``;
    those of ServiceAccounts and Secrets always apply."""
    allowed_images: NameList = ("*",)
    """Images that jobs may use, separated by commas. ``*`` matches any characters, here and in the
    next five lists."""
    allowed_service_accounts: NameList = ()
    """ServiceAccounts that jobs may use."""
    allowed_secrets: NameList = ()
    """Secrets that jobs may read."""
    allowed_claims: NameList = ()
    """Existing PersistentVolumeClaims that jobs may mount."""
    allowed_variables: NameList = ()
    """Environment variables that jobs may set. It applies unless ``templates`` is ``any`` or
    ``projects`` is ``always``."""
    allowed_scripts: NameList = ()
    """Scripts of an image that jobs may name in ``task.script.path``. It applies whenever
    ``allowed_variables`` does."""
    projects: Literal["auto", "always", "never"] = "auto"
    """Whether jobs may ship code in ``spec.project``. ``auto``: only if ``templates`` is ``any``,
    which lets them run any code anyway."""
    project_index: str = ""
    """URL of the package index for the requirements of projects. Empty: the image must satisfy
    them."""
    project_index_secret: str = ""
    """Name of the Secret with ``username``, ``password`` and ``ca.crt`` for this index, in the
    jobs' namespaces. Empty: it needs none."""
    project_index_egress: PolicyEntries = Field("[]", validate_default=True)
    """JSON list of egress rules that lead to this index."""
    job_log_format: Literal["text", "json"] = "text"
    """Format of the log lines of coordinators, strategies and workers."""
    network_policy: bool = True
    """Create network policies for each job."""
    dns: PolicyEntries = Field(
        '[{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},'
        ' "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]',
        min_length=1,  # an empty list would allow any address
        validate_default=True,
    )
    """JSON list of network policy peers that answer DNS. In a pod, the operator adds the name
    servers that the kubelet gives to pods."""
    monitoring_from: PolicyEntries = Field("[]", validate_default=True)
    """JSON list of network policy peers that may scrape coordinators."""
    disruption_budget: bool = True
    """Create a PodDisruptionBudget for the workers of each job."""
    retain_volumes: bool = False
    """Give the volume of each checkpoint claim that outlives its job the reclaim policy Retain, so
    that it outlives the claim and its namespace too. This needs a ClusterRole."""
    gang_scheduler: str = ""
    """Name of a scheduler with the Coscheduling plugin, which admits a job only if its quorum fits.
    Empty: pods are scheduled singly."""
    metrics_monitored: bool = False
    """Prometheus scrapes coordinators, so they wait for a last scrape before they exit; see
    ``spec.metrics.lingerSeconds``."""
    test_namespace: str = ""
    """Namespace in which ``check`` tries the profiles that it may use. Empty: the first of
    ``namespaces``, or else ``default``."""
    progress_poll_seconds: int = Field(10, ge=1, le=300)
    """Seconds between polls of a running coordinator's progress. 10: even a round of a minute is
    seen several times."""
