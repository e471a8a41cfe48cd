"""The pods of a job: secure defaults, with the job's profile and then its pod template merged over
them.

They are bare pods, not Jobs or a StatefulSet: the operator decides and counts every restart, the
coordinator and the workers follow different rules, and a single worker can come back into an open
round while the others train on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.process.addresses import ALL_INTERFACES
from fedcore.spec.status import Images
from fedcore_operator.api import names
from fedcore_operator.api.conditions import is_finished
from fedcore_operator.api.names import Role
from fedcore_operator.api.profiles import profile_of
from fedcore_operator.resources.checkpoint_volume import checkpoint_claim, run_volume_source
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.metadata import Manifest, child_metadata, selector
from fedcore_operator.resources.pod_group import choose_scheduler, pod_group
from fedcore_operator.resources.project import add_project, shipped_weights
from fedcore_operator.resources.secrets import TOKENS_PER_SECRET
from fedcore_operator.resources.template_merge import strategic_merge
from fedcore_operator.resources.volume_claims import claim_source
from fedcore_operator.resources.worker_data import add_data, data_path, distinct_workers
from fedcore_operator.resources.worker_state import mounted_state_claim, state_claim

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.profiles import Profile, RoleProfile
    from fedcore_operator.api.settings import OperatorSettings


_KEY_DIR = "/etc/fedcore/key"
_JOIN_DIR = "/etc/fedcore/join"
_TLS_DIR = "/etc/fedcore/tls"
_JOB_DIR = "/etc/fedcore/job"
_CA_DIR = "/etc/fedcore/ca"
_STATE_DIR = "/var/lib/fedcore"
_RUN_DIR = "/run/fedcore"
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
_STRATEGY = "strategy"
_USER = 65532
"""User ID of our images. A number, because the kubelet cannot tell whether a user name is root."""


def resolve_images(job: Job, settings: OperatorSettings) -> Images:
    """Return the images for a pod that is created now.

    Until the job ends, those in the status win, so that an upgrade of the operator does not change
    a running job. After that, the job may change its images and its profile. An image that it once
    chose must not run with the credentials of a profile that would forbid it.
    """
    if job.status.images is not None and not is_finished(job.status):
        return job.status.images
    spec, profile = job.spec, profile_of(job, settings.profiles)
    return Images(
        coordinator=spec.coordinator.image or profile.coordinator.image,
        worker=spec.workers.image or profile.workers.image,
    )


def coordinator_pod(
    job: Job, settings: OperatorSettings, images: Images, attempt: int, input_json: str
) -> Manifest:
    """Return the pod of one attempt of the coordinator; ``input_json`` is its `job_input`."""
    tls, profile = job.spec.security.tls, profile_of(job, settings.profiles)
    env = {
        **_common_env(job, settings, Role.COORDINATOR, attempt),
        "FEDCORE_JOB_FILE": f"{_JOB_DIR}/job.json",
        "FEDCORE_RUN_DIR": f"{_STATE_DIR}/{names.run_name(job)}",
        "FEDCORE_TOKEN_KEY_FILE": f"{_KEY_DIR}/token.key",
        **(
            {
                "FEDCORE_TLS_CERT_FILE": f"{_JOB_DIR}/tls.crt",
                "FEDCORE_TLS_KEY_FILE": f"{_TLS_DIR}/tls.key",
            }
            if tls
            else {}
        ),
        **({"FEDCORE_METRICS_MONITORED": "1"} if settings.metrics_monitored else {}),
    }
    container = {
        **_container(
            Role.COORDINATOR, images.coordinator, profile.coordinator.image_pull_policy, env
        ),
        "ports": [
            {"name": "rpc", "containerPort": names.RPC_PORT, "protocol": "TCP"},
            {"name": "metrics", "containerPort": names.METRICS_PORT, "protocol": "TCP"},
        ],
        # Allow five minutes to start, because reading a large checkpoint is slow.
        "startupProbe": _probe("/readyz", period=5, failures=60),
        "readinessProbe": _probe("/readyz", period=5, failures=3),
        "livenessProbe": _probe("/healthz", period=10, failures=3),
        "volumeMounts": [
            _mount("fedcore-run", _STATE_DIR),
            _mount("fedcore-job", _JOB_DIR, read_only=True),
            _mount("fedcore-key", _KEY_DIR, read_only=True),
            *([_mount("fedcore-tls", _TLS_DIR, read_only=True)] if tls else []),
            _mount("tmp", "/tmp"),  # noqa: S108 - a volume of the pod's own
        ],
    }
    annotations = {
        "job.json": names.JOB_INPUT_ANNOTATION,
        **({"tls.crt": names.CERTIFICATES_ANNOTATION} if tls else {}),
    }
    volumes = [
        {"name": "fedcore-run", **run_volume_source(job)},
        _annotations_volume("fedcore-job", annotations),
        _secret_volume("fedcore-key", names.key_secret_name(job)),
        *([_secret_volume("fedcore-tls", names.tls_secret_name(job, attempt))] if tls else []),
        {"name": "tmp", "emptyDir": {}},
    ]
    labels = {names.ROLE_LABEL: str(Role.COORDINATOR), names.ATTEMPT_LABEL: str(attempt)}
    metadata = child_metadata(job, names.pod_name(job, None, attempt), labels)
    metadata["annotations"] = {
        _DEFAULT_CONTAINER: str(Role.COORDINATOR),
        names.JOB_INPUT_ANNOTATION: input_json,
        # Prevent consolidation by autoscalers. These do not prevent spot interruption, node expiry
        # or repair.
        "karpenter.sh/do-not-disrupt": "true",
        "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
    }
    spec = {
        **_common_spec(job, settings, names.COORDINATOR_HOSTNAME, grace_seconds=60),
        "containers": [container],
        "volumes": volumes,
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    if shipped_weights(job) is not None or (
        job.spec.project is not None and job.spec.project.for_sites
    ):
        pod = add_project(job, settings, pod, str(Role.COORDINATOR), runs_code=False)
    if job.spec.strategy is not None:
        pod = add_project(
            job, settings, strategic_merge(pod, _strategy_sidecar(job, settings, images)), _STRATEGY
        )
    pod = strategic_merge(
        _add_profile(pod, profile.coordinator), job.spec.coordinator.template or {}
    )
    return _add_limits(pod, profile, profile.coordinator)


def _strategy_sidecar(job: Job, settings: OperatorSettings, images: Images) -> Manifest:
    """Return the part of the coordinator's pod that runs the user's strategy.

    It shares a socket, but no keys, volume or cloud identity.
    """
    assert job.spec.strategy is not None
    socket, shared = f"{_RUN_DIR}/strategy.sock", _mount("fedcore-strategy", _RUN_DIR)
    sidecar = {
        **_container(
            Role.WORKER,
            images.worker,
            profile_of(job, settings.profiles).workers.image_pull_policy,
            _process_env(settings),
        ),
        "name": _STRATEGY,
        "command": ["fedcore", _STRATEGY, job.spec.strategy.entrypoint, f"--socket={socket}"],
        "restartPolicy": "Always",
        "volumeMounts": [shared, _mount("fedcore-strategy-tmp", "/tmp")],  # noqa: S108 - a volume of the container's own
    }
    coordinator = {
        "name": str(Role.COORDINATOR),
        "env": [{"name": "FEDCORE_STRATEGY_SOCKET", "value": socket}],
        "volumeMounts": [shared],
    }
    volumes: list[Manifest] = [
        {"name": name, "emptyDir": {}} for name in ("fedcore-strategy", "fedcore-strategy-tmp")
    ]
    spec = {"initContainers": [sidecar], "containers": [coordinator], "volumes": volumes}
    match job.spec.workers.template:
        case {"spec": {"imagePullSecrets": list(secrets)}}:
            spec["imagePullSecrets"] = secrets
    return {
        "metadata": {"annotations": {"eks.amazonaws.com/skip-containers": _STRATEGY}},
        "spec": spec,
    }


def worker_pod(
    job: Job, settings: OperatorSettings, images: Images, index: int, attempt: int
) -> Manifest:
    """Return the pod of one attempt of a worker."""
    tls, profile = job.spec.security.tls, profile_of(job, settings.profiles)
    path = data_path(job, index)
    state = mounted_state_claim(job, index)
    env = {
        **_common_env(job, settings, Role.WORKER, attempt),
        "FEDCORE_INDEX": str(index),
        "FEDCORE_COORDINATOR": f"{'https' if tls else 'http'}://{names.coordinator_address(job)}",
        "FEDCORE_ENTRYPOINT": job.spec.task.worker_entrypoint,
        "FEDCORE_TOKEN_FILE": f"{_JOIN_DIR}/token",
        "FEDCORE_READY_FILE": _READY_FILE,
        # The kubelet publishes the termination message, and an exception may quote the data.
        "FEDCORE_TERMINATION_DETAIL": "0",
        **({"FEDCORE_CA_FILE": f"{_CA_DIR}/ca.crt"} if tls else {}),
        **({} if path is None else {"FEDCORE_DATA": path}),
        # Without a claim the worker creates a temporary folder, and logs that it is lost with the
        # pod.
        **({} if state is None else {"FEDCORE_STATE_DIR": f"{_STATE_DIR}/{names.run_name(job)}"}),
    }
    container = {
        **_container(Role.WORKER, images.worker, profile.workers.image_pull_policy, env),
        # Ready means registered with the coordinator. There is no liveness probe: a worker that
        # trains may not answer in time, and the coordinator notices when its heartbeats stop.
        "readinessProbe": {
            "exec": {"command": ["cat", _READY_FILE]},
            "periodSeconds": 15,
            "timeoutSeconds": 5,
            "failureThreshold": 1,
        },
        "volumeMounts": [
            *([] if state is None else [_mount("fedcore-state", _STATE_DIR)]),
            _mount("fedcore-ready", _RUN_DIR),
            _mount("fedcore-join", _JOIN_DIR, read_only=True),
            *([_mount("fedcore-ca", _CA_DIR, read_only=True)] if tls else []),
            _mount("tmp", "/tmp"),  # noqa: S108 - a volume of the pod's own
            _mount("fedcore-shm", "/dev/shm"),  # noqa: S108
        ],
    }
    volumes: list[dict[str, Any]] = [
        *([] if state is None else [{"name": "fedcore-state", **claim_source(state)}]),
        {"name": "fedcore-ready", "emptyDir": {}},
        _secret_volume(
            "fedcore-join",
            names.join_secret_name(job, index // TOKENS_PER_SECRET, attempt),
            {"token": f"worker-{index}"},
        ),
        *(
            [_annotations_volume("fedcore-ca", {"ca.crt": names.CERTIFICATES_ANNOTATION})]
            if tls
            else []
        ),
        {"name": "tmp", "emptyDir": {}},
        # PyTorch's data loaders pass batches through shared memory. By default a container has only
        # 64 MB of it.
        {"name": "fedcore-shm", "emptyDir": {"medium": "Memory"}},
    ]
    spread = [
        {
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": selector(job, Role.WORKER)},
        }
        for key in ("kubernetes.io/hostname", "topology.kubernetes.io/zone")
    ]
    labels = {
        names.ROLE_LABEL: str(Role.WORKER),
        names.INDEX_LABEL: str(index),
        names.ATTEMPT_LABEL: str(attempt),
    }
    spec = {
        **_common_spec(job, settings, f"{Role.WORKER}-{index}", grace_seconds=30),
        "topologySpreadConstraints": spread,
        "containers": [container],
        "volumes": volumes,
    }
    metadata = child_metadata(job, names.pod_name(job, index, attempt), labels)
    metadata["annotations"] = {_DEFAULT_CONTAINER: str(Role.WORKER)}
    pod = add_project(
        job,
        settings,
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec},
        str(Role.WORKER),
    )
    pod = add_data(
        job,
        index,
        strategic_merge(_add_profile(pod, profile.workers), job.spec.workers.template or {}),
        str(Role.WORKER),
    )
    return _add_limits(pod, profile, profile.workers)


def dry_run_manifests(job: Job, settings: OperatorSettings) -> tuple[Manifest, ...]:
    """Return one manifest of each kind that the job will need: the API server's dry run of them
    decides whether the job is accepted.

    These are the coordinator's pod, a worker's pod for each distinct set of data entries, the
    claims of the checkpoint volume and of a worker's state, and the PodGroup for a gang scheduler.
    """
    images = resolve_images(job, settings)
    coordinator = coordinator_pod(
        job, settings, images, job.status.coordinator.attempt, job_input(job, (), None)
    )
    return (
        coordinator,
        *(
            worker_pod(job, settings, images, index, job.status.attempt_base)
            for index in distinct_workers(job)
        ),
        *(
            claim
            for claim in (checkpoint_claim(job, settings, coordinator), state_claim(job, 0))
            if claim is not None
        ),
        *([] if choose_scheduler(job, settings) is None else [pod_group(job, job.status)]),
    )


def _common_spec(
    job: Job, settings: OperatorSettings, hostname: str, grace_seconds: int
) -> dict[str, Any]:
    return {
        "restartPolicy": "Never",
        "hostname": hostname,
        "subdomain": job.name,
        # Otherwise a Service called "fedcore" would put FEDCORE_PORT=tcp://... into the
        # environment.
        "enableServiceLinks": False,
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": grace_seconds,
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
        **(
            {"imagePullSecrets": [{"name": name} for name in settings.image_pull_secrets]}
            if settings.image_pull_secrets
            else {}
        ),
    }


def _container(role: Role, image: str, pull_policy: str, env: dict[str, str]) -> dict[str, Any]:
    return {
        "name": str(role),
        "image": image,
        "imagePullPolicy": pull_policy,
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
    }


def _process_env(settings: OperatorSettings) -> dict[str, str]:
    return {
        "HOME": "/tmp",  # noqa: S108 - the root is read-only, and libraries write below their home
        **({"FEDCORE_LOG_FORMAT": "json"} if settings.job_log_format == "json" else {}),
    }


def _common_env(job: Job, settings: OperatorSettings, role: Role, attempt: int) -> dict[str, str]:
    return {
        **_process_env(settings),
        "FEDCORE_JOB": job.name,
        "FEDCORE_NAMESPACE": job.namespace,
        "FEDCORE_ROLE": str(role),
        "FEDCORE_ATTEMPT": str(attempt),
        "FEDCORE_TERMINATION_FILE": _TERMINATION_FILE,
        "FEDCORE_METRICS_HOST": ALL_INTERFACES,  # network policies decide who reaches the port
        **({} if job.spec.security.tls else {"FEDCORE_INSECURE": "1"}),
    }


def _probe(path: str, period: int, failures: int) -> dict[str, Any]:
    return {
        "httpGet": {"path": path, "port": "metrics"},
        "periodSeconds": period,
        "timeoutSeconds": 5,
        "failureThreshold": failures,
    }


def _mount(volume: str, path: str, *, read_only: bool = False) -> dict[str, Any]:
    return {"name": volume, "mountPath": path, **({"readOnly": True} if read_only else {})}


def _annotations_volume(name: str, annotations: dict[str, str]) -> dict[str, Any]:
    """Return a volume with a file for each of these annotations of the pod.

    The kubelet updates it within two minutes of a change.
    """
    items = [
        {"path": path, "fieldRef": {"fieldPath": f"metadata.annotations['{key}']"}}
        for path, key in annotations.items()
    ]
    return {"name": name, "downwardAPI": {"items": items}}


def _secret_volume(name: str, secret: str, files: dict[str, str] | None = None) -> dict[str, Any]:
    """Return a volume with all of a Secret, or with a file for each of these entries."""
    items = {"items": [{"key": key, "path": path} for path, key in files.items()]} if files else {}
    # Mode 0440: fsGroup makes the files readable by our user.
    return {"name": name, "secret": {"secretName": secret, "defaultMode": 0o440, **items}}


def _add_profile(pod: Manifest, role: RoleProfile) -> Manifest:
    """Return the pod with the placement and identity of its profile."""
    spec = {
        "nodeSelector": role.node_selector,
        "affinity": role.affinity,
        "tolerations": list(role.tolerations),
        "serviceAccountName": role.service_account_name,
        "containers": [{"name": pod["spec"]["containers"][0]["name"], "env": list(role.env)}],
    }
    return strategic_merge(pod, {"spec": {name: value for name, value in spec.items() if value}})


def _add_limits(pod: Manifest, profile: Profile, role: RoleProfile) -> Manifest:
    """Return the pod with the profile's size limit for emptyDir volumes and its resources for our
    containers, unless the job sets them.

    Otherwise a pod could fill the disk of its node, and would be the first to be evicted if another
    one does.
    """
    spec = pod["spec"]
    own, *others = spec["containers"]
    volumes = [
        {**volume, "emptyDir": {"sizeLimit": profile.scratch_size, **volume["emptyDir"]}}
        if isinstance(volume.get("emptyDir"), dict)
        else volume
        for volume in spec["volumes"]
    ]
    sidecars = [
        _add_resources(one, role) if one.get("name") == _STRATEGY else one
        for one in spec.get("initContainers", ())
    ]
    containers = {
        "containers": [_add_resources(own, role), *others],
        **({"initContainers": sidecars} if sidecars else {}),
    }
    return {**pod, "spec": {**spec, **containers, "volumes": volumes}}


def _add_resources(container: Manifest, role: RoleProfile) -> Manifest:
    """Return the container with the profile's requests and limits for the resources that the job
    does not mention.
    """
    own = container.get("resources") or {}
    requested, limited = own.get("requests") or {}, own.get("limits") or {}
    requests = {
        name: amount
        for name, amount in role.resources.get("requests", {}).items()
        if name not in limited
    }
    limits = {
        name: requested.get(name, amount)
        for name, amount in role.resources.get("limits", {}).items()
        # An extended resource, such as a GPU, needs a limit that equals its request.
        if name not in requested or "/" in name
    }
    return strategic_merge(
        {"resources": {"requests": requests, **({"limits": limits} if limits else {})}}, container
    )
