"""The pods of a job, and what a pod template changes."""

import json

import pytest

from fedcore.client.options import WorkerOptions
from fedcore.coordinator.config import CoordinatorOptions
from fedcore.spec.pod_checks import COORDINATOR_ENV, RESERVED_PATHS, WORKER_ENV
from fedcore_operator.resources.pods import (
    coordinator_pod,
    dry_run_manifests,
    resolve_images,
    worker_pod,
)
from support.operator_objects import SETTINGS, UID, make_job, make_settings, make_status

SECURITY = {
    "runAsNonRoot": True,
    "runAsUser": 65532,
    "runAsGroup": 65532,
    "fsGroup": 65532,
    "fsGroupChangePolicy": "OnRootMismatch",
    "seccompProfile": {"type": "RuntimeDefault"},
}
TOLERATIONS = [
    {
        "key": f"node.kubernetes.io/{taint}",
        "operator": "Exists",
        "effect": "NoExecute",
        "tolerationSeconds": 60,
    }
    for taint in ("not-ready", "unreachable")
]
STORAGE_LIMIT = {"resourceFieldRef": {"resource": "limits.ephemeral-storage"}}
OWNER = {
    "apiVersion": "fedcore.dev/v1alpha1",
    "kind": "FederatedJob",
    "name": "mnist",
    "uid": UID,
    "controller": True,
    "blockOwnerDeletion": True,
}
LABELS = {
    "fedcore.dev/job": "mnist",
    "app.kubernetes.io/name": "fedcore",
    "app.kubernetes.io/instance": "mnist",
    "app.kubernetes.io/managed-by": "fedcore-operator",
}


def coordinator(changes=None, settings=SETTINGS, **fields):
    job = make_job(changes, **fields)
    return coordinator_pod(job, settings, resolve_images(job, settings), 2, "{}")


def worker(changes=None, index=3, settings=SETTINGS, **fields):
    job = make_job(changes, **fields)
    return worker_pod(job, settings, resolve_images(job, settings), index, 2)


def env(pod):
    return {
        one["name"]: one.get("value") or one["valueFrom"]
        for one in pod["spec"]["containers"][0]["env"]
    }


def probe(path, period, failures):
    return {
        "httpGet": {"path": path, "port": "metrics"},
        "periodSeconds": period,
        "timeoutSeconds": 5,
        "failureThreshold": failures,
    }


