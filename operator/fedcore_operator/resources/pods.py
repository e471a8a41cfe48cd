"""The pods of a job: secure defaults, then the job's profile, then its pod template.

A worker then gets ``workers.resources`` and ``workers.env``, and last its entries of
``workers.data``.

They are bare pods, not Jobs or a StatefulSet: the operator decides and counts every restart, the
coordinator and the workers follow different rules, and a single worker can come back into an open
round while the others train on.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore._util.process.addresses import ALL_INTERFACES
from fedcore.spec.state_claims import LOGS_SUFFIX
from fedcore.spec.status import Images
from fedcore_operator.api import names
from fedcore_operator.api.conditions import ConditionType, is_finished, is_true
from fedcore_operator.api.names import Role
from fedcore_operator.api.profiles import profile_of
from fedcore_operator.resources.checkpoint_volume import checkpoint_claim, run_volume_source
from fedcore_operator.resources.ephemeral_storage import limit_volumes, request_run_directory
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.metadata import Manifest, child_metadata, selector
from fedcore_operator.resources.pod_group import choose_scheduler, pod_group
from fedcore_operator.resources.project import add_project, shipped_weights
from fedcore_operator.resources.read_only_volumes import protect_read_only_volumes
from fedcore_operator.resources.team_image import (
    RUNTIME,
    add_runtime,
    needs_runtime,
    runtime_resources,
    worker_overrides,
)
from fedcore_operator.resources.template_merge import find_pull_secrets, strategic_merge
from fedcore_operator.resources.volume_claims import claim_source
from fedcore_operator.resources.worker_data import add_data, data_path, distinct_workers
from fedcore_operator.resources.worker_state import mounted_state_claim, state_claim, state_folder

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.profiles import Profile, RoleProfile
    from fedcore_operator.api.settings import OperatorSettings


_KEY_DIR = "/etc/fedcore/key"
_JOIN_DIR = "/etc/fedcore/join"
_JOB_DIR = "/etc/fedcore/job"
_CA_DIR = "/etc/fedcore/ca"
STATE_DIR = "/var/lib/fedcore"
_RUN_DIR = "/run/fedcore"
_TMP_DIR = "/tmp"  # noqa: S108 - a volume of the pod's own
_READY_FILE = f"{_RUN_DIR}/ready"
_TERMINATION_FILE = "/dev/termination-log"
"""File from which the kubelet reads a container's termination message. This is its default; it is
writable even if the root is not."""
_TOLERATION_SECONDS = 60
"""How long a node may be unreachable before its pods are deleted. Kubernetes' default is 300, which
is several rounds."""
_DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container"
"""Annotation that names the container for `kubectl logs` and `kubectl exec`: webhooks may put
others before ours."""
_EXIT_SECONDS = 10
"""End of the grace period that a draining worker keeps for leaving the job and exiting."""
_STRATEGY = "strategy"
_USER = 65532
"""User ID of our images. A number, because the kubelet cannot tell whether a user name is root."""


def resolve_images(job: Job, settings: OperatorSettings) -> Images:
    """Return the images for a pod that is created now.

    While the job runs, those in the status win, so that an upgrade of the operator does not change
    it. A job that is suspended or has ended may change its images and its profile. An image that it
    once chose must not run with the credentials of a profile that would forbid it.
    """
    is_stopped = is_finished(job.status) or is_true(job.status, ConditionType.SUSPENDED)
    if job.status.images is not None and not is_stopped:
        return job.status.images
    profile = profile_of(job, settings.profiles)
    coordinator = job.spec.coordinator.image or profile.coordinator.image
    return Images(
        coordinator=coordinator,
        worker=job.spec.workers.image or profile.workers.image,
        runtime=coordinator if needs_runtime(job, settings) else None,
    )


def coordinator_pod(
    job: Job, settings: OperatorSettings, images: Images, attempt: int, input_json: str
) -> Manifest:
    """Return the pod of one attempt of the coordinator; ``input_json`` is its `job_input`."""
    profile = profile_of(job, settings.profiles)
    env = {
        **_common_env(job, settings, Role.COORDINATOR, attempt),
        "FEDCORE_JOB_FILE": f"{_JOB_DIR}/job.json",
        "FEDCORE_RUN_DIR": f"{STATE_DIR}/{names.run_name(job)}",
        "FEDCORE_TOKEN_KEY_FILE": f"{_KEY_DIR}/token.key",
    }
    job_files = {"job.json": names.JOB_INPUT_ANNOTATION}
    if job.spec.security.tls:
        env["FEDCORE_TLS_CERT_FILE"] = f"{_JOB_DIR}/tls.crt"
        env["FEDCORE_TLS_KEY_FILE"] = f"{_KEY_DIR}/tls.key"
        job_files["tls.crt"] = names.CERTIFICATES_ANNOTATION
    if settings.metrics_monitored:
        env["FEDCORE_METRICS_MONITORED"] = "1"

    # Reading a large checkpoint is slow, and waiting for the model of an earlier job even more so.
    startup_seconds = 3600 if job.spec.task.copies_start_model else 300
    container = {
        **_container(Role.COORDINATOR, images.coordinator, profile.coordinator, env),
        "ports": [
            {"name": "rpc", "containerPort": names.RPC_PORT, "protocol": "TCP"},
            {"name": "metrics", "containerPort": names.METRICS_PORT, "protocol": "TCP"},
        ],
        "startupProbe": _probe("/readyz", period=1, failures=startup_seconds),
        "readinessProbe": _probe("/readyz", period=5, failures=3),
        "livenessProbe": _probe("/healthz", period=10, failures=3),
    }
    pod = _new_pod(job, settings, container, attempt)
    pod["spec"]["hostname"] = names.COORDINATOR_HOSTNAME
    pod["spec"]["terminationGracePeriodSeconds"] = 60
    pod["metadata"]["annotations"] |= {
        names.JOB_INPUT_ANNOTATION: input_json,
        # Prevent consolidation by autoscalers. These do not prevent spot interruption, node expiry
        # or repair.
        "karpenter.sh/do-not-disrupt": "true",
        "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
    }

    _mount(pod, "fedcore-run", STATE_DIR, run_volume_source(job))
    _mount(pod, "fedcore-job", _JOB_DIR, _annotations_source(job_files))
    _mount(pod, "fedcore-key", _KEY_DIR, _secret_source(job, None, attempt))
    _mount(pod, "tmp", _TMP_DIR, {"emptyDir": {}})

    # The coordinator never runs the project's code, but reads weights from it or hands it to sites.
    project = job.spec.project
    if project and (project.for_sites or shipped_weights(job)):
        pod = add_project(job, settings, pod, runs_code=False)
    if job.spec.strategy is not None:
        pod = strategic_merge(pod, _strategy_sidecar(job, settings, images))
        pod = add_project(job, settings, pod, "initContainers")
        if images.runtime is not None:
            pod = add_runtime(job, settings, images.runtime, pod, "initContainers")
    pod = _add_profile(pod, profile.coordinator)
    pod = strategic_merge(pod, job.spec.coordinator.template or {})
    pod = protect_read_only_volumes(pod)
    pod = _add_limits(pod, profile, profile.coordinator)
    request_run_directory(pod["spec"]["containers"][0], job, profile)
    return pod


def _strategy_sidecar(job: Job, settings: OperatorSettings, images: Images) -> Manifest:
    """Return the part of the coordinator's pod that runs the user's strategy.

    It shares a socket, but no keys, volume or cloud identity.
    """
    assert job.spec.strategy is not None
    socket = f"{_RUN_DIR}/strategy.sock"
    shared = {"name": "fedcore-strategy", "mountPath": _RUN_DIR}
    scratch = {"name": "fedcore-strategy-tmp", "mountPath": _TMP_DIR}
    workers = profile_of(job, settings.profiles).workers
    sidecar = {
        **_container(Role.WORKER, images.worker, workers, _process_env(settings)),
        "name": _STRATEGY,
        "command": ["fedcore", _STRATEGY, job.spec.strategy.entrypoint, f"--socket={socket}"],
        "restartPolicy": "Always",
        "volumeMounts": [shared, scratch],
    }
    coordinator = {
        "name": str(Role.COORDINATOR),
        "env": [{"name": "FEDCORE_STRATEGY_SOCKET", "value": socket}],
        "volumeMounts": [shared],
    }
    volumes: list[Manifest] = [
        {"name": mount["name"], "emptyDir": {}} for mount in (shared, scratch)
    ]
    spec = {"initContainers": [sidecar], "containers": [coordinator], "volumes": volumes}
    # The sidecar has the workers' image, so it needs their pull secrets.
    spec |= find_pull_secrets(workers.template, job.spec.workers.template)
    return {
        "metadata": {"annotations": {"eks.amazonaws.com/skip-containers": _STRATEGY}},
        "spec": spec,
    }


def worker_pod(
    job: Job, settings: OperatorSettings, images: Images, index: int, attempt: int
) -> Manifest:
    """Return the pod of one attempt of a worker."""
    profile = profile_of(job, settings.profiles)
    env = _common_env(job, settings, Role.WORKER, attempt) | _worker_env(job, index)
    container = {
        **_container(Role.WORKER, images.worker, profile.workers, env),
        # Ready means registered with the coordinator. There is no liveness probe: a worker that
        # trains may not answer in time, and the coordinator notices when its heartbeats stop.
        "readinessProbe": {
            "exec": {"command": ["cat", _READY_FILE]},
            "periodSeconds": 5,
            "timeoutSeconds": 5,
            "failureThreshold": 1,
        },
    }
    pod = _new_pod(job, settings, container, attempt, index)
    pod["metadata"]["labels"][names.INDEX_LABEL] = str(index)
    pod["spec"]["hostname"] = f"{Role.WORKER}-{index}"
    pod["spec"]["topologySpreadConstraints"] = [
        {
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": selector(job, Role.WORKER)},
        }
        for key in ("kubernetes.io/hostname", "topology.kubernetes.io/zone")
    ]

    claim = mounted_state_claim(job, job.status, index)
    if claim is not None:
        _mount(pod, "fedcore-state", STATE_DIR, claim_source(claim))
    _mount(pod, "fedcore-ready", _RUN_DIR, {"emptyDir": {}})
    _mount(pod, "fedcore-join", _JOIN_DIR, _secret_source(job, index, attempt))
    if job.spec.security.tls:
        authorities = _annotations_source({"ca.crt": names.CERTIFICATES_ANNOTATION})
        _mount(pod, "fedcore-ca", _CA_DIR, authorities)
    _mount(pod, "tmp", _TMP_DIR, {"emptyDir": {}})
    # PyTorch's data loaders pass batches through shared memory. By default a container has only
    # 64 MB of it.
    _mount(pod, "fedcore-shm", "/dev/shm", {"emptyDir": {"medium": "Memory"}})  # noqa: S108

    pod = add_project(job, settings, pod)
    # A command of the template, such as a worker in another language, runs in its image as it is.
    if images.runtime is not None and "command" not in worker_overrides(job, settings):
        pod = add_runtime(job, settings, images.runtime, pod)
        # Python is the only program that such an image is known to have.
        read_file = ["python3", "-I", "-S", "-c", f"open({_READY_FILE!r})"]
        pod["spec"]["containers"][0]["readinessProbe"]["exec"]["command"] = read_file
    pod = _add_profile(pod, profile.workers)
    pod = strategic_merge(pod, job.spec.workers.template or {})
    settings_of_job = {"name": str(Role.WORKER), **job.spec.workers.container_settings}
    pod = strategic_merge(pod, {"spec": {"containers": [settings_of_job]}})
    pod = add_data(job, index, pod, str(Role.WORKER))
    pod = protect_read_only_volumes(pod)
    pod = _add_limits(pod, profile, profile.workers)
    _add_drain_time(pod["spec"])
    _add_threads(pod["spec"]["containers"][0])
    return pod


def _add_drain_time(spec: Manifest) -> None:
    """Tell a worker how long it may go on after the warning of an eviction."""
    grace_seconds = spec["terminationGracePeriodSeconds"]
    if isinstance(grace_seconds, int):  # anything else is for the API server to refuse
        seconds = max(grace_seconds - _EXIT_SECONDS, 0)
        _add_variable(spec["containers"][0], "FEDCORE_DRAIN_SECONDS", {"value": str(seconds)})


def _add_threads(container: Manifest) -> None:
    """Give the user's code a thread for each CPU of its limit, or else of its request."""
    for bound in ("limits", "requests"):
        if "cpu" in (container["resources"].get(bound) or {}):
            source = {"resourceFieldRef": {"resource": f"{bound}.cpu"}}  # rounded up
            _add_variable(container, "OMP_NUM_THREADS", {"valueFrom": source})
            return


