"""Clusters that refuse what a job needs: its status names the cause, `why` says what to do, and the
job starts once that is done.
"""

import json
import time
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

from fedcore.spec.times import format_time
from support.waiting import eventually
from tests.e2e.fedjob import Fedjob
from tests.e2e.figures import record_figure
from tests.e2e.jobs import Job, apply_job
from tests.e2e.process import site

pytestmark = pytest.mark.integration

JOB = "mnist"


def quota(resource, used="0"):
    """Return a quota of nothing.

    The status is that of a controller, which this API server does not have.
    """
    spec = {"hard": {resource: used}}
    status = {**spec, "used": {resource: "0"}}
    return {
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": {"name": "full"},
        "spec": spec,
        "status": status,
    }


def default_limits(memory):
    """Return what gives each container without a limit this one."""
    spec = {"limits": [{"type": "Container", "default": {"memory": memory}}]}
    return {
        "apiVersion": "v1",
        "kind": "LimitRange",
        "metadata": {"name": "defaults"},
        "spec": spec,
    }


def in_namespace(namespace):
    return {"matchLabels": {"kubernetes.io/metadata.name": namespace}}


def webhook_that_is_down(namespace):
    hook = {
        "name": "down.example.com",
        "clientConfig": {"url": "https://127.0.0.1:1/"},
        "namespaceSelector": in_namespace(namespace),
        "rules": [
            {
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "operations": ["CREATE"],
                "resources": ["pods"],
            }
        ],
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
    }
    kind = "ValidatingWebhookConfiguration"
    return [
        {
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": kind,
            "metadata": {"name": namespace},
            "webhooks": [hook],
        }
    ]


def policy(resource, expression):
    """Return a function that makes a policy in CEL for a namespace.

    It answers 422, as they do unless they name another reason.
    """

    def objects(namespace):
        rules = [
            {
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "operations": ["CREATE"],
                "resources": [resource],
            }
        ]
        head = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": namespace}}
        spec = {
            "matchConstraints": {"resourceRules": rules},
            "validations": [{"expression": expression, "message": "see the handbook"}],
        }
        match = {"namespaceSelector": in_namespace(namespace)}
        binding = {"policyName": namespace, "validationActions": ["Deny"], "matchResources": match}
        return [
            {**head, "kind": "ValidatingAdmissionPolicy", "spec": spec},
            {**head, "kind": "ValidatingAdmissionPolicyBinding", "spec": binding},
        ]

    return objects


ACCOUNT = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "trainer"}}
CASES = {
    "secrets": (
        lambda _: [quota("secrets")],
        "exceeded quota: full",
        "ask the owner of the namespace",
    ),
    "services": (lambda _: [quota("services")], "Service mnist: ", "check the quotas"),
    "webhook": (
        webhook_that_is_down,
        'failed calling webhook "down.example.com"',
        "ask the owner of the namespace or of the webhook",
    ),
    "policy": (policy("pods", "false"), "see the handbook", "ask the owner of the namespace"),
    "label": (
        policy("services", "has(object.metadata.labels.team)"),
        "see the handbook",
        "set it on the job",
    ),
    "no account": (
        lambda _: [],
        'serviceaccount "trainer" not found',
        "ask the owner of the namespace",
    ),
    "no limits": (
        lambda _: [quota("limits.memory", "10Gi")],
        "must specify limits.memory",
        "change the template",
    ),
    "low limits": (
        lambda _: [default_limits("100Mi")],
        "must be less than or equal to memory limit",
        "the namespace's LimitRange",
    ),
}
"""For each what is in the way, and words of the status and of `why`."""
REMEDIES = {
    "label": lambda job: job.kubectl("label", "fj", JOB, "team=ml"),
    "no account": lambda job: job.cluster.apply(ACCOUNT, namespace=job.namespace),
    "no limits": lambda job: job.cluster.apply(default_limits("1Gi"), namespace=job.namespace),
}
"""What helps other than to remove what is in the way."""


@pytest.fixture(scope="module")
def place(apiserver, tmp_path_factory):
    with (
        apiserver.namespace() as namespace,
        site(apiserver, tmp_path_factory.mktemp("operator"), namespace) as place,
    ):
        yield place


def test_a_job_waits_until_the_cluster_takes_its_objects(place, tmp_path):
    cluster = place.cluster
    with ExitStack() as stack:
        jobs = {case: Job(cluster, stack.enter_context(cluster.namespace()), JOB) for case in CASES}
        obstacles = {case: CASES[case][0](job.namespace) for case, job in jobs.items()}
        for case, job in jobs.items():
            for manifest in obstacles[case]:
                cluster.apply(manifest, namespace=job.namespace)
                stack.callback(
                    job.kubectl,
                    "delete",
                    manifest["kind"],
                    manifest["metadata"]["name"],
                    "--ignore-not-found",
                )
                if "status" in manifest:
                    patch = json.dumps({"status": manifest["status"]})
                    job.kubectl(
                        "patch",
                        "quota",
                        "full",
                        "--subresource=status",
                        "--type=merge",
                        f"--patch={patch}",
                    )
        operator = stack.enter_context(
            place.operator("refused", allowed_service_accounts="trainer")
        )
        operator.wait_ready()
        for case, job in jobs.items():
            template = {"spec": {"serviceAccountName": "trainer"} if case == "no account" else {}}
            began = time.monotonic()
            apply_job(
                cluster, job.namespace, JOB, {"workers": {"replicas": 1, "template": template}}
            )
            _, words, todo = CASES[case]
            job.wait(
                words,
                lambda status, words=words: any(
                    words in one.message and one.status == "False" for one in status.conditions
                ),
            )
            record_figure(
                f"{case}: the status names the cause after", time.monotonic() - began, "s"
            )
            said = Fedjob.installed(cluster, job.namespace, tmp_path)("why", JOB)
            assert words in said
            assert todo.lower() in said.lower()
            assert job.pods() == []
            assert "Started" not in job.events()
        for case, job in jobs.items():
            if case in REMEDIES:
                REMEDIES[case](job)
            else:
                for manifest in obstacles[case]:
                    job.kubectl("delete", manifest["kind"], manifest["metadata"]["name"])
        for job in jobs.values():
            job.wait("pods", lambda status: status.coordinator.started and status.workers.started)
            eventually(lambda job=job: "Started" in job.events(), "its event")
            job.kubectl("delete", "fj", JOB)
        assert operator.stop() == 0, operator.log()


