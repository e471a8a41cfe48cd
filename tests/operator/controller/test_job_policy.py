"""What the operator's settings forbid in jobs: each refusal names the field, its value and the
rule.
"""

import pytest

from fedcore_operator.api.conditions import condition
from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.controller.reconcile import reconcile
from support.operator_objects import NOW, SETTINGS, make_job, observe

PLACEMENT = SETTINGS.model_copy(
    update={
        "templates": "placement",
        "allowed_images": ("registry.example.com/ml/*",),
        "allowed_service_accounts": ("trainer",),
        "allowed_secrets": ("tracking-*",),
        "allowed_claims": ("site-*", "results"),
        "allowed_variables": ("KEY", "MLFLOW_*"),
        "allowed_scripts": ("approved/*",),
    }
)
OPEN = SETTINGS.model_copy(update={"allowed_service_accounts": ("*",), "allowed_secrets": ("*",)})
NONE = PLACEMENT.model_copy(update={"templates": "none"})
FIELDS = "jobs.templates=placement allows only"


def pod(**spec):
    return {"workers.template": {"spec": spec}}


def container(**fields):
    return pod(containers=[{"name": "worker", **fields}])


def data(**entry):
    return {"workers.data": [{"indexes": "0-3", "mountPath": "/data", **entry}]}