def _add_variable(container: Manifest, name: str, source: Manifest) -> None:
    """Add an environment variable, unless the job or its profile sets it."""
    if all(variable.get("name") != name for variable in container["env"]):
        container["env"].append({"name": name, **source})


def _worker_env(job: Job, index: int) -> dict[str, str]:
    """Return the variables that only workers have."""
    scheme = "https" if job.spec.security.tls else "http"
    env = {
        "FEDCORE_INDEX": str(index),
        "FEDCORE_COORDINATOR": f"{scheme}://{names.coordinator_address(job)}",
        "FEDCORE_ENTRYPOINT": job.spec.task.worker_entrypoint,
        "FEDCORE_TOKEN_FILE": f"{_JOIN_DIR}/token",
        "FEDCORE_READY_FILE": _READY_FILE,
        # The kubelet publishes the termination message, and an exception may quote the data.
        "FEDCORE_TERMINATION_DETAIL": "0",
        "FEDCORE_SEND_LOG": "1" if job.spec.keeps_failure_logs else "0",
    }
    if job.spec.security.tls:
        env["FEDCORE_CA_FILE"] = f"{_CA_DIR}/ca.crt"
    if path := data_path(job, index):
        env["FEDCORE_DATA"] = path
    # Without a claim the worker creates a temporary folder, and logs that it is lost with the pod.
    if mounted_state_claim(job, job.status, index):
        env["FEDCORE_STATE_DIR"] = f"{STATE_DIR}/{state_folder(job)}"
        env["FEDCORE_LOG_DIR"] = f"{STATE_DIR}/{names.run_name(job)}{LOGS_SUFFIX}"
    return env