def test_coordinator_pod():
    assert coordinator() == {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": "mnist-coordinator-2",
            "namespace": "ns",
            "labels": {**LABELS, "fedcore.dev/role": "coordinator", "fedcore.dev/attempt": "2"},
            "ownerReferences": [OWNER],
            "annotations": {
                "kubectl.kubernetes.io/default-container": "coordinator",
                "fedcore.dev/job-input": "{}",
                "karpenter.sh/do-not-disrupt": "true",
                "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
            },
        },
        "spec": {
            "restartPolicy": "Never",
            "hostname": "coordinator",
            "subdomain": "mnist",
            "enableServiceLinks": False,
            "automountServiceAccountToken": False,
            "terminationGracePeriodSeconds": 60,
            "securityContext": SECURITY,
            "tolerations": TOLERATIONS,
            "containers": [
                {
                    "name": "coordinator",
                    "image": "coordinator:1",
                    "imagePullPolicy": "IfNotPresent",
                    "command": ["fedcore", "coordinator"],
                    "env": [
                        {"name": "HOME", "value": "/tmp"},
                        {"name": "USER", "value": "fedcore"},
                        {"name": "FEDCORE_JOB", "value": "mnist"},
                        {"name": "FEDCORE_ROLE", "value": "coordinator"},
                        {"name": "FEDCORE_ATTEMPT", "value": "2"},
                        {"name": "FEDCORE_TERMINATION_FILE", "value": "/dev/termination-log"},
                        {"name": "FEDCORE_METRICS_HOST", "value": "::"},
                        {"name": "FEDCORE_JOB_FILE", "value": "/etc/fedcore/job/job.json"},
                        {"name": "FEDCORE_RUN_DIR", "value": "/var/lib/fedcore/mnist-0f3c5a7e"},
                        {"name": "FEDCORE_TOKEN_KEY_FILE", "value": "/etc/fedcore/key/token.key"},
                        {"name": "FEDCORE_TLS_CERT_FILE", "value": "/etc/fedcore/job/tls.crt"},
                        {"name": "FEDCORE_TLS_KEY_FILE", "value": "/etc/fedcore/key/tls.key"},
                        {"name": "FEDCORE_VOLUME_LIMITS", "value": '{"/tmp": 21474836480}'},
                        {"name": "FEDCORE_STORAGE_LIMIT", "valueFrom": STORAGE_LIMIT},
                    ],
                    "securityContext": {
                        "allowPrivilegeEscalation": False,
                        "capabilities": {"drop": ["ALL"]},
                        "readOnlyRootFilesystem": True,
                    },
                    "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
                    "terminationMessagePath": "/dev/termination-log",
                    "terminationMessagePolicy": "FallbackToLogsOnError",
                    "ports": [
                        {"name": "rpc", "containerPort": 8470, "protocol": "TCP"},
                        {"name": "metrics", "containerPort": 9464, "protocol": "TCP"},
                    ],
                    "startupProbe": probe("/readyz", 1, 300),
                    "readinessProbe": probe("/readyz", 5, 3),
                    "livenessProbe": probe("/healthz", 10, 3),
                    "volumeMounts": [
                        {"name": "fedcore-run", "mountPath": "/var/lib/fedcore"},
                        {"name": "fedcore-job", "mountPath": "/etc/fedcore/job", "readOnly": True},
                        {"name": "fedcore-key", "mountPath": "/etc/fedcore/key", "readOnly": True},
                        {"name": "tmp", "mountPath": "/tmp"},
                    ],
                }
            ],
            "volumes": [
                {
                    "name": "fedcore-run",
                    "persistentVolumeClaim": {"claimName": "mnist-0f3c5a7e-checkpoint"},
                },
                {
                    "name": "fedcore-job",
                    "downwardAPI": {
                        "items": [
                            {
                                "path": "job.json",
                                "fieldRef": {
                                    "fieldPath": "metadata.annotations['fedcore.dev/job-input']"
                                },
                            },
                            {
                                "path": "tls.crt",
                                "fieldRef": {
                                    "fieldPath": "metadata.annotations['fedcore.dev/certificates']"
                                },
                            },
                        ]
                    },
                },
                {
                    "name": "fedcore-key",
                    "secret": {"secretName": "mnist-coordinator-2-0f3c5a7e", "defaultMode": 0o440},
                },
                {"name": "tmp", "emptyDir": {"sizeLimit": "20Gi"}},
            ],
        },
    }