def secret_variable(name):
    return container(
        env=[{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": name, "key": "k"}}}]
    )


def test_the_namespace_of_the_operator_is_its_own():
    assert forbidden_fields(make_job(), SETTINGS) == []
    (problem,) = forbidden_fields(make_job(namespace="fedcore"), SETTINGS)
    assert problem.startswith("metadata.namespace: fedcore is the operator's own")


@pytest.mark.parametrize(
    ("changes", "field", "value", "rule"),
    [
        pytest.param(
            container(securityContext={"privileged": True}),
            "containers[0].securityContext",
            '{"privileged": true}',
            FIELDS,
            id="privileged",
        ),
        pytest.param(
            pod(securityContext={"runAsUser": 0}),
            "spec.securityContext",
            '{"runAsUser": 0}',
            FIELDS,
            id="root",
        ),
        pytest.param(
            pod(hostNetwork=True), "spec.hostNetwork", "true", FIELDS, id="the node's network"
        ),
        pytest.param(
            pod(volumes=[{"name": "v", "hostPath": {"path": "/"}}]),
            "spec.volumes",
            '"hostPath": {"path": "/"}',
            FIELDS,
            id="the node's files",
        ),
        pytest.param(
            pod(initContainers=[{"name": "x"}]),
            "spec.initContainers",
            '"x"',
            FIELDS,
            id="an init container",
        ),
        pytest.param(
            pod(containers=[{"name": "x"}]),
            "spec.containers[0]",
            '"x"',
            f"{FIELDS} the container worker",
            id="a sidecar",
        ),
        pytest.param(
            container(command=["sh"]), "containers[0].command", "sh", FIELDS, id="another command"
        ),
        pytest.param(
            container(envFrom=[{"secretRef": {"name": "tracking-1"}}]),
            "envFrom",
            "tracking-1",
            FIELDS,
            id="all keys of a Secret",
        ),
        pytest.param(
            {"workers.template": {"metadata": {"labels": {"app": "db"}}}},
            "template.metadata",
            "db",
            FIELDS,
            id="labels that others select",
        ),
        pytest.param(
            pod(serviceAccountName="admin"),
            "spec.serviceAccountName",
            "admin",
            "jobs.allowed.serviceAccounts has trainer",
            id="another account",
        ),
        pytest.param(
            secret_variable("theirs"),
            "env[0].valueFrom.secretKeyRef.name",
            "theirs",
            "jobs.allowed.secrets has tracking-*",
            id="another team's Secret, as a variable",
        ),
        pytest.param(
            data(volume={"secret": {"secretName": "theirs"}}),
            "data[0].volume.secret.secretName",
            "theirs",
            "jobs.allowed.secrets",
            id="and as files",
        ),
        pytest.param(
            data(claimName="theirs-{index}"),
            "data[0].claimName",
            "theirs-{index}",
            "jobs.allowed.claims has site-*, results",
            id="another team's claim",
        ),
        pytest.param(
            {"workers.stateClaimName": "theirs"},
            "workers.stateClaimName",
            "theirs",
            "jobs.allowed.claims",
            id="for the state",
        ),
        pytest.param(
            {"coordinator.checkpoint.claimName": "theirs"},
            "checkpoint.claimName",
            "theirs",
            "jobs.allowed.claims",
            id="for checkpoints",
        ),
        pytest.param(
            {
                "workers.stateClaimTemplate": {
                    "spec": {"dataSource": {"kind": "PersistentVolumeClaim", "name": "theirs"}}
                }
            },
            "stateClaimTemplate.spec.dataSource",
            "theirs",
            FIELDS,
            id="a copy of another team's claim",
        ),
        pytest.param(
            data(volume={"ephemeral": {"volumeClaimTemplate": {"spec": {"volumeName": "theirs"}}}}),
            "ephemeral.volumeClaimTemplate.spec.volumeName",
            "theirs",
            FIELDS,
            id="the volume under it",
        ),
        pytest.param(
            data(volume={"nfs": {"server": "theirs"}}),
            "data[0].volume.nfs",
            "theirs",
            f"{FIELDS} claimName",
            id="another team's server",
        ),
        pytest.param(
            {"workers.image": "evil.example.com/x:1"},
            "workers.image",
            "evil.example.com/x:1",
            "jobs.allowed.images",
            id="another image",
        ),
        pytest.param(
            {"coordinator.image": "x"},
            "coordinator.image",
            "x",
            "jobs.allowed.images",
            id="another coordinator",
        ),
        pytest.param(
            data(volume={"image": {"reference": "x"}}),
            "volume.image.reference",
            "x",
            "jobs.allowed.images",
            id="an image as a volume",
        ),
    ],
)
def test_placement_forbids_other_fields(changes, field, value, rule):
    (problem,) = forbidden_fields(make_job(changes), PLACEMENT)
    named, _, reason = problem.partition(" is forbidden; ")
    assert named.startswith("spec.")
    assert field in named
    assert value in named
    assert reason.startswith(rule)
    assert forbidden_fields(make_job(changes), OPEN) == []


SECRET = {"name": "theirs"}
FROM_SECRET = [{"name": "x", "envFrom": [{"secretRef": SECRET}]}]
CREDENTIALS = {
    "serviceAccountName": pod(serviceAccountName="theirs"),
    "serviceAccount": pod(serviceAccount="theirs"),
    "imagePullSecrets[0].name": pod(imagePullSecrets=[SECRET]),
    "env[0].valueFrom.secretKeyRef.name": secret_variable("theirs"),
    "workers.env[0].valueFrom.secretKeyRef.name": {
        "workers.env": [{"name": "KEY", "valueFrom": {"secretKeyRef": SECRET | {"key": "k"}}}]
    },
    "containers[0].envFrom[0].secretRef.name": pod(containers=FROM_SECRET),
    "initContainers[0].envFrom[0].secretRef.name": pod(initContainers=FROM_SECRET),
    "ephemeralContainers[0].envFrom[0].secretRef.name": pod(ephemeralContainers=FROM_SECRET),
    "volumes[0].secret.secretName": pod(volumes=[{"secret": {"secretName": "theirs"}}]),
    "projected.sources[0].secret.name": pod(
        volumes=[{"projected": {"sources": [{"secret": SECRET}]}}]
    ),
    "csi.nodePublishSecretRef.name": pod(volumes=[{"csi": {"nodePublishSecretRef": SECRET}}]),
    "csi.volumeAttributes.secretName": pod(
        volumes=[{"csi": {"volumeAttributes": {"secretName": "theirs"}}}]
    ),
    "iscsi.secretRef.name": pod(volumes=[{"iscsi": {"secretRef": SECRET}}]),
    "data[0].volume.secret.secretName": data(volume={"secret": {"secretName": "theirs"}}),
    "data[0].volume.csi.nodePublishSecretRef.name": data(
        volume={"csi": {"nodePublishSecretRef": SECRET}}
    ),
    "coordinator.template.spec.serviceAccountName": {
        "coordinator.template": {"spec": {"serviceAccountName": "theirs"}}
    },
}


@pytest.mark.parametrize("field", CREDENTIALS)
def test_accounts_and_secrets_must_be_allowed_by_default(field):
    job = make_job(CREDENTIALS[field])
    (problem,) = forbidden_fields(job, SETTINGS)
    assert f"{field}: theirs is forbidden; jobs.allowed." in problem
    assert forbidden_fields(job, OPEN) == []


def test_the_defaults_of_every_pod_may_be_named():
    settings = SETTINGS.model_copy(update={"image_pull_secrets": ("theirs",)})
    assert (
        forbidden_fields(
            make_job(pod(serviceAccountName="default", imagePullSecrets=[SECRET])), settings
        )
        == []
    )
    assert forbidden_fields(make_job(secret_variable("theirs")), settings) != []


def test_a_user_who_may_only_create_jobs_gets_no_further():
    """All at once, as the status shows it."""
    worker = {
        "name": "worker",
        "securityContext": {"privileged": True},
        "env": [
            {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "their-secret", "key": "k"}}}
        ],
    }
    template = {
        "serviceAccountName": "admin",
        "volumes": [{"name": "root", "hostPath": {"path": "/"}}],
        "containers": [worker],
    }
    decision = reconcile(
        make_job({**pod(**template), **data(claimName="their-claim")}), observe(), PLACEMENT, NOW
    )
    accepted = condition(decision.status, "Accepted")
    assert (accepted.status, accepted.reason) == ("False", "JobForbidden")
    for name in (
        "privileged",
        "hostPath",
        "serviceAccountName: admin",
        "their-secret",
        "claimName: their-claim",
    ):
        assert name in accepted.message
    assert decision.actions == ()
    assert [event.reason for event in decision.events] == ["NotAccepted"]