def dry_run_manifests(job: Job, settings: OperatorSettings) -> tuple[Manifest, ...]:
    """Return one manifest of each kind that the job will need.

    The API server's dry run of them decides whether the job is accepted. They are the coordinator's
    pod, a worker's pod for each distinct set of data entries, the claims of the checkpoint volume
    and of a worker's state, and the PodGroup for a gang scheduler.
    """
    images = resolve_images(job, settings)
    coordinator = coordinator_pod(
        job, settings, images, job.status.coordinator.attempt, job_input(job, (), None)
    )
    manifests = [coordinator]
    manifests += [
        worker_pod(job, settings, images, index, job.status.attempt_base)
        for index in distinct_workers(job)
    ]
    claims = (checkpoint_claim(job, settings, coordinator), state_claim(job, 0))
    manifests += [claim for claim in claims if claim is not None]
    if choose_scheduler(job, settings):
        manifests.append(pod_group(job, job.status))
    return tuple(manifests)


def _new_pod(
    job: Job,
    settings: OperatorSettings,
    container: Manifest,
    attempt: int,
    index: int | None = None,
) -> Manifest:
    """Return a pod with one container and no volumes; ``index`` is None for the coordinator."""
    role = container["name"]
    labels = {names.ROLE_LABEL: role, names.ATTEMPT_LABEL: str(attempt)}
    # With a label, a pod can match someone else's Service or network policy. So a job that may not
    # set labels in its templates cannot do so through its own either.
    if settings.templates != "any":
        job = replace(job, labels={})
    metadata = child_metadata(job, names.pod_name(job, index, attempt), labels)
    metadata["annotations"] = {_DEFAULT_CONTAINER: role}
    spec = {
        "restartPolicy": "Never",
        "subdomain": job.name,
        # Otherwise a Service called "fedcore" would put FEDCORE_PORT=tcp://... into the
        # environment.
        "enableServiceLinks": False,
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 30,
        # With the container's security context, this is what the restricted pod security level
        # requires, and a read-only root.
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": _USER,
            "runAsGroup": _USER,
            "fsGroup": _USER,
            # Otherwise every start changes the group of all checkpoints.
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "tolerations": [
            {
                "key": f"node.kubernetes.io/{taint}",
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": _TOLERATION_SECONDS,
            }
            for taint in ("not-ready", "unreachable")
        ],
        "containers": [container],
        "volumes": [],
    }
    if settings.image_pull_secrets:
        spec["imagePullSecrets"] = [{"name": name} for name in settings.image_pull_secrets]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _container(role: Role, image: str, profile: RoleProfile, env: dict[str, str]) -> Manifest:
    return {
        "name": str(role),
        "image": image,
        "imagePullPolicy": profile.image_pull_policy,
        "command": ["fedcore", str(role)],
        "env": [{"name": name, "value": value} for name, value in env.items()],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
        },
        "terminationMessagePath": _TERMINATION_FILE,
        # The end of a worker's log may contain data, which then would be in the job's status.
        "terminationMessagePolicy": "File" if role is Role.WORKER else "FallbackToLogsOnError",
        "volumeMounts": [],
    }


