"""A job whose claim is deleted or replaced never starts over, and goes on once that is restored."""

import copy

import pytest

from fedcore.spec.retained_claim import REPLACES_ANNOTATION, RESTORE_CLAIM
from fedcore_operator.api.conditions import condition
from tests.operator.controller.test_diagnosis import Run, problems


def key(run):
    return "PersistentVolumeClaim", run.cluster.status.checkpoint_claim


def delete(run):
    del run.cluster.objects[key(run)]


def start_deleting(run):
    run.cluster.claim["metadata"]["deletionTimestamp"] = "2026-11-25T12:00:00Z"


def replace(run):
    run.cluster.claim["spec"]["volumeName"] = "empty"


def replace_by_unbound(run):
    del run.cluster.claim["spec"]["volumeName"]


LOSSES = pytest.mark.parametrize(
    ("lose", "cause"),
    [
        pytest.param(delete, "no longer exists", id="gone"),
        pytest.param(start_deleting, "is being deleted", id="terminating"),
        pytest.param(replace, "has been replaced", id="another claim"),
        pytest.param(replace_by_unbound, "has been replaced", id="another, without a volume yet"),
    ],
)


def stop(run):
    run.change(suspend=True)
    run.cluster.complete_deletions()
    return {"suspend": False}


def succeed(run):
    run.end("Completed")
    return {"rounds": 10}


def fail(run):
    run.end("TaskFailed")
    return {"resumeCount": 1}


def coordinators(run):
    return {pod["metadata"]["name"] for pod in run.cluster.pods_of("coordinator")}


def assert_gets_a_coordinator(run):
    before = coordinators(run)
    run.settle()
    run.cluster.complete_deletions()
    status = run.settle(60)
    assert (status.phase, status.resumption.reason) == ("Starting", "Possible")
    assert coordinators(run) - before


@LOSSES
@pytest.mark.parametrize("come_to_rest", [stop, succeed, fail])
def test_a_job_at_rest_stays_so_until_its_claim_is_restored(come_to_rest, lose, cause):
    run = Run().train()
    request = come_to_rest(run)
    phase = run.settle().phase
    claim = copy.deepcopy(run.cluster.claim)
    lose(run)

    # It says so before anyone asks it to go on.
    status = run.settle()
    assert status.resumption.reason == "Impossible"
    for text in (status.resumption.message, run.why()):
        assert f"{status.checkpoint_claim} {cause}" in text
        assert claim["spec"]["volumeName"] in text
        assert RESTORE_CLAIM[1:] in text
    assert "Its model is on" not in run.why()

    before = coordinators(run), copy.deepcopy(run.cluster.claim)
    status = run.change(**request)
    assert (status.phase, condition(status, "Accepted").reason) == (phase, "CannotContinue")
    assert (coordinators(run), run.cluster.claim) == before
    assert not {"Resumed", "Continued"} & {event.reason for event in run.operator.events}

    run.cluster.objects[key(run)] = claim
    assert_gets_a_coordinator(run)


@LOSSES
def test_a_coordinator_is_not_restarted_without_its_claim(lose, cause):
    run = Run().train()
    claim = copy.deepcopy(run.cluster.claim)
    run.cluster.remove_pod(run.pod("coordinator-1"))
    lose(run)
    status = run.settle()
    assert (status.phase, status.reason) == ("Failed", "CheckpointFailed")
    assert cause in status.message
    assert coordinators(run) == set()
    assert cause in run.why()
    assert "free space" not in run.why().lower()

    run.cluster.objects[key(run)] = claim
    run.cluster.edit(lambda spec: spec.update(resumeCount=1))
    assert_gets_a_coordinator(run)


def test_a_coordinator_that_runs_may_finish_on_a_claim_that_is_being_deleted():
    run = Run().train()
    start_deleting(run)
    status = run.settle()
    assert (status.phase, problems(status)) == ("Running", [("ClaimLost",)])
    assert run.end("Completed").phase == "Succeeded"


def test_a_coordinator_that_has_not_reported_yet_may_have_trained():
    run = Run()
    run.cluster.start_all()
    assert run.settle().progress is None
    run.cluster.remove_pod(run.pod("coordinator-1"))
    delete(run)
    assert (run.settle().phase, run.cluster.claim) == ("Failed", None)


def test_a_claim_on_which_nothing_has_run_is_made_again():
    run = Run()
    request = stop(run)
    delete(run)
    assert run.change(**request).resumption.reason == "Possible"
    assert run.cluster.claim is not None


def test_a_job_of_an_operator_that_noted_no_volume_gets_no_new_claim_either():
    run = Run().train()
    request = stop(run)
    del run.cluster.job["status"]["checkpointVolume"]
    delete(run)
    assert (run.change(**request).phase, run.cluster.claim) == ("Suspended", None)


def test_a_copy_of_the_volume_is_accepted_if_the_user_says_that_it_is_one():
    run = Run().train()
    request = stop(run)
    run.cluster.edit(lambda spec: spec.update(request))
    replace(run)
    volume = run.cluster.status.checkpoint_volume
    run.cluster.claim["metadata"]["annotations"][REPLACES_ANNOTATION] = volume
    assert_gets_a_coordinator(run)
    assert run.cluster.status.checkpoint_volume == "empty"
