"""Profiles from the chart's values to the pods, and ``helm test`` with a cluster that lacks
something.
"""

import json
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
import yaml

from fedcore.runs.object_storage.bucket import Bucket
from support.limits import HANG_SECONDS
from support.programs import leave_out
from support.seaweedfs import BUCKET, find_seaweedfs, start_seaweedfs
from tests.cluster.fixtures import own_cluster
from tests.cluster.network import Addresses
from tests.cluster.places import REPOSITORY
from tests.e2e.chart_check import run_helm_test
from tests.e2e.conftest import CHART, own_images
from tests.e2e.jobs import Job, apply_job
from tests.e2e.process import site

EXAMPLE = REPOSITORY / "examples/eks-gpu-spot.yaml"


def chart_profiles(cluster, *values):
    """Return the profiles that the chart gives the operator."""
    deployment = yaml.safe_load(
        cluster.helm("template", "fedcore", CHART, "--show-only=templates/deployment.yaml", *values)
    )
    return next(
        one["value"]
        for one in deployment["spec"]["template"]["spec"]["containers"][0]["env"]
        if one["name"] == "FEDCORE_PROFILES"
    )


@pytest.mark.integration
def test_a_short_job_gets_its_profile_only_where_it_is_allowed(apiserver, tmp_path):
    assert len(EXAMPLE.read_text().splitlines()) <= 12
    files = [f"--values={REPOSITORY}/examples/eks/{name}.yaml" for name in ("values", "bucket")]
    with (
        apiserver.namespace() as own,
        apiserver.namespace() as team,
        apiserver.namespace() as other,
        site(apiserver, tmp_path, own) as place,
    ):
        profiles = chart_profiles(
            apiserver, *files, f"--set=profiles.gpu-spot.namespaces={{{team}}}"
        )
        for namespace in (team, other):
            apiserver.kubectl("create", "serviceaccount", "checkpoints", f"--namespace={namespace}")
            apiserver.kubectl("apply", f"--filename={EXAMPLE}", f"--namespace={namespace}")
        allowed, refused = (Job(apiserver, namespace, "mnist-gpu") for namespace in (team, other))
        with place.operator(
            "profiles", profiles=profiles, namespaces=f"{team},{other}"
        ) as operator:
            operator.wait_until("all pods", lambda: len(allowed.pods()) == 5)
            refused.wait("verdict", lambda status: status.conditions)

        coordinator, *workers = sorted(allowed.pods(), key=lambda pod: pod["metadata"]["name"])
        placed = [
            (pod["spec"]["nodeSelector"], pod["spec"]["serviceAccountName"])
            for pod in (coordinator, *workers)
        ]
        label = "eks.amazonaws.com/capacityType"
        assert placed == [
            ({label: "ON_DEMAND"}, "checkpoints"),
            *[({label: "SPOT"}, "default")] * 4,
        ]
        assert [
            pod["spec"]["containers"][0]["resources"]["limits"]["nvidia.com/gpu"] for pod in workers
        ] == ["1"] * 4
        url = json.loads(coordinator["metadata"]["annotations"]["fedcore.dev/job-input"])["spec"][
            "coordinator"
        ]["checkpoint"]["url"]
        assert url.startswith(f"s3://my-bucket/runs/{team}/mnist-gpu-")
        assert allowed.status().checkpoint_url == url
        claims = [claim["spec"]["resources"] for claim in allowed.get("pvc")["items"]]
        assert claims == [{"requests": {"storage": "10Gi"}}] * 4
        assert allowed.status().profile_defaults.ttl_seconds_after_finished is None
        assert refused.condition("Accepted")[:2] == ("False", "JobForbidden")
        assert refused.condition("Stalled")[0] == "True"
        assert refused.pods() == []


def failed_test(cluster):
    """Return the errors of a ``helm test`` that must fail, sorted by profile."""
    tested = run_helm_test(cluster, "system")
    assert not tested.passed, tested.output
    return sorted(tested.lines("error"))


