"""Names, labels and ports that the operator uses in a cluster.

They are API: charts, monitors, policies and users select by them.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from fedcore.spec import API_VERSION
from fedcore.spec.pod_checks import LABEL_PREFIX

if TYPE_CHECKING:
    from fedcore_operator.api.job import StoredJob

GROUP, VERSION = API_VERSION.split("/")
PLURAL = "federatedjobs"
SITES = "federatedsites"
STUDIES = "federatedstudies"
CONTROLLER_NAME = "fedcore.dev/operator"
"""``reportingController`` of the operator's events."""
FIELD_MANAGER = "fedcore-operator"
"""Field manager of everything that the operator creates or applies."""

JOB_LABEL = f"{LABEL_PREFIX}job"
ROLE_LABEL = f"{LABEL_PREFIX}role"
INDEX_LABEL = f"{LABEL_PREFIX}index"
ATTEMPT_LABEL = f"{LABEL_PREFIX}attempt"
JOB_INPUT_ANNOTATION = f"{LABEL_PREFIX}job-input"
"""On the coordinator's pod; see `fedcore_operator.resources.job_input`."""
SIGNATURE_ANNOTATION = f"{LABEL_PREFIX}signature"
"""On each pod of a job: proves that the operator created the pod."""
CERTIFICATES_ANNOTATION = f"{LABEL_PREFIX}certificates"
"""On every pod of a job with TLS: the coordinator's own certificate, or the trusted CA certificates
for a worker."""
RETRY_ANNOTATION = f"{LABEL_PREFIX}retry"
"""On the PodGroup while a member has no node; see
`fedcore_operator.resources.pod_group.with_retry`."""
POD_GROUP_LABEL = "scheduling.x-k8s.io/pod-group"
"""Makes a pod a member of a PodGroup of the Coscheduling plugin."""
OPERATOR_LABELS = {"app.kubernetes.io/name": "fedcore", "app.kubernetes.io/component": "operator"}
"""Labels that the chart gives the operator's pods; network policies let pods with them in."""
GATEWAY_LABELS = {"app.kubernetes.io/name": "fedcore", "app.kubernetes.io/component": "gateway"}
"""The same for the pods of the gateway."""

RPC_PORT = 8470
METRICS_PORT = 9464
START_MODEL_PORT = 8471
"""Open only while a coordinator waits for the model on an earlier job's volume."""
READER = "reader"
"""Role label and container of the pod that sends that model."""
COORDINATOR_HOSTNAME = "coordinator"


class Role(StrEnum):
    """Role of a pod.

    The value is its label, its container's name and the subcommand of ``fedcore`` that it runs.
    """

    COORDINATOR = "coordinator"
    WORKER = "worker"


def pod_name(job: StoredJob, index: int | None, attempt: int) -> str:
    """Return a pod's name; ``index`` is None for the coordinator."""
    process = Role.COORDINATOR if index is None else f"{Role.WORKER}-{index}"
    return f"{job.name}-{process}-{attempt}"


def reader_name(job: StoredJob, attempt: int) -> str:
    """Return the name of the pod that sends the initial model to an attempt of the coordinator."""
    return f"{job.name}-{READER}-{attempt}"


def run_name(job: StoredJob) -> str:
    """Return a name for the job's run that is unique even among jobs of the same name."""
    return f"{job.name}-{job.uid[:8]}"


def secret_name(job: StoredJob, index: int | None, attempt: int) -> str:
    """Return the name of a pod's Secret, which a later job of the same name does not need."""
    return f"{pod_name(job, index, attempt)}-{job.uid[:8]}"


def claim_name(job: StoredJob) -> str:
    """Return the name of the PersistentVolumeClaim for the run directory.

    It outlives the job, so a later job must not need the name.
    """
    return f"{run_name(job)}-checkpoint"


def pod_group_name(job: StoredJob, attempt_base: int) -> str:
    """Return the name of the workers' PodGroup.

    Each start has its own, or pods that are still terminating would count as members.
    """
    return f"{run_name(job)}-{attempt_base}"


def workload_name(job: StoredJob, attempt_base: int) -> str:
    """Return the name of a new Workload. An earlier one may still hold the quota of old pods."""
    return f"{run_name(job)}-{attempt_base}"


def coordinator_address(job: StoredJob) -> str:
    """Return the host and port at which workers reach the coordinator."""
    return f"{job.name}.{job.namespace}.svc:{RPC_PORT}"
