"""Metadata of a job's objects, and when one is up to date."""

import pytest

from fedcore_operator.resources.disruption_budget import worker_budget
from fedcore_operator.resources.metadata import is_up_to_date
from fedcore_operator.resources.network_policy import network_policies
from fedcore_operator.resources.pods import dry_run_manifests
from fedcore_operator.resources.service import service
from support.operator_objects import SETTINGS, UID, make_job

JOB = make_job({"coordinator.checkpoint.whenDeleted": "Delete"}, labels={"team": "ml"})


@pytest.mark.parametrize(
    "manifest",
    [
        service(JOB, 1),
        *network_policies(JOB, SETTINGS),
        worker_budget(JOB),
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


def test_pods_have_the_labels_of_the_job():
    for pod in dry_run_manifests(JOB, SETTINGS)[:2]:
        assert pod["metadata"]["labels"]["team"] == "ml"


RULE = {"to": [{"podSelector": {"matchLabels": {}}}], "ports": [{"port": 1}]}
STORED_RULE = {"to": [{"podSelector": {}}], "ports": [{"port": 1, "protocol": "TCP"}]}
OPEN_PEER = {"podSelector": {}, "namespaceSelector": {}}


@pytest.mark.parametrize(
    ("labels", "spec", "expected"),
    [
        pytest.param({"a": "1"}, {"egress": [RULE], "ingress": []}, True, id="equal"),
        pytest.param({"a": "1"}, {"egress": [STORED_RULE], "x": 1}, True, id="with defaults"),
        pytest.param({"a": "1", "b": "2"}, {"egress": [RULE]}, True, id="a label of others"),
        pytest.param({"a": "2"}, {"egress": [RULE]}, False, id="a changed label"),
        pytest.param({"a": "1"}, {}, False, id="missing list"),
        pytest.param({"a": "1"}, {"egress": [RULE, {}]}, False, id="longer list"),
        pytest.param({"a": "1"}, {"egress": [RULE], "ingress": [{}]}, False, id="list not empty"),
        pytest.param({"a": "1"}, {"egress": [{**RULE, "to": [OPEN_PEER]}]}, False, id="wider peer"),
    ],
)
def test_is_up_to_date(labels, spec, expected):
    manifest = {"metadata": {"labels": {"a": "1"}}, "spec": {"egress": [RULE], "ingress": []}}
    assert is_up_to_date({"metadata": {"labels": labels}, "spec": spec}, manifest) is expected


def test_a_job_cannot_label_its_pods_if_templates_are_restricted():
    for pod in dry_run_manifests(JOB, SETTINGS.model_copy(update={"templates": "placement"}))[:2]:
        assert "team" not in pod["metadata"]["labels"]