def _process_env(settings: OperatorSettings) -> dict[str, str]:
    env = {
        "HOME": _TMP_DIR,  # the root is read-only, and libraries write below their home
        "USER": "fedcore",  # for `getpass.getuser`, since our user ID is not in /etc/passwd
    }
    if settings.job_log_format == "json":
        env["FEDCORE_LOG_FORMAT"] = "json"
    return env


def _common_env(job: Job, settings: OperatorSettings, role: Role, attempt: int) -> dict[str, str]:
    env = {
        **_process_env(settings),
        "FEDCORE_JOB": job.name,
        "FEDCORE_ROLE": str(role),
        "FEDCORE_ATTEMPT": str(attempt),
        "FEDCORE_TERMINATION_FILE": _TERMINATION_FILE,
        "FEDCORE_METRICS_HOST": ALL_INTERFACES,  # network policies decide who reaches the port
    }
    if not job.spec.security.tls:
        env["FEDCORE_INSECURE"] = "1"
    return env


def _probe(path: str, period: int, failures: int) -> dict[str, Any]:
    return {
        "httpGet": {"path": path, "port": "metrics"},
        "periodSeconds": period,
        "timeoutSeconds": 5,
        "failureThreshold": failures,
    }


def _mount(pod: Manifest, name: str, path: str, source: Manifest) -> None:
    """Add a volume to a new pod, and mount it in the pod's container."""
    mount: Manifest = {"name": name, "mountPath": path}
    if "secret" in source or "downwardAPI" in source:
        mount["readOnly"] = True
    pod["spec"]["volumes"].append({"name": name, **source})
    pod["spec"]["containers"][0]["volumeMounts"].append(mount)