def test_worker_pod():
    pod = worker()
    assert pod["metadata"] == {
        "name": "mnist-worker-3-2",
        "namespace": "ns",
        "labels": {
            **LABELS,
            "fedcore.dev/role": "worker",
            "fedcore.dev/index": "3",
            "fedcore.dev/attempt": "2",
        },
        "ownerReferences": [OWNER],
        "annotations": {"kubectl.kubernetes.io/default-container": "worker"},
    }
    container = pod["spec"]["containers"][0]
    assert env(pod) == {
        "HOME": "/tmp",
        "USER": "fedcore",
        "OMP_NUM_THREADS": {"resourceFieldRef": {"resource": "requests.cpu"}},
        "FEDCORE_DRAIN_SECONDS": "20",
        "FEDCORE_VOLUME_LIMITS": '{"/run/fedcore": 21474836480, "/tmp": 21474836480}',
        "FEDCORE_STORAGE_LIMIT": STORAGE_LIMIT,
        "FEDCORE_JOB": "mnist",
        "FEDCORE_ROLE": "worker",
        "FEDCORE_ATTEMPT": "2",
        "FEDCORE_TOKEN_FILE": "/etc/fedcore/join/token",
        "FEDCORE_TERMINATION_FILE": "/dev/termination-log",
        "FEDCORE_METRICS_HOST": "::",
        "FEDCORE_INDEX": "3",
        "FEDCORE_COORDINATOR": "https://mnist.ns.svc:8470",
        "FEDCORE_ENTRYPOINT": "my.task:make",
        "FEDCORE_READY_FILE": "/run/fedcore/ready",
        "FEDCORE_TERMINATION_DETAIL": "0",
        "FEDCORE_SEND_LOG": "1",
        "FEDCORE_CA_FILE": "/etc/fedcore/ca/ca.crt",
    }
    assert (container["image"], container["command"]) == ("worker:1", ["fedcore", "worker"])
    assert container["terminationMessagePolicy"] == "File"
    assert container["readinessProbe"]["exec"] == {"command": ["cat", "/run/fedcore/ready"]}
    assert not {"livenessProbe", "startupProbe", "ports"} & container.keys()
    assert (pod["spec"]["hostname"], pod["spec"]["terminationGracePeriodSeconds"]) == (
        "worker-3",
        30,
    )
    assert [one["topologyKey"] for one in pod["spec"]["topologySpreadConstraints"]] == [
        "kubernetes.io/hostname",
        "topology.kubernetes.io/zone",
    ]


@pytest.mark.parametrize(
    ("pod", "options", "reserved"),
    [(coordinator(), CoordinatorOptions, COORDINATOR_ENV), (worker(), WorkerOptions, WORKER_ENV)],
    ids=["coordinator", "worker"],
)
def test_the_processes_accept_their_environment(pod, options, reserved):
    options.read(env(pod))
    ours = {name for name in env(pod) if name.startswith("FEDCORE_")}
    assert ours <= set(reserved)
    for mount in pod["spec"]["containers"][0]["volumeMounts"]:
        assert mount["mountPath"] in {"/tmp", "/dev/shm"} or mount["mountPath"].startswith(
            RESERVED_PATHS
        )


def test_a_worker_gets_its_own_token_only():
    pod = worker()["spec"]
    secrets = [volume["secret"] for volume in pod["volumes"] if "secret" in volume]
    assert secrets == [{"secretName": "mnist-worker-3-2-0f3c5a7e", "defaultMode": 0o440}]


def test_without_tls():
    off = {"security.tls": False}
    assert "tls" not in json.dumps(coordinator(off)).lower()
    assert env(worker(off))["FEDCORE_COORDINATOR"] == "http://mnist.ns.svc:8470"
    assert "FEDCORE_CA_FILE" not in env(worker(off))
    CoordinatorOptions.read(env(coordinator(off)))
    WorkerOptions.read(env(worker(off)))


def test_recorded_images_win_over_those_of_the_job():
    assert worker({"workers.image": "mine:2"})["spec"]["containers"][0]["image"] == "mine:2"
    recorded = make_status(images={"coordinator": "c:0", "worker": "w:0"})
    assert (
        worker({"workers.image": "mine:2"}, status=recorded)["spec"]["containers"][0]["image"]
        == "w:0"
    )
    assert coordinator(status=recorded)["spec"]["containers"][0]["image"] == "c:0"


def test_settings():
    settings = make_settings({"workers": {"imagePullPolicy": "Always"}})
    settings = settings.model_copy(update={"metrics_monitored": True, "image_pull_secrets": ("a",)})
    assert env(coordinator(settings=settings))["FEDCORE_METRICS_MONITORED"] == "1"
    assert coordinator(settings=settings)["spec"]["imagePullSecrets"] == [{"name": "a"}]
    assert worker(settings=settings)["spec"]["containers"][0]["imagePullPolicy"] == "Always"


