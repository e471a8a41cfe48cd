"""What a pod may write to its node's disk, and what it is told about that."""

import json

import pytest

from fedcore.spec.quantities import parse_quantity
from fedcore.spec.status import Queue
from tests.operator.resources.test_pods import coordinator, env, worker

GI = 2**30
BUCKET = {"coordinator.checkpoint": {"url": "s3://bucket/run"}}


def sized(resources):
    container = {"name": "coordinator", "resources": resources}
    return {**BUCKET, "coordinator.template": {"spec": {"containers": [container]}}}


def told_limits(pod):
    return json.loads(env(pod)["FEDCORE_VOLUME_LIMITS"])


def storage_request(pod):
    return pod["spec"]["containers"][0]["resources"]["requests"].get("ephemeral-storage")


def test_a_coordinator_with_a_bucket_requests_disk_and_knows_its_limit():
    pod = coordinator(BUCKET)
    assert storage_request(pod) == "5Gi"
    assert told_limits(pod) == {"/var/lib/fedcore": 20 * GI, "/tmp": 20 * GI}


def test_no_disk_is_requested_for_a_claim_or_from_a_queue():
    assert storage_request(coordinator()) is None
    assert storage_request(coordinator(BUCKET, queue=Queue(name="team"))) is None


@pytest.mark.parametrize(
    ("resources", "requested", "size"),
    [
        ({"requests": {"ephemeral-storage": "50Gi"}}, "50Gi", "50Gi"),
        ({"limits": {"ephemeral-storage": "0.1T"}}, None, "0.1T"),
        ({"requests": {"ephemeral-storage": "1Gi"}}, "1Gi", "20Gi"),
        ({"limits": {"ephemeral-storage": "40Mi"}}, None, "20Gi"),
    ],
    ids=str,
)
def test_a_job_enlarges_the_run_directory_with_ephemeral_storage(resources, requested, size):
    pod = coordinator(sized(resources))
    assert storage_request(pod) == requested
    assert {"name": "fedcore-run", "emptyDir": {"sizeLimit": size}} in pod["spec"]["volumes"]
    assert told_limits(pod)["/var/lib/fedcore"] == parse_quantity(size)


def test_a_limit_of_the_template_stays_and_memory_does_not_grow():
    volumes = [{"name": "tmp", "emptyDir": {"sizeLimit": "1Mi"}}]
    resources = {"requests": {"ephemeral-storage": "50Gi"}}
    pod = worker(
        {"workers.template": {"spec": {"volumes": volumes}}, "workers.resources": resources}
    )
    assert told_limits(pod) == {"/run/fedcore": 50 * GI, "/tmp": 2**20}
    memory = {"name": "fedcore-shm", "emptyDir": {"medium": "Memory", "sizeLimit": "20Gi"}}
    assert memory in pod["spec"]["volumes"]


@pytest.mark.parametrize(
    ("quantity", "value"),
    [("1.5Gi", 1.5 * GI), ("2E", 2e18), ("2E3", 2000), ("500m", 0.5), (7, 7), ("1GB", None)],
)
def test_quantities(quantity, value):
    assert parse_quantity(quantity) == value
