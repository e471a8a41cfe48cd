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
PLAIN = make_settings({"stateVolume": {"enabled": False}})
EPHEMERAL = {"checkpoint": {"ephemeral": True}}
OWN_CLASS = {"checkpoint": {"volumeClaimTemplate": {"spec": {"storageClassName": "own"}}}}
SIMULATION = {"clients": 10}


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


@pytest.mark.parametrize(
    ("profile", "spec", "workers", "expected"),
    [
        pytest.param({}, {}, {}, [("20Gi", None)], id="by default"),
        pytest.param({"scratchSize": "1Gi"}, {}, {}, [("1Gi", None)], id="as the scratch space"),
        pytest.param(
            {},
            {},
            {"resources": {"requests": {"ephemeral-storage": "1Ti"}}},
            [("1Ti", None)],
            id="as the job's larger scratch space",
        ),
        pytest.param(
            {"checkpointVolume": {"storageClass": "gp3"}},
            {},
            {},
            [("20Gi", "gp3")],
            id="of the profile's class for the model",
        ),
        pytest.param(
            {}, {"coordinator": OWN_CLASS}, {}, [("20Gi", "own")], id="of the job's class for it"
        ),
        pytest.param({}, {}, {"stateVolume": False}, [], id="declined by the job"),
        pytest.param(DEFAULTS, {}, {"stateVolume": False}, [], id="even if the profile has a size"),
        pytest.param({"stateVolume": {"enabled": False}}, {}, {}, [], id="declined by the profile"),
        pytest.param({}, {}, {"replicas": 2, "evaluators": 1}, [("20Gi", None)], id="no evaluator"),
        pytest.param({}, {"coordinator": EPHEMERAL}, {}, [], id="no job without storage"),
        pytest.param({}, {"simulation": SIMULATION}, {}, [], id="no simulation"),
        pytest.param(
            {},
            {"simulation": SIMULATION},
            {"stateVolume": True},
            [("20Gi", None)],
            id="unless it asks",
        ),
    ],
)
def test_each_training_worker_gets_a_volume(profile, spec, workers, expected):
    cluster = started(make_settings(profile), workers={"replicas": 1, **workers}, **spec)
    assert cluster.pods_of("worker")
    assert state_volumes(cluster) == expected


def test_the_state_volume_of_a_profile_suffices_for_a_privacy_ledger():
    private = {"privacy": {"epsilon": 3}}
    assert started(PLAIN, **private).status.reason == "InvalidPodTemplate"
    assert len(started(make_settings(), **private).pods_of("worker")) == 2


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