ALLOWED = {
    "workers.image": "registry.example.com/ml/mine:1",
    "workers.stateClaimTemplate": {
        "spec": {"resources": {"requests": {"storage": "1Gi"}}, "storageClassName": "fast"}
    },
    "workers.data": [
        {"indexes": "0-3", "claimName": "site-{index}", "mountPath": "/data"},
        {"indexes": "1", "volume": {"configMap": {"name": "x"}}, "mountPath": "/mnt/more"},
    ],
    "coordinator.checkpoint.claimName": "results",
}


def test_placement_allows_its_own_fields():
    worker = {
        "name": "worker",
        "resources": {"limits": {"nvidia.com/gpu": 1}},
        "env": [
            {"name": "MLFLOW_X", "value": "1"},
            {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "tracking-key", "key": "k"}}},
        ],
    }
    template = {
        "spec": {
            "nodeSelector": {"gpu": "yes"},
            "tolerations": [{"key": "spot"}],
            "serviceAccountName": "trainer",
            "containers": [worker],
        }
    }
    assert forbidden_fields(make_job({**ALLOWED, "workers.template": template}), PLACEMENT) == []


def test_without_templates_the_other_fields_remain():
    assert forbidden_fields(make_job(ALLOWED), NONE) == []
    (problem,) = forbidden_fields(make_job({**ALLOWED, **pod(nodeSelector={"a": "b"})}), NONE)
    assert problem == (
        'spec.workers.template.spec: {"nodeSelector": {"a": "b"}} is forbidden; '
        "jobs.templates=none allows no templates"
    )


@pytest.mark.parametrize(
    ("field", "value"),
    [("nodeSelector", {"zone": "a"}), ("resources", {"limits": {"memory": "1Gi"}})],
)
def test_without_templates_a_data_entry_cannot_place_a_worker(field, value):
    job = make_job(data(claimName="site-0", **{field: value}))
    (problem,) = forbidden_fields(job, NONE)
    assert problem.startswith(f"spec.workers.data[0].{field}: ")
    assert forbidden_fields(job, PLACEMENT) == []