def test_all_containers_log_json_on_request():
    settings = SETTINGS.model_copy(update={"job_log_format": "json"})
    pod = coordinator({"strategy": {"entrypoint": "study:Newton"}}, settings=settings)["spec"]
    containers = [
        *pod["containers"],
        *pod["initContainers"],
        *worker(settings=settings)["spec"]["containers"],
    ]
    assert [
        {"name": "FEDCORE_LOG_FORMAT", "value": "json"} in one["env"] for one in containers
    ] == [True, True, True]


def test_pod_template():
    template = {
        "metadata": {"labels": {"team": "a"}},
        "spec": {
            "nodeSelector": {"gpu": "yes"},
            "securityContext": {"runAsUser": 1000},
            "topologySpreadConstraints": [],
            "tolerations": [{"key": "spot", "effect": "NoSchedule", "operator": "Exists"}],
            "volumes": [{"name": "tmp", "emptyDir": {"medium": "Memory"}}],
            "containers": [
                {
                    "name": "worker",
                    "resources": {"limits": {"nvidia.com/gpu": 1}},
                    "env": [{"name": "A", "value": "1"}],
                },
                {"name": "sidecar", "image": "s"},
            ],
        },
    }
    spec = worker({"workers.template": template})["spec"]
    assert spec["nodeSelector"] == {"gpu": "yes"}
    assert spec["securityContext"] == {**SECURITY, "runAsUser": 1000}
    assert (spec["topologySpreadConstraints"], spec["tolerations"][2]["key"]) == ([], "spot")
    assert [volume for volume in spec["volumes"] if volume["name"] == "tmp"] == [
        {"name": "tmp", "emptyDir": {"medium": "Memory", "sizeLimit": "20Gi"}}
    ]
    assert [one["name"] for one in spec["containers"]] == ["worker", "sidecar"]
    assert spec["containers"][0]["resources"]["limits"] == {"nvidia.com/gpu": 1}
    assert {"name": "A", "value": "1"} in spec["containers"][0]["env"]
    assert worker({"workers.template": template})["metadata"]["labels"]["team"] == "a"


@pytest.mark.parametrize(
    ("resources", "requests"),
    [
        pytest.param({}, {"cpu": "100m", "memory": "256Mi"}, id="none"),
        pytest.param({"requests": {"cpu": "2"}}, {"cpu": "2", "memory": "256Mi"}, id="some"),
        pytest.param(
            {"limits": {"memory": "64Mi"}}, {"cpu": "100m"}, id="a limit is the request too"
        ),
        pytest.param(
            {"limits": None, "requests": {"memory": "1Gi"}},
            {"cpu": "100m", "memory": "1Gi"},
            id="null",
        ),
    ],
)
def test_requests_where_the_job_says_nothing(resources, requests):
    template = {
        "spec": {"containers": [{"name": "worker", "resources": resources}, {"name": "sidecar"}]}
    }
    own, sidecar = worker({"workers.template": template})["spec"]["containers"]
    assert own["resources"]["requests"] == requests
    assert "resources" not in sidecar


def test_a_size_that_the_job_sets_remains():
    template = {
        "spec": {
            "volumes": [
                {"name": "tmp", "emptyDir": {"sizeLimit": "1Gi"}},
                {"name": "data", "nfs": {}},
            ]
        }
    }
    volumes = {
        volume["name"]: volume
        for volume in worker({"workers.template": template})["spec"]["volumes"]
    }
    assert volumes["tmp"]["emptyDir"] == {"sizeLimit": "1Gi"}
    assert volumes["data"] == {"name": "data", "nfs": {}}
    assert volumes["fedcore-shm"]["emptyDir"] == {"medium": "Memory", "sizeLimit": "20Gi"}


DATA = [
    {"indexes": "0-3", "claimName": "site-{index}", "mountPath": "/data"},
    {
        "indexes": "3",
        "volume": {"nfs": {"server": "s", "path": "/p"}},
        "mountPath": "/more",
        "readOnly": False,
        "nodeSelector": {"a": "b"},
    },
    {"indexes": "3", "resources": {"limits": {"memory": "8Gi"}}},
    {"indexes": "900", "nodeSelector": {"c": "d"}},
]


