"""A profile's defaults for state volumes, for finished jobs and for their claims."""

from datetime import timedelta

import pytest

from fedcore.jobs.kubernetes.snapshot import take_snapshot
from support.fedjob_objects import why
from support.operator_objects import make_settings
from tests.operator.api.test_profiles import started
from tests.operator.controller.test_continuation import end, settle

DEFAULTS = {
    "stateVolume": {"size": "10Gi", "storageClass": "fast"},
    "checkpointVolume": {"whenDeleted": "Delete"},
    "ttlSecondsAfterFinished": 3600,
}
TIDY = make_settings(DEFAULTS, other={"namespaces": ["*"], "stateVolume": {"size": "1Gi"}})
PLAIN = make_settings()


def claims(cluster, suffix):
    return [
        manifest
        for (kind, name), manifest in cluster.objects.items()
        if kind == "PersistentVolumeClaim" and name.endswith(suffix)
    ]


def state_volumes(cluster):
    specs = [claim["spec"] for claim in claims(cluster, "-state")]
    return [(one["resources"]["requests"]["storage"], one.get("storageClassName")) for one in specs]


def is_deleted_after(cluster, seconds):
    cluster.start_all()
    end(cluster, "Completed")
    cluster.now += timedelta(seconds=seconds)
    settle(cluster)
    return cluster.has_expired


@pytest.mark.parametrize(
    ("profile", "own", "expected"),
    [
        ("default", {}, [("10Gi", "fast")]),
        ("other", {}, [("1Gi", "fast")]),
        ("default", {"stateClaimName": "mine"}, []),
        (
            "default",
            {"stateClaimTemplate": {"spec": {"resources": {"requests": {"storage": "3Gi"}}}}},
            [("3Gi", "fast")],
        ),
    ],
    ids=str,
)
def test_workers_get_the_state_volume_of_the_profile_unless_the_job_chooses(profile, own, expected):
    cluster = started(TIDY, profile=profile, workers={"replicas": 1, **own})
    assert state_volumes(cluster) == expected


def test_a_storage_class_alone_gives_no_volumes():
    assert state_volumes(started(make_settings({"stateVolume": {"storageClass": "fast"}}))) == []


def test_the_state_volume_of_a_profile_suffices_for_a_privacy_ledger():
    private = {"privacy": {"epsilon": 3}}
    assert started(PLAIN, **private).status.reason == "InvalidPodTemplate"
    assert len(started(TIDY, **private).pods_of("worker")) == 2


@pytest.mark.parametrize(("at_start", "later", "volumes"), [(TIDY, PLAIN, 3), (PLAIN, TIDY, 0)])
def test_a_job_keeps_the_defaults_with_which_it_started(at_start, later, volumes):
    cluster = started(at_start)
    cluster.settings = later
    cluster.edit(lambda spec: spec["workers"].update(replicas=3))
    settle(cluster)
    assert len(state_volumes(cluster)) == volumes
    assert is_deleted_after(cluster, 3601) == (at_start is TIDY)


@pytest.mark.parametrize(
    ("own", "seconds", "is_deleted"),
    [({}, 3500, False), ({}, 3601, True), ({"ttlSecondsAfterFinished": 7200}, 3601, False)],
    ids=str,
)
def test_a_finished_job_is_kept_as_long_as_it_or_its_profile_says(own, seconds, is_deleted):
    assert is_deleted_after(started(TIDY, **own), seconds) == is_deleted


@pytest.mark.parametrize("own", [{}, {"ttlSecondsAfterFinished": 7200}], ids=["profile", "job"])
def test_why_announces_a_deletion_that_the_job_has_not_asked_for(own):
    cluster = started(TIDY, **own)
    assert not is_deleted_after(cluster, 600)
    told = why(take_snapshot(cluster.job), cluster.now)
    assert ("It will be deleted in " in told) == (not own)


@pytest.mark.parametrize(
    ("settings", "checkpoint", "goes_with_job"),
    [(PLAIN, {}, False), (TIDY, {}, True), (TIDY, {"whenDeleted": "Retain"}, False)],
    ids=["plain", "profile", "job"],
)
def test_the_claim_goes_with_its_job_if_the_profile_says_so(settings, checkpoint, goes_with_job):
    [claim] = claims(started(settings, coordinator={"checkpoint": checkpoint}), "-checkpoint")
    assert ("ownerReferences" in claim["metadata"]) == goes_with_job
