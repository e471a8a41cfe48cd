"""A worker whose volume no node can mount gets a new claim, or waits with the reason."""

import json

import pytest

from fedcore_operator.api.names import JOB_INPUT_ANNOTATION
from tests.operator.controller.test_diagnosis import Run, problems

CONFLICT = "0/3 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity."
FIRST_CLAIM = "mnist-worker-1-state"
FREE = {"workers_needing_disk": [0], "first_attempts": {1: 2}}
"""The coordinator refuses the first attempt of worker 1, which does not need its disk."""


def leave_pending(run, name, message):
    refusal = {"type": "PodScheduled", "status": "False", "message": message}
    run.pod(name)["status"]["conditions"] = [refusal]


def stranded(message=CONFLICT, **spec):
    """Return a job whose worker 1 has lost its node, and whose second pod finds no other."""
    run = Run(**spec).train()
    run.cluster.evict_pod(run.pod("worker-1-1"))
    run.settle()
    leave_pending(run, "worker-1-2", message)
    return run


def hear(run, seconds, **progress):
    run.settle(seconds)
    run.operator.receive(run.cluster.progress(round=1, registered=2, **progress))
    return run.settle()


def refused_attempts(run):
    annotations = run.cluster.pods_of("coordinator")[-1]["metadata"]["annotations"]
    return json.loads(annotations[JOB_INPUT_ANNOTATION]).get("first_attempts")


def claim_of(run, name):
    volumes = {volume["name"]: volume for volume in run.pod(name)["spec"]["volumes"]}
    return volumes["fedcore-state"]["persistentVolumeClaim"]["claimName"]


@pytest.mark.parametrize(
    "message", [CONFLICT, "0/3 nodes are available: 2 node(s) had volume node affinity conflict."]
)
def test_it_moves_after_a_while_once_its_old_pod_is_refused(message):
    run = stranded(message)
    assert ("VolumeUnreachable", "worker-1") in problems(hear(run, 60, workers_needing_disk=[]))
    assert f"a new one in place of its state claim {FIRST_CLAIM}" in run.why()
    assert refused_attempts(run) is None

    assert hear(run, 30, workers_needing_disk=[]).moved_workers == ()
    assert refused_attempts(run) == {"1": 2}

    status = hear(run, 1, **FREE)
    assert (status.workers.restarts, refused_attempts(run)) == (0, {"1": 3})
    assert claim_of(run, "worker-1-3") == f"{FIRST_CLAIM}-3"
    assert "mnist-worker-1-2" not in run.cluster.pods
    for name in (FIRST_CLAIM, f"{FIRST_CLAIM}-3"):
        assert ("PersistentVolumeClaim", name) in run.cluster.objects
    assert f"no node could mount the claim {FIRST_CLAIM}, which is kept" in run.why()


def test_it_keeps_the_new_claim_when_the_job_is_continued():
    run = stranded()
    hear(run, 90, **FREE)
    run.cluster.start_all()
    run.end("Completed")
    run.cluster.complete_deletions()
    run.change(rounds=6)
    run.cluster.complete_deletions()
    attempt = run.settle().attempt_base
    assert claim_of(run, f"worker-1-{attempt}") == f"{FIRST_CLAIM}-3"


def test_it_gets_no_third_claim_if_the_second_has_not_helped():
    run = stranded()
    hear(run, 90, **FREE)
    leave_pending(run, "worker-1-3", CONFLICT)
    hear(run, 200, workers_needing_disk=[], first_attempts={1: 3})
    assert claim_of(run, "worker-1-3") == f"{FIRST_CLAIM}-3"
    assert "a new claim has not helped" in run.why()


@pytest.mark.parametrize(
    ("spec", "progress", "reason"),
    [
        ({}, {"workers_needing_disk": [1]}, "such as personal layers"),
        ({}, {"workers_needing_disk": None}, "the coordinator has not said"),
        ({"security": {"secureAggregation": {"mode": "required"}}}, {}, "secure aggregation"),
        ({"privacy": {"epsilon": 3}}, {}, "differential privacy"),
        ({"workers": {"stateClaimName": "mine-{index}"}}, {}, "workers.stateClaimName"),
        ({"task": {"script": {"path": "a.py", "args": ["{state}"]}}}, {}, "files of its own"),
        ({"workers": {"env": [{"name": "FEDCORE_POLICY", "value": "/p"}]}}, {}, "a site's policy"),
        (
            {"workers": {"data": [{"indexes": "0-2", "claimName": "a", "mountPath": "/data"}]}},
            {},
            "its data is on the claim a",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_any_other_waits_and_why_says_so(spec, progress, reason):
    run = stranded(**spec)
    status = hear(run, 300, **FREE | progress)
    assert (status.moved_workers, refused_attempts(run)) == ((), None)
    assert "mnist-worker-1-2" in run.cluster.pods
    assert "it waits for its state claim " in run.why()
    assert reason in run.why()


def test_a_worker_that_lacks_only_room_keeps_its_claim():
    run = stranded("0/3 nodes are available: 3 Insufficient cpu.")
    status = hear(run, 300, **FREE)
    assert status.moved_workers == ()
    assert ("Unschedulable", "worker-1") in problems(status)


def test_a_claim_that_is_deleted_under_a_waiting_pod_is_created_again():
    run = stranded(f'0/3 nodes are available: persistentvolumeclaim "{FIRST_CLAIM}" not found.')
    del run.cluster.objects["PersistentVolumeClaim", FIRST_CLAIM]
    run.settle(30)
    assert claim_of(run, "worker-1-3") == FIRST_CLAIM
    assert ("PersistentVolumeClaim", FIRST_CLAIM) in run.cluster.objects
