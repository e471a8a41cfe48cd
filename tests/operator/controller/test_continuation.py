"""A job that has ended continues if its spec asks for it, and says why if it cannot."""

import json
from datetime import timedelta

import pytest

from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore_operator.api.conditions import Reason, condition
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import JOB_INPUT_ANNOTATION
from fedcore_operator.controller.actions import Delete
from fedcore_operator.controller.observation import DryRunResult
from fedcore_operator.controller.reconcile import reconcile
from support.cluster_model import Cluster, Operator
from support.fedjob_objects import why
from support.operator_objects import SETTINGS, observe


def started(**spec):
    cluster = Cluster(
        {"rounds": 5, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 2}, **spec}
    )
    settle(cluster)
    return cluster


def settle(cluster):
    """Let the operator act, and the kubelets start pods and stop the workers that are deleted."""
    for _ in range(3):
        Operator(cluster).settle()
        for pod in cluster.pods_of("worker"):
            if "deletionTimestamp" in pod["metadata"]:
                cluster.remove_pod(pod)
        cluster.start_all()


def report(cluster, reason="Completed", rounds=5):
    result = {"schema": 1, "final": True, "reason": reason, "message": "m", "rounds": rounds}
    cluster.exit_pod(cluster.pods_of("coordinator")[-1], 0, json.dumps(result))


def end(cluster, reason="Completed", rounds=5):
    report(cluster, reason, rounds)
    settle(cluster)
    return cluster


def change(cluster, **fields):
    cluster.edit(lambda spec: spec.update(fields))
    settle(cluster)
    return cluster.status


def job_input(cluster):
    return json.loads(
        cluster.pods_of("coordinator")[-1]["metadata"]["annotations"][JOB_INPUT_ANNOTATION]
    )


def test_more_rounds_continue_a_job_on_its_volume_again_and_again():
    cluster = end(started())
    for count, rounds in ((1, 8), (2, 9)):
        status = change(cluster, rounds=rounds)
        assert (
            status.result,
            status.completion_time,
            condition(status, "Complete"),
            status.workers.ready,
        ) == (None, None, None, 2)
        assert (job_input(cluster)["continuations"], job_input(cluster)["spec"]["rounds"]) == (
            count,
            rounds,
        )
        assert {f"mnist-coordinator-{count + 1}", f"mnist-worker-1-{count + 1}"} <= set(
            cluster.pods
        )
        assert (end(cluster, rounds=rounds).status.phase, cluster.status.result.rounds) == (
            "Succeeded",
            rounds,
        )
    assert [name for kind, name in cluster.objects if kind == "PersistentVolumeClaim"] == [
        status.checkpoint_claim,
        "mnist-worker-0-state",
        "mnist-worker-1-state",
    ]


def test_why_counts_the_rounds_before_a_continuation_but_does_not_time_them():
    cluster = end(started())
    change(cluster, rounds=7, suspend=True)
    assert "after 5 of 7 rounds" in " ".join(why(take_snapshot(cluster.job), cluster.now).split())
    change(cluster, suspend=False)
    assert " ago: m. " in why(take_snapshot(end(cluster, rounds=7).job), cluster.now)


def test_a_failed_job_continues_with_new_budgets_and_deadlines():
    cluster = started(coordinator={"maxRestarts": 1}, activeDeadlineSeconds=500)
    for _ in range(2):
        cluster.exit_pod(cluster.pods_of("coordinator")[-1], 1)
        cluster.now += timedelta(seconds=60)
        settle(cluster)
    assert (condition(cluster.status, "Failed").reason, cluster.status.restarts) == (
        "CoordinatorFailed",
        1,
    )
    cluster.now += timedelta(days=1)
    assert "increase spec.resumeCount" in condition(change(cluster, rounds=6), "Accepted").message
    status = change(cluster, resumeCount=1, coordinator={"image": "fixed:2"})
    assert (status.start_time, status.restarts, status.coordinator.attempt, status.ending) == (
        cluster.now,
        0,
        3,
        None,
    )
    assert cluster.pods["mnist-coordinator-3"]["spec"]["containers"][0]["image"] == "fixed:2"
    assert "resumeCount" not in job_input(cluster)["spec"]
    assert end(cluster, "QuorumLost").status.phase == "Failed", "one request continues it once"


def test_a_count_that_was_raised_before_the_failure_does_not_continue_the_job():
    cluster = started()
    change(cluster, resumeCount=3)
    assert end(cluster, "QuorumLost").status.phase == "Failed"


def test_rounds_that_came_too_late_for_the_coordinator_are_trained():
    cluster = started()
    change(cluster, rounds=8)
    report(cluster, rounds=5)
    Operator(cluster).settle()
    assert cluster.status.continuation.rounds == 8
    settle(cluster)
    assert end(cluster, rounds=5).status.phase == "Succeeded", (
        "but only once, if the coordinator does not take them"
    )


def test_a_job_that_stopped_early_continues_only_on_request():
    cluster = end(started(), "TargetReached", rounds=2)
    assert change(cluster, evaluation={"metric": "accuracy", "target": 1.0}).phase == "Succeeded"
    assert change(cluster, resumeCount=1).continuation.count == 1


@pytest.mark.parametrize(
    ("spec", "fields", "words"),
    [
        (
            {"coordinator": {"checkpoint": {"ephemeral": True}}},
            {"rounds": 6},
            "no checkpoint volume",
        ),
        ({}, {"resumeCount": 1}, "increase spec.rounds"),
    ],
)
def test_a_job_that_cannot_continue_keeps_its_result(spec, fields, words):
    status = change(end(started(**spec)), **fields)
    assert (status.phase, status.result.rounds, condition(status, "Accepted").reason) == (
        "Succeeded",
        5,
        "CannotContinue",
    )
    assert words in condition(status, "Accepted").message


def test_a_job_waits_for_a_quota_without_losing_its_result_or_being_deleted():
    cluster = end(started(ttlSecondsAfterFinished=100))
    cluster.edit(lambda spec: spec.update(rounds=6))
    job, later = parse_job(cluster.job), cluster.now + timedelta(seconds=200)
    decision = reconcile(
        job, observe(dry_run=DryRunResult(Reason.POD_FORBIDDEN, "quota")), SETTINGS, later
    )
    assert (decision.status.phase, decision.requeue_at > later) == ("Succeeded", True)
    assert Delete("FederatedJob", job.name, job.uid) not in decision.actions
    decision = reconcile(job, observe(dry_run=DryRunResult(Reason.VALID)), SETTINGS, later)
    assert [event.reason for event in decision.events] == ["Continued"]
