"""Secrets of a job."""

from fedcore_operator.resources.secrets import certificate_names, pod_secret
from support.operator_objects import make_job


def test_a_secret_is_deleted_with_its_pod_and_has_the_labels_of_the_job():
    secret = pod_secret(make_job(labels={"team": "ml"}), 3, 2, "pod-uid", {"token": "t"})
    metadata = secret["metadata"]
    assert (metadata["name"], secret["immutable"]) == ("mnist-worker-3-2-0f3c5a7e", True)
    assert metadata["ownerReferences"] == [
        {"apiVersion": "v1", "kind": "Pod", "name": "mnist-worker-3-2", "uid": "pod-uid"}
    ]
    assert metadata["labels"]["team"] == "ml"


def test_certificate_names():
    assert certificate_names(make_job()) == (
        "mnist",
        "mnist.ns",
        "mnist.ns.svc",
        "coordinator.mnist.ns.svc",
        "localhost",
    )
