"""The checkpoint volume."""

import pytest

from fedcore_operator.resources.checkpoint_volume import keeps_checkpoints, run_volume_source
from fedcore_operator.resources.pods import dry_run_manifests
from support.operator_objects import SETTINGS, UID, make_job, make_settings, running_status

NEW = "mnist-0f3c5a7e-checkpoint"


def mounted(job):
    return run_volume_source(job).get("persistentVolumeClaim", {}).get("claimName")


def created(checkpoint, settings=SETTINGS):
    manifests = dry_run_manifests(make_job({"coordinator.checkpoint": checkpoint}), settings)
    return next((one for one in manifests if one["kind"] == "PersistentVolumeClaim"), None)


@pytest.mark.parametrize(
    ("checkpoint", "claim", "is_kept"),
    [
        pytest.param({}, NEW, True, id="default"),
        pytest.param({"volumeClaimTemplate": {}}, NEW, True, id="template"),
        pytest.param({"claimName": "mine"}, "mine", True, id="existing claim"),
        pytest.param({"url": "s3://bucket/run"}, None, True, id="bucket"),
        pytest.param({"ephemeral": True}, None, False, id="ephemeral"),
    ],
)
def test_run_volume(checkpoint, claim, is_kept):
    job = make_job({"coordinator.checkpoint": checkpoint})
    assert (mounted(job), keeps_checkpoints(job), created(checkpoint) is not None) == (
        claim,
        is_kept,
        claim == NEW,
    )


def test_a_job_that_has_started_keeps_its_volume():
    assert mounted(make_job({}, running_status(checkpointClaim="first"))) == "first"


def test_the_template_wins_over_the_profile():
    settings = make_settings({"checkpointVolume": {"size": "9Gi", "storageClass": "slow"}})
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "slow",
        "resources": {"requests": {"storage": "9Gi"}},
    }
    assert created({}, settings)["spec"] == spec
    claim = created(
        {
            "volumeClaimTemplate": {
                "metadata": {"labels": {"a": "b"}},
                "spec": {"storageClassName": "gp3"},
            }
        },
        settings,
    )
    assert (claim["metadata"]["labels"]["a"], claim["spec"]) == (
        "b",
        {**spec, "storageClassName": "gp3"},
    )


@pytest.mark.parametrize("checkpoint", [{}, {"volumeClaimTemplate": {}}])
def test_the_claim_is_deleted_with_the_job_only_on_request(checkpoint):
    assert "ownerReferences" not in created(checkpoint)["metadata"]
    assert [
        owner["uid"]
        for owner in created({**checkpoint, "whenDeleted": "Delete"})["metadata"]["ownerReferences"]
    ] == [UID]


@pytest.mark.parametrize("other", [{"claimName": "mine"}, {"url": "s3://bucket/run"}])
@pytest.mark.parametrize(("field", "value"), [("ephemeral", True), ("whenDeleted", "Delete")])
def test_an_option_that_would_have_no_effect_is_refused(other, field, value):
    with pytest.raises(ValueError, match=field):
        make_job({"coordinator.checkpoint": {**other, field: value}})
