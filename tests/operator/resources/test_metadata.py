"""Metadata of a job's objects, and when one is up to date."""

import pytest

from fedcore_operator.resources.disruption_budget import worker_budget
from fedcore_operator.resources.metadata import is_applied
from fedcore_operator.resources.network_policy import network_policies
from fedcore_operator.resources.pods import dry_run_manifests
from fedcore_operator.resources.secrets import join_secret, key_secret, tls_secret
from fedcore_operator.resources.service import service
from support.operator_objects import SETTINGS, UID, make_job

JOB = make_job({"coordinator.checkpoint.whenDeleted": "Delete"}, labels={"team": "ml"})


@pytest.mark.parametrize(
    "manifest",
    [
        service(JOB, 1),
        *network_policies(JOB, SETTINGS),
        worker_budget(JOB),
        key_secret(JOB, "k"),
        join_secret(JOB, "k", 0, 1),
        tls_secret(JOB, 1, b""),
        dry_run_manifests(JOB, SETTINGS)[-1],
    ],
    ids=lambda manifest: f"{manifest['kind']} {manifest['metadata']['name']}",
)
def test_every_object_is_deleted_with_its_job_and_has_its_labels(manifest):
    metadata = manifest["metadata"]
    (owner,) = metadata["ownerReferences"]
    assert (owner["uid"], owner["controller"], owner["blockOwnerDeletion"]) == (UID, True, True)
    assert "finalizers" not in metadata
    assert (metadata["labels"]["fedcore.dev/job"], metadata["namespace"]) == ("mnist", "ns")
    assert metadata["labels"]["team"] == "ml"


def test_pods_have_no_labels_of_the_job():
    for pod in dry_run_manifests(JOB, SETTINGS)[:2]:
        assert "team" not in pod["metadata"]["labels"]


@pytest.mark.parametrize(
    ("live", "expected"),
    [
        pytest.param(
            {"a": {"b": 1, "default": 2}, "l": [{"x": 1, "y": 2}], "more": 1},
            True,
            id="more fields",
        ),
        pytest.param({"a": {"b": 1}, "l": [{"x": 1}], "e": []}, True, id="equal"),
        pytest.param({"a": {"b": 2}, "l": [{"x": 1}]}, False, id="other value"),
        pytest.param({"a": {"b": 1}, "l": [{"x": 1}, {"x": 2}]}, False, id="longer list"),
        pytest.param({"a": {"b": 1}, "l": [{"x": 1}], "e": [1]}, False, id="list not empty"),
        pytest.param({"a": {"b": 1}}, False, id="missing list"),
        pytest.param({"a": 1, "l": [{"x": 1}]}, False, id="other type"),
    ],
)
def test_is_applied(live, expected):
    assert is_applied(live, {"a": {"b": 1}, "l": [{"x": 1}], "e": []}) is expected