def test_worker_data():
    template = {
        "spec": {
            "containers": [
                {"name": "worker", "resources": {"limits": {"memory": "1Gi", "cpu": "1"}}}
            ]
        }
    }
    pod = worker({"workers.data": DATA, "workers.template": template})
    assert pod["spec"]["volumes"][-2:] == [
        {
            "name": "fedcore-data-0",
            "persistentVolumeClaim": {"claimName": "site-3", "readOnly": True},
        },
        {"name": "fedcore-data-1", "nfs": {"server": "s", "path": "/p"}},
    ]
    assert pod["spec"]["containers"][0]["volumeMounts"][-2:] == [
        {"name": "fedcore-data-0", "mountPath": "/data", "readOnly": True},
        {"name": "fedcore-data-1", "mountPath": "/more", "readOnly": False},
    ]
    assert pod["spec"]["nodeSelector"] == {"a": "b"}
    assert pod["spec"]["containers"][0]["resources"]["limits"] == {"memory": "8Gi", "cpu": "1"}
    assert env(pod)["FEDCORE_DATA"] == "/data"
    assert "FEDCORE_DATA" not in env(worker())


def test_the_dry_run_has_one_pod_of_each_kind():
    claim = {"coordinator.checkpoint.volumeClaimTemplate": {"spec": {}}}
    manifests = dry_run_manifests(make_job({"workers.data": DATA, **claim}), SETTINGS)
    assert [one["metadata"]["name"] for one in manifests] == [
        "mnist-coordinator-1",
        "mnist-worker-0-1",
        "mnist-worker-3-1",
        "mnist-worker-900-1",
        "mnist-0f3c5a7e-checkpoint",
    ]
    assert [one["metadata"]["name"] for one in dry_run_manifests(make_job(), SETTINGS)][:-1] == [
        "mnist-coordinator-1",
        "mnist-worker-0-1",
    ]


def test_a_strategy_runs_beside_the_coordinator_without_its_secrets():
    workers = {"spec": {"imagePullSecrets": [{"name": "registry"}]}}
    own = {
        "spec": {
            "initContainers": [{"name": "strategy", "resources": {"limits": {"memory": "2Gi"}}}]
        }
    }
    pod = coordinator(
        {
            "strategy": {"entrypoint": "study:Newton"},
            "workers.template": workers,
            "coordinator.template": own,
        }
    )
    [sidecar], [main] = pod["spec"]["initContainers"], pod["spec"]["containers"]
    assert (sidecar["image"], sidecar["restartPolicy"]) == (
        worker()["spec"]["containers"][0]["image"],
        "Always",
    )
    assert sidecar["securityContext"] == main["securityContext"]
    assert "memory" not in sidecar["resources"]["requests"]
    mounts = [
        {mount["name"] for mount in container["volumeMounts"]} for container in (sidecar, main)
    ]
    assert mounts[0] & mounts[1] == {"fedcore-strategy"}
    assert all(
        "emptyDir" in volume for volume in pod["spec"]["volumes"] if volume["name"] in mounts[0]
    )
    socket = CoordinatorOptions.read(
        {one["name"]: one["value"] for one in main["env"] if "value" in one}
    ).strategy_socket
    assert sidecar["command"] == ["fedcore", "strategy", "study:Newton", f"--socket={socket}"]
    assert pod["metadata"]["annotations"]["eks.amazonaws.com/skip-containers"] == "strategy"
    assert {"name": "registry"} in pod["spec"]["imagePullSecrets"]


@pytest.mark.parametrize(
    "protection",
    [{"privacy": {"epsilon": 1}}, {"security": {"secureAggregation": {"mode": "required"}}}],
    ids=str,
)
def test_with_masks_or_privacy_a_worker_is_told_to_keep_its_log_to_itself(protection):
    assert env(worker(protection))["FEDCORE_SEND_LOG"] == "0"
