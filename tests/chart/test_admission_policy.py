"""The chart's admission policy on a real API server: what the operator's account may create,
whatever the operator has in mind.
"""

import json

import pytest

from fedcore.spec.crd import JOBS, definition_yaml
from fedcore_operator.resources.pods import dry_run_manifests
from fedcore_operator.resources.preflight import acceptance_job, preflight_job
from fedcore_operator.resources.template_merge import strategic_merge
from support.operator_objects import SETTINGS, make_job
from support.waiting import eventually
from tests.cluster.errors import ClusterError
from tests.e2e.conftest import CHART

pytestmark = pytest.mark.integration


class Release:
    """The chart in a namespace of its own, and a namespace for jobs in which pod security forbids
    nothing.
    """

    def __init__(self, kubernetes, own, jobs):
        self.kubernetes, self.own, self.jobs = kubernetes, own, jobs

    def refusal(self, manifest, *who):
        """Return why the API server would not create an object for somebody, the operator's account
        by default; empty if it would.
        """
        who = who or (f"--as=system:serviceaccount:{self.own}:bound",)
        try:
            self.kubernetes.kubectl(
                "create", "--dry-run=server", "--filename=-", *who, stdin=json.dumps(manifest)
            )
        except ClusterError as error:
            return str(error)
        return ""

    def pods(self, template=None, **fields):
        job = make_job(
            {"workers.template": {"spec": template or {}}}, **{"namespace": self.jobs, **fields}
        )
        return [
            manifest for manifest in dry_run_manifests(job, SETTINGS) if manifest["kind"] == "Pod"
        ]


@pytest.fixture(scope="module")
def release(apiserver):
    with apiserver.namespace() as own, apiserver.namespace(level="privileged") as jobs:
        apiserver.helm(
            "install", "bound", CHART, f"--namespace={own}", "--set=replicas=0,crds.install=false"
        )
        release = Release(apiserver, own, jobs)
        stray = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "stray", "namespace": jobs},
        }
        stray["spec"] = {"containers": [{"name": "c", "image": "i"}]}
        eventually(
            lambda: "ValidatingAdmissionPolicy" in release.refusal(stray), "the policy in force"
        )
        yield release
        apiserver.helm("uninstall", "bound", f"--namespace={own}")


def test_the_operator_may_create_what_it_makes_by_itself(release):
    assert [release.refusal(pod) for pod in release.pods()] == ["", ""]


def worker(**context):
    return {"containers": [{"name": "worker", "securityContext": context}]}


@pytest.mark.parametrize(
    ("template", "words"),
    [
        pytest.param({"hostNetwork": True}, "the node's network", id="network"),
        pytest.param({"hostPID": True}, "the node's network, processes", id="processes"),
        pytest.param(
            {"containers": [{"name": "worker", "ports": [{"containerPort": 1, "hostPort": 1}]}]},
            "or ports",
            id="port",
        ),
        pytest.param(
            {"volumes": [{"name": "root", "hostPath": {"path": "/"}}]},
            "may not mount hostPath",
            id="files",
        ),
        pytest.param(
            worker(privileged=True, allowPrivilegeEscalation=True),
            "may not be privileged",
            id="privileged",
        ),
        pytest.param(
            worker(capabilities={"drop": ["ALL"], "add": ["SYS_ADMIN"]}),
            "capabilities",
            id="capability",
        ),
        pytest.param(
            {"containers": [{"name": "sidecar", "image": "i"}]},
            "need a securityContext",
            id="sidecar",
        ),
        pytest.param(
            {"initContainers": [{"name": "first", "image": "i"}]},
            "need a securityContext",
            id="init container",
        ),
        pytest.param(worker(runAsNonRoot=False), "as root", id="perhaps root"),
        pytest.param(
            {"securityContext": {"runAsUser": 0, "runAsNonRoot": False}}, "as root", id="root"
        ),
        pytest.param(
            worker(seccompProfile={"type": "Unconfined"}), "seccomp", id="no seccomp profile"
        ),
    ],
)
def test_no_template_gets_further_through_the_operator(release, template, words):
    _, pod = release.pods(template)
    refusal = release.refusal(pod)
    assert "forbidden" in refusal, "403, which the operator reports as PodForbidden"
    assert words in refusal