@contextmanager
def object_store(cluster):
    """Run an S3 server outside the cluster, at an address that its pods can reach; yield the
    variables for its clients.
    """
    if (program := find_seaweedfs()) is None:
        leave_out("SeaweedFS is not installed")
    addresses = Addresses(cluster.slot.number)
    masquerade = [
        "-t",
        "nat",
        "-A",
        "POSTROUTING",
        "-s",
        addresses.all_pods,
        "-d",
        addresses.host,
        "-j",
        "MASQUERADE",
    ]
    cluster.machine("node-1").network("iptables", *masquerade)
    with start_seaweedfs(program, addresses.host) as variables:
        yield variables


@pytest.mark.e2e
@pytest.mark.long
def test_helm_test_names_what_is_missing_until_a_job_reaches_its_bucket(tmp_path, monkeypatch):
    with own_cluster(1) as cluster, object_store(cluster) as variables:
        cluster.kubectl("create", "namespace", "team")
        cluster.kubectl(
            "create",
            "secret",
            "generic",
            "store",
            "--namespace=team",
            *(f"--from-literal={k}={v}" for k, v in variables.items()),
        )
        env = [
            {"name": name, "valueFrom": {"secretKeyRef": {"name": "store", "key": name}}}
            for name in variables
        ]
        stored = {
            "namespaces": ["team"],
            "bucket": f"s3://{BUCKET}/runs",
            "coordinator": {"env": env},
        }

        def install(*values):
            release = [
                "fedcore",
                CHART,
                "--namespace=system",
                "--create-namespace",
                "--wait",
                f"--timeout={HANG_SECONDS}s",
            ]
            cluster.helm(
                "upgrade",
                "--install",
                *release,
                *own_images(),
                f"--set-json=profiles.stored={json.dumps(stored)}",
                *values,
            )

        install("--set=replicas=0")
        assert failed_test(cluster) == [
            "the operator has no pod; check the value replicas, and `kubectl get events -n system`"
        ]

        install("--set=profiles.default.checkpointVolume.storageClass=typo")
        volume, bucket = failed_test(cluster)
        assert "set profiles.default.checkpointVolume.storageClass" in volume
        assert "egress, serviceAccountName and env in profiles.stored.coordinator" in bucket

        store = urlsplit(variables["AWS_ENDPOINT_URL"])
        stored["coordinator"]["egress"] = [
            {"to": [{"ipBlock": {"cidr": f"{store.hostname}/32"}}], "ports": [{"port": store.port}]}
        ]
        install("--set=jobs.logFormat=json")
        assert "its bucket is writable" in cluster.helm(
            "test", "fedcore", "--namespace=system", "--logs"
        )
        assert cluster.get("fj", "--all-namespaces")["items"] == []

        manifest = yaml.safe_load((REPOSITORY / "examples/minimal.yaml").read_text())
        cluster.apply(
            {**manifest, "spec": {**manifest["spec"], "profile": "stored"}}, namespace="team"
        )
        job = Job(cluster, "team", "minimal")
        assert job.wait_end() == "Completed"
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        keys = Bucket(f"s3://{BUCKET}/runs", 10).keys()
        folders = {"/".join(key.split("/")[:2]) for key in keys}
        assert {f"s3://{BUCKET}/runs/{folder}" for folder in folders} == {
            job.status().checkpoint_url
        }, "and nothing of the test"
        assert job.status().result.artifact == f"{job.status().checkpoint_url}/model.safetensors"
        for pod in ("minimal-coordinator-1", "minimal-worker-0-1"):
            assert {
                "event" in json.loads(line) for line in job.kubectl("logs", pod).splitlines()
            } == {True}


@pytest.mark.integration
def test_a_gpu_is_refused_where_jobs_may_have_no_templates(apiserver, tmp_path):
    workers = {"replicas": 1, "resources": {"limits": {"nvidia.com/gpu": 1}}}
    with (
        apiserver.namespace() as own,
        apiserver.namespace() as team,
        site(apiserver, tmp_path, own) as place,
        place.operator("none", templates="none", namespaces=team),
    ):
        job = apply_job(apiserver, team, "gpu", {"rounds": 1, "workers": workers})
        job.wait("verdict", lambda status: status.conditions)
        assert job.condition("Accepted")[:2] == ("False", "JobForbidden")
        assert "spec.workers.resources" in job.status().message
        assert job.pods() == []