def _annotations_source(annotations: dict[str, str]) -> Manifest:
    """Return the source of a volume with a file for each of these annotations of the pod.

    The kubelet updates it within two minutes of a change.
    """
    items = [
        {"path": path, "fieldRef": {"fieldPath": f"metadata.annotations['{key}']"}}
        for path, key in annotations.items()
    ]
    return {"downwardAPI": {"items": items}}


def _secret_source(job: Job, index: int | None, attempt: int) -> Manifest:
    """Return the source of a volume with the files of a pod's Secret."""
    # Mode 0440: fsGroup makes the files readable by our user.
    return {"secret": {"secretName": names.secret_name(job, index, attempt), "defaultMode": 0o440}}


def _add_profile(pod: Manifest, role: RoleProfile) -> Manifest:
    """Return the pod with the placement, the identity and the pod template of its profile."""
    container = pod["spec"]["containers"][0]
    settings = {
        "nodeSelector": role.node_selector,
        "affinity": role.affinity,
        "tolerations": list(role.tolerations),
        "serviceAccountName": role.service_account_name,
        "containers": [{"name": container["name"], "env": list(role.env)}],
    }
    spec = {name: value for name, value in settings.items() if value}
    pod = strategic_merge(pod, {"spec": spec})
    return strategic_merge(pod, role.template)


def _add_limits(pod: Manifest, profile: Profile, role: RoleProfile) -> Manifest:
    """Return the pod with the profile's resources and scratch size, unless the job sets them."""
    pod = deepcopy(pod)  # it shares parts with the job and the profile
    spec = pod["spec"]
    _add_resources(spec["containers"][0], role)
    limit_volumes(spec, profile)
    for container in spec.get("initContainers", ()):
        if container.get("name") == _STRATEGY:
            _add_resources(container, role)
            _add_threads(container)
        elif container.get("name") == RUNTIME:
            container.setdefault("resources", runtime_resources(spec["containers"][0]))
    return pod


def _add_resources(container: Manifest, role: RoleProfile) -> None:
    """Add the profile's requests and limits for the resources that the job does not mention."""
    resources = container.get("resources", {})
    job_requests = resources.get("requests") or {}
    job_limits = resources.get("limits") or {}
    # A limit of the job is also its request, unless it sets one.
    requests = {
        name: amount
        for name, amount in role.resources.get("requests", {}).items()
        if name not in job_limits
    }
    limits = {
        name: job_requests.get(name, amount)
        for name, amount in role.resources.get("limits", {}).items()
        # An extended resource, such as a GPU, needs a limit that equals its request.
        if name not in job_requests or "/" in name
    }
    defaults = {"requests": requests}
    if limits:
        defaults["limits"] = limits
    container["resources"] = strategic_merge(defaults, resources)