_SECURE = {
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "runAsNonRoot": True,
    "runAsUser": 1000,
    "seccompProfile": {"type": "RuntimeDefault"},
}
_SHARED_CONTEXTS = [
    {"appArmorProfile": {"type": "Unconfined"}},
    {"appArmorProfile": {"type": "RuntimeDefault"}},
    {"appArmorProfile": {"type": "Localhost", "localhostProfile": "own"}},
    {"seLinuxOptions": {"type": "marker_t"}},
    {"seLinuxOptions": {"user": "marker_u"}},
    {"seLinuxOptions": {"role": "marker_r"}},
    {"seLinuxOptions": {"type": "container_t", "level": "s0:c1"}},
    {"seLinuxOptions": {"type": "container_engine_t"}},
    {"seccompProfile": {"type": "Unconfined"}},
    {"seccompProfile": {"type": "Localhost", "localhostProfile": "own"}},
    {"runAsNonRoot": False},
    {"runAsUser": 0},
    {"runAsGroup": 0},
]
"""Settings that both a pod and a container can have."""
_CONTAINER_CONTEXTS = [
    {"allowPrivilegeEscalation": True},
    {"allowPrivilegeEscalation": True, "privileged": True},
    {"capabilities": {"drop": ["CHOWN"]}},
    {"capabilities": {"drop": ["ALL"], "add": ["CHOWN"]}},
    {"capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}},
]
_VOLUMES = [
    {"hostPath": {"path": "/marker"}},
    {"nfs": {"server": "nfs.invalid", "path": "/marker"}},
    {"csi": {"driver": "marker"}},
    {"persistentVolumeClaim": {"claimName": "marker"}},
]


def in_sidecars(**fields):
    """Return a patch for each kind of container that a template can add."""
    sidecar = {"name": "sidecar", "image": "i", "securityContext": _SECURE, **fields}
    return [
        {"spec": {"containers": [sidecar]}},
        {"spec": {"initContainers": [sidecar | {"restartPolicy": "Always"}]}},
    ]


def pod_patches():
    """Yield changes to a pod on both sides of the Pod Security Standards' rules."""
    for context in _SHARED_CONTEXTS:
        # A pod's setting counts even if all its containers override it.
        yield {"spec": {"securityContext": context, **worker(**_SECURE)}}
    for context in _SHARED_CONTEXTS + _CONTAINER_CONTEXTS:
        yield from in_sidecars(securityContext=_SECURE | context)
    yield from in_sidecars(ports=[{"containerPort": 1, "hostPort": 1}])
    for name in "hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace":
        yield {"spec": {name: True}}
    for name in "net.core.somaxconn", "net.ipv4.tcp_keepalive_time":
        yield {"spec": {"securityContext": {"sysctls": [{"name": name, "value": "1024"}]}}}
    for source in _VOLUMES:
        yield {"spec": {"volumes": [{"name": "marker", **source}]}}
    for profile in "unconfined", "runtime/default", "localhost/own":
        annotations = {"container.apparmor.security.beta.kubernetes.io/worker": profile}
        yield {"metadata": {"annotations": annotations}}
    yield from probe_patches(host="")


def probe_patches(host):
    for action in "httpGet", "tcpSocket":
        handler = {action: {"host": host, "port": 1}}
        for probe in "livenessProbe", "readinessProbe", "startupProbe":
            yield from in_sidecars(**{probe: handler})
        for hook in "postStart", "preStop":
            yield from in_sidecars(lifecycle={hook: handler})


def refused_by(judge, release, namespace, patches, *who):
    """Return the patches with which ``judge`` refuses a worker's pod. Nobody else may refuse it."""
    _, pod = release.pods(namespace=namespace)
    refused = []
    for patch in patches:
        refusal = release.refusal(strategic_merge(pod, patch), *who)
        if refusal:
            assert judge in refusal
            refused.append(json.dumps(patch))
    return set(refused)


def test_the_policy_judges_pods_as_the_level_restricted_does(release, apiserver):
    patches = list(pod_patches())
    # Older versions of the level have no rule for the host of a probe.
    version = json.loads(apiserver.kubectl("get", "--raw=/version"))
    if int(version["minor"].rstrip("+")) >= 34:
        patches += probe_patches(host="marker.invalid")

    somebody = ("--as=somebody", "--as-group=system:masters")
    with apiserver.namespace(level="restricted") as restricted:
        expected = refused_by("violates PodSecurity", release, restricted, patches, *somebody)
    assert 0 < len(expected) < len(patches)
    assert refused_by("ValidatingAdmissionPolicy", release, release.jobs, patches) == expected


def test_only_pods_of_jobs_and_none_beside_the_authority(release):
    pod, _ = release.pods()
    del pod["metadata"]["ownerReferences"]
    assert "that a FederatedJob owns" in release.refusal(pod)
    pod, _ = release.pods(namespace=release.own)
    assert "in its own namespace" in release.refusal(pod)


def test_the_operator_may_create_no_jobs_but_those_of_helm_test(release, apiserver):
    apiserver.kubectl(
        "apply", "--server-side", "--force-conflicts", "--filename=-", stdin=definition_yaml(JOBS)
    )
    apiserver.wait_for_crds("federatedjobs.fedcore.dev")
    job = acceptance_job(release.jobs, SETTINGS)
    renamed = {**job, "metadata": {"name": "other", "namespace": release.jobs}}
    eventually(lambda: "jobs of helm test" in release.refusal(renamed), "the policy in force")
    for changes in (
        {"task": {"entrypoint": "fedcore.tasks.mnist:numpy_task"}},
        {"strategy": {"entrypoint": "own:Strategy"}},
        {
            "workers": {"replicas": 2, "sites": [{"name": "hospital", "indexes": "0"}]},
            "security": {"secureAggregation": {"mode": "off"}},
        },
    ):
        other = {**job, "spec": job["spec"] | changes}
        assert "jobs of helm test" in release.refusal(other), changes
    assert release.refusal(job) == ""
    assert release.refusal(preflight_job("default", release.jobs, SETTINGS)) == ""
    assert release.refusal(renamed, "--as=somebody", "--as-group=system:masters") == ""


def test_others_are_not_bound(release):
    _, pod = release.pods({"hostNetwork": True})
    assert release.refusal(pod, "--as=somebody", "--as-group=system:masters") == ""


RETAIN = {"persistentVolumeReclaimPolicy": "Retain"}


def refusal_of_patch(release, claim, patch):
    """Return why the operator may not patch the volume of a claim; empty if it may."""
    spec = {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"],
        "csi": {"driver": "example.org", "volumeHandle": claim},
        "claimRef": {"namespace": release.jobs, "name": claim},
        "persistentVolumeReclaimPolicy": "Delete",
    }
    metadata = {"name": claim, "annotations": {"example.org/made-by": "driver"}}
    kubernetes = release.kubernetes
    kubernetes.apply(
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
    )
    options = (
        "--type=merge",
        "--dry-run=server",
        f"--as=system:serviceaccount:{release.own}:bound",
    )
    try:
        kubernetes.kubectl("patch", "pv", claim, f"--patch={json.dumps(patch)}", *options)
    except ClusterError as error:
        return str(error)
    return ""


def test_the_operator_may_retain_only_the_volume_of_a_checkpoint_claim(release):
    ours = {"labels": {"fedcore.dev/job": "a"}, "annotations": {"fedcore.dev/reader": "{}"}}
    patch = {"metadata": ours, "spec": RETAIN}
    assert refusal_of_patch(release, "a-checkpoint", patch) == ""
    assert "only change the volumes of" in refusal_of_patch(release, "database", patch)


@pytest.mark.parametrize(
    ("metadata", "spec"),
    [
        pytest.param({"labels": {"fedcore.dev/job": "a"}}, {}, id="without retaining it"),
        pytest.param({}, RETAIN | {"claimRef": {"name": "b-checkpoint"}}, id="another claim"),
        pytest.param({}, RETAIN | {"claimRef": None}, id="no claim"),
        pytest.param({}, RETAIN | {"mountOptions": ["ro"]}, id="a further field"),
        pytest.param({"labels": {"team": "a"}}, RETAIN, id="a label of others"),
        pytest.param({"annotations": {"example.org/made-by": None}}, RETAIN, id="an annotation"),
        pytest.param({"finalizers": ["example.org/hold"]}, RETAIN, id="a finalizer"),
        pytest.param(
            {"ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "a", "uid": "a"}]},
            RETAIN,
            id="an owner",
        ),
    ],
)
def test_the_operator_may_change_nothing_else_of_a_volume(release, metadata, spec):
    patch = {"metadata": metadata, "spec": spec}
    assert "may only retain a volume" in refusal_of_patch(release, "a-checkpoint", patch)
