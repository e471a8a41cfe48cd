"""``helm test`` passes on a sound installation, and names what is wrong with others."""

from contextlib import contextmanager

import pytest

from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.registry import registry
from tests.e2e.chart_check import run_helm_test
from tests.e2e.conftest import CHART
from tests.e2e.scraping import monitored

pytestmark = pytest.mark.e2e
WAIT = ("--wait", f"--timeout={HANG_SECONDS}s")
PREFIX = "profile default in namespace default: "
DEFAULT_CLASS = "storageclass.kubernetes.io/is-default-class"


def results_of(operator, level):
    """Return whether ``helm test`` passes, and its results of a level. It must leave nothing."""
    cluster = operator.cluster
    tested = run_helm_test(cluster, operator.namespace)
    print(tested.output)
    eventually(
        lambda: not cluster.get("fj,pods,pvc", "--namespace=default")["items"], "the clean-up"
    )
    assert tested.lines("warning") == []
    return tested.passed, [line.removeprefix(PREFIX) for line in tested.lines(level)]


def error_of_helm_test(operator):
    passed, (error,) = results_of(operator, "error")
    assert not passed
    return error


@contextmanager
def with_values(operator, *values):
    release = (operator.release, f"--namespace={operator.namespace}")
    operator.cluster.helm("upgrade", *release, CHART, "--reuse-values", *WAIT, *values)
    try:
        operator.wait_leads()
        yield
    finally:
        operator.cluster.helm("rollback", *release, *WAIT)
        operator.wait_leads()


def test_a_job_runs_without_the_workers_image_and_survives_a_deleted_worker(operator):
    """With the chart's default for ``dns``, though the DNS of the test cluster is not a pod."""
    with with_values(operator, "--set=profiles.default.workers.image.tag=too-large"):
        passed, lines = results_of(operator, "ok")

    assert passed
    assert lines[1:] == [
        "the operator is ready",
        "its network policy is enforced",
        "DNS resolves the names of Services",
        "its volume is writable",
        "a job has started, and its workers have registered",
        "the job's metrics can be read, and count its first round",
        "a deleted worker was replaced, and the job's model is right",
    ]


@pytest.mark.long
def test_an_image_that_the_registry_lacks(operator, local_cluster, tmp_path):
    with registry(tmp_path) as running:
        running.offer(local_cluster)
        repository = f"{running.address}/typo"
        with with_values(
            operator, f"--set=profiles.default.coordinator.image.repository={repository}"
        ):
            error = error_of_helm_test(operator)

    assert repository in error
    assert "not found; check the values profiles.default.coordinator.image" in error


@pytest.mark.long
def test_a_cluster_without_a_default_storage_class(operator, local_cluster):
    annotate = ("annotate", "storageclass", "local", "--overwrite")
    local_cluster.kubectl(*annotate, f"{DEFAULT_CLASS}=false")
    try:
        error = error_of_helm_test(operator)
    finally:
        local_cluster.kubectl(*annotate, f"{DEFAULT_CLASS}=true")

    assert "the cluster has no default StorageClass" in error
    assert "profiles.default.checkpointVolume.storageClass" in error


@pytest.mark.long
def test_a_policy_that_keeps_the_operator_from_the_coordinators(operator, local_cluster):
    policy = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "only-the-api-server"},
        "spec": {
            "podSelector": {},
            "policyTypes": ["Egress"],
            "egress": [{"ports": [{"port": 443}, {"port": 6443}]}],
        },
    }
    with with_values(operator, "--set=operatorNetworkPolicy=false"):
        local_cluster.apply(policy, namespace=operator.namespace)
        try:
            error = error_of_helm_test(operator)
        finally:
            local_cluster.kubectl(
                "delete", "networkpolicy/only-the-api-server", f"--namespace={operator.namespace}"
            )

    assert error.startswith("metrics: port 9464 of the coordinator is blocked")


@pytest.mark.long
def test_prometheus_must_scrape_the_job(
    operator, local_cluster, prometheus_image, numpy_worker_image
):
    elsewhere = '[{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "other"}}}]'
    with monitored(local_cluster, operator, (prometheus_image, numpy_worker_image)):
        passed, lines = results_of(operator, "ok")
        with with_values(operator, f"--set-json=monitoring.from={elsewhere}"):
            error = error_of_helm_test(operator)

    assert passed
    assert "Prometheus scrapes the job" in lines
    assert "Prometheus has not scraped the job" in error
    assert "monitoring.from" in error