def test_a_job_waits_for_a_default_storage_class(place, tmp_path):
    cluster, annotations = place.cluster, {"storageclass.kubernetes.io/is-default-class": "true"}
    default = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "usual", "annotations": annotations},
    }
    with (
        cluster.namespace() as namespace,
        place.operator("storage") as operator,
        ExitStack() as stack,
    ):
        job = apply_job(
            cluster, namespace, JOB, {"workers": {"replicas": 1}, "coordinator": {"checkpoint": {}}}
        )
        job.wait("verdict", lambda status: status.conditions)
        assert "no default StorageClass" in Fedjob.installed(cluster, namespace, tmp_path)(
            "why", JOB
        )
        assert (job.condition("Accepted")[1], job.get("pods,pvc")["items"]) == (
            "NoStorageClass",
            [],
        )
        cluster.apply({**default, "provisioner": "example.com/disks"})
        stack.callback(cluster.kubectl, "delete", "storageclass/usual")
        job.kubectl("label", "fj", JOB, "look=again")  # instead of waiting for the next retry
        claim = job.wait("pods", lambda status: status.coordinator.started).checkpoint_claim
        assert job.get("pvc", claim)["spec"]["storageClassName"] == "usual"
        job.kubectl("delete", "fj", JOB)
        # No controller does it here.
        job.kubectl(
            "patch", "pvc", claim, "--type=merge", '--patch={"metadata": {"finalizers": null}}'
        )
        assert operator.stop() == 0, operator.log()


def test_a_job_is_refused_if_the_gang_scheduler_is_not_installed(place):
    with (
        place.cluster.namespace() as namespace,
        place.operator("gang", gang_scheduler="absent") as operator,
    ):
        job = apply_job(place.cluster, namespace, JOB, {})
        job.wait("verdict", lambda status: status.conditions)
        assert (job.condition("Stalled")[:2], job.pods()) == (("True", "NoGangScheduler"), [])
        job.kubectl("delete", "fj", JOB)
        assert operator.stop() == 0, operator.log()


def test_reports_node_refusals_and_failed_mounts(place, tmp_path):
    """The kubelet's part is written by the test."""
    cluster = place.cluster
    with cluster.namespace() as namespace, place.operator("nodes") as operator:
        operator.wait_ready()
        job = apply_job(
            cluster,
            namespace,
            JOB,
            {"workers": {"replicas": 1}, "failurePolicy": {"restartBackoffSeconds": 60}},
        )
        job.wait("pods", lambda status: status.coordinator.started and status.workers.started)
        creating = {
            "name": "coordinator",
            "image": "i",
            "imageID": "",
            "restartCount": 0,
            "ready": False,
        }
        creating["state"] = {"waiting": {"reason": "ContainerCreating"}}
        write_status(job, "coordinator-1", {"phase": "Pending", "containerStatuses": [creating]})
        warn(job, "coordinator-1", "FailedMount", 'configmap "settings" not found')
        began = time.monotonic()
        for attempt in range(1, 5):  # the fourth restart waits
            eventually(
                lambda attempt=attempt: any(
                    pod["metadata"]["name"] == f"{JOB}-worker-0-{attempt}" for pod in job.pods()
                ),
                "its pod",
            )
            refused = {
                "phase": "Failed",
                "reason": "UnexpectedAdmissionError",
                "message": "Allocate failed: no nvidia.com/gpu",
            }
            write_status(job, f"worker-0-{attempt}", refused)
        for cause in (
            ("FailedMount", 'the coordinator: configmap "settings" not found'),
            ("UnexpectedAdmissionError", "worker-0: Allocate failed: no nvidia.com/gpu"),
        ):
            job.wait(
                cause[0],
                lambda status, cause=cause: (
                    cause in [(problem.reason, problem.detail) for problem in status.problems]
                ),
            )
        record_figure(
            "mount and device: the status names both causes after", time.monotonic() - began, "s"
        )
        said = Fedjob.installed(cluster, namespace, tmp_path)("why", JOB)
        for words in (
            "cannot mount a volume",
            "check the claim",
            "got refused by the node",
            "device plugins",
        ):
            assert words in said.lower(), said
        assert operator.stop() == 0, operator.log()


def write_status(job, pod, status):
    job.kubectl(
        "patch",
        "pod",
        f"{JOB}-{pod}",
        "--subresource=status",
        "--type=merge",
        f"--patch={json.dumps({'status': status})}",
    )


def warn(job, pod, reason, message):
    """Post a warning about a pod, as the kubelet does."""
    about = job.get("pod", f"{JOB}-{pod}")["metadata"]
    now = format_time(datetime.now(UTC))
    event = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": "warning"},
        "involvedObject": {
            "kind": "Pod",
            **{name: about[name] for name in ("name", "namespace", "uid")},
        },
        "type": "Warning",
        "reason": reason,
        "message": message,
        "firstTimestamp": now,
        "lastTimestamp": now,
    }
    job.cluster.apply(event, namespace=job.namespace)