def mounts(*paths, indexes=("0", "0")):
    entries = zip(paths, indexes, strict=False)
    return {
        "workers.data": [
            {"indexes": index, "mountPath": path, "volume": {"configMap": {"name": "x"}}}
            for path, index in entries
        ]
    }


def script(path, *args):
    return {"task": {"script": {"path": path, "args": list(args)}}}


CODE_PATHS = [
    "/opt/fedcore/lib/python3.11/site-packages/mine",
    "/tmp",
    "/tmp/.local",
    "/usr/local/bin",
    "/etc",
    "/",
    "/database",
    "/data/../opt/fedcore",
]
COORDINATOR_VARIABLE = {
    "spec": {
        "containers": [
            {"name": "coordinator", "env": [{"name": "FEDCORE_TRACKERS", "value": "a:b"}]}
        ]
    }
}


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        *(pytest.param(mounts(path), "workers.data[0].mountPath", id=path) for path in CODE_PATHS),
        pytest.param(
            mounts("/data/link/mine", "/data/"),
            "workers.data[0].mountPath",
            id="through a link in another volume",
        ),
        *(
            pytest.param(
                container(env=[{"name": name, "value": "/data"}]),
                "workers.template.spec.containers[0].env[0].name",
                id=name,
            )
            for name in ("PYTHONPATH", "LD_PRELOAD", "PATH", "HOME", "FEDCORE_JOB_DIR")
        ),
        pytest.param(
            {"coordinator.template": COORDINATOR_VARIABLE},
            "coordinator.template.spec.containers[0].env[0].name",
            id="in the coordinator",
        ),
        pytest.param(
            script("timeit.py", "import os"),
            "task.script.path",
            id="a script of Python that runs its argument",
        ),
    ],
)
@pytest.mark.parametrize("projects", ["auto", "never"])
def test_forbidden_code_has_no_other_way_in(changes, field, projects):
    job = make_job(changes)
    (problem,) = forbidden_fields(job, PLACEMENT.model_copy(update={"projects": projects}))
    assert problem.startswith(f"spec.{field}: ")
    assert any(
        problem.startswith("spec.")
        for problem in forbidden_fields(job, NONE.model_copy(update={"projects": projects}))
    )
    assert forbidden_fields(job, PLACEMENT.model_copy(update={"projects": "always"})) == []
    assert forbidden_fields(job, OPEN) == []


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param(mounts("/data/", "/mnt"), id="the folders for data"),
        pytest.param(mounts("/data/a", "/data/ab"), id="side by side"),
        pytest.param(
            mounts("/data", "/data/a", indexes=("0", "1")), id="nested paths in different workers"
        ),
        pytest.param(script("approved/train.py"), id="a listed script"),
        pytest.param({"task.entrypoint": "os:system"}, id="any module of the image"),
    ],
)
def test_jobs_that_stay_allowed_when_code_is_forbidden(changes):
    assert forbidden_fields(make_job(changes), NONE) == []


@pytest.mark.parametrize(
    ("pattern", "name", "matches"),
    [
        pytest.param("*", "any", True, id="everything"),
        pytest.param("a.b", "axb", False, id="a dot is a dot"),
        pytest.param("a", "ab", False, id="the whole name"),
        pytest.param("*-data", "x-data", True, id="an end"),
        pytest.param("site-*", "site-{index}", True, id="all indexes"),
        pytest.param(
            "*index*", "site-{index}", False, id="the word is not in the name that the pod gets"
        ),
        pytest.param("site-1", "site-{index}", False, id="only one of the indexes"),
    ],
)
def test_patterns(pattern, name, matches):
    settings = PLACEMENT.model_copy(update={"allowed_claims": (pattern,)})
    assert (forbidden_fields(make_job(data(claimName=name)), settings) == []) is matches
