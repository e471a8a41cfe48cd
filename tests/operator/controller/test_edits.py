"""Edits of a job that has started: refused ones, suspensions, and changes of its pods."""

from datetime import timedelta

import pytest

from fedcore_operator.api.conditions import condition, is_true
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import SIGNATURE_ANNOTATION
from fedcore_operator.controller.admission import needs_dry_run
from support.cluster_model import Operator, secret_of
from support.operator_objects import SETTINGS
from tests.operator.controller.test_continuation import change, end, job_input, settle, started

SITES = [
    {"name": name, "indexes": str(index), "publicKey": f"ed25519:{name * 43}="}
    for index, name in enumerate("abc")
]
TOO_FEW_FOR_MASKS = {"percent": 50}
DATA = {"indexes": "0", "claimName": "site-0", "mountPath": "/data"}
BUDGET = ("PodDisruptionBudget", "mnist-workers")


def study_with_a_refused_edit():
    cluster = started(workers={"replicas": 3, "sites": [dict(site) for site in SITES]})
    status = change(cluster, quorum=TOO_FEW_FOR_MASKS, rounds=9)
    assert condition(status, "Accepted").reason == "InvalidJob"
    return cluster


def stop(cluster):
    change(cluster, suspend=True)
    cluster.complete_deletions()
    settle(cluster)


def wait_for_restarts(cluster):
    for _ in range(2):
        settle(cluster)
        cluster.complete_deletions()
        cluster.now += timedelta(seconds=30)
    settle(cluster)


def workers(memory, **pod):
    container = {"name": "worker", "resources": {"limits": {"memory": memory}}}
    return {"replicas": 2, "template": {"spec": {"containers": [container], **pod}}}


def test_a_lost_coordinator_is_replaced_with_the_accepted_spec():
    cluster = study_with_a_refused_edit()
    cluster.remove_pod(cluster.pods["mnist-coordinator-1"])
    wait_for_restarts(cluster)
    assert list(cluster.pods) == ["mnist-coordinator-2"]
    spec = job_input(cluster)["spec"]
    assert (spec["quorum"]["percent"], spec["rounds"]) == (100, 5)
    assert end(cluster).status.progress.display == "5/5"


def test_a_site_and_the_job_can_be_suspended_during_a_refused_edit():
    cluster = study_with_a_refused_edit()
    cluster.edit(lambda spec: spec["workers"]["sites"][1].update(suspended=True))
    settle(cluster)
    sites = job_input(cluster)["spec"]["workers"]["sites"]
    assert [site.get("suspended", False) for site in sites] == [False, True, False]
    stop(cluster)
    assert (cluster.status.phase, cluster.pods) == ("Suspended", {})


def test_a_refused_edit_can_be_undone_but_no_further():
    cluster = study_with_a_refused_edit()
    status = change(cluster, quorum={}, rounds=4)
    assert condition(status, "Accepted").message == "spec.rounds: must be at least 5"
    assert not is_true(change(cluster, rounds=5), "Stalled")


def test_data_cannot_be_taken_from_a_running_job_under_cover_of_a_refused_edit():
    cluster = started(workers={"replicas": 2, "data": [DATA]})
    change(cluster, workers={"replicas": 2, "data": [DATA, {**DATA, "claimName": "other"}]})
    status = change(cluster, workers={"replicas": 2})
    assert "entries can only be added" in condition(status, "Accepted").message
    stop(cluster)
    assert is_true(cluster.status, "Accepted")


def test_a_forbidden_edit_never_reaches_a_pod_and_stops_no_restart():
    cluster = started()
    stolen = {"indexes": "0", "volume": {"secret": {"secretName": "theirs"}}, "mountPath": "/data"}
    change(cluster, workers={"replicas": 2, "data": [stolen]})
    cluster.remove_pod(cluster.pods["mnist-worker-0-1"])
    wait_for_restarts(cluster)
    assert "theirs" not in str(cluster.pods["mnist-worker-0-2"])
    assert condition(cluster.status, "Stalled").reason == "ChangeRefused"


def test_a_job_that_fills_its_quota_can_be_scaled_without_a_dry_run():
    cluster = started()
    cluster.edit(lambda spec: spec["workers"].update(replicas=1))
    assert not needs_dry_run(parse_job(cluster.job), SETTINGS)
    cluster.edit(lambda spec: spec["workers"].update(data=[DATA]))
    assert needs_dry_run(parse_job(cluster.job), SETTINGS)


@pytest.mark.parametrize("resumes_in_same_edit", [True, False])
def test_a_suspended_job_gets_other_pods(resumes_in_same_edit):
    cluster = started(workers=workers("1Gi", nodeSelector={"pool": "retired"}))
    stop(cluster)
    moved = {**workers("2Gi", nodeSelector={"pool": "new"}), "image": "other:2"}
    change(cluster, workers=moved, suspend=not resumes_in_same_edit)
    assert change(cluster, suspend=False).images.worker == "other:2"
    pod = cluster.pods["mnist-worker-1-2"]["spec"]
    container = pod["containers"][0]
    assert (pod["nodeSelector"], container["image"]) == ({"pool": "new"}, "other:2")
    assert container["resources"]["limits"] == {"memory": "2Gi"}


def test_new_pods_wait_until_the_old_ones_have_stopped():
    cluster = started(coordinator={"checkpoint": {"ephemeral": True}})
    old_pods = set(cluster.pods)
    for fields in ({"suspend": True}, {"suspend": False, "workers": workers("2Gi")}):
        cluster.edit(lambda spec, fields=fields: spec.update(fields))
        Operator(cluster).settle()
    assert set(cluster.pods) == old_pods
    cluster.complete_deletions()
    settle(cluster)
    assert len(set(cluster.pods) - old_pods) == 3


def test_a_job_stays_suspended_while_its_new_pods_are_refused():
    cluster = started()
    stop(cluster)
    cluster.edit(lambda spec: spec.update(workers=workers("2Gi", typo=1), suspend=False))
    operator = Operator(cluster)
    operator.settle()
    assert (cluster.status.phase, cluster.pods) == ("Suspended", {})
    assert condition(cluster.status, "Stalled").reason == "InvalidPodTemplate"
    assert operator.requeue_at is not None, "the cause of a refusal may go away"
    assert change(cluster, workers=workers("2Gi")).workers.ready == 2


def test_only_a_running_job_has_a_disruption_budget():
    cluster = started()
    assert BUDGET in cluster.objects
    stop(cluster)
    assert BUDGET not in cluster.objects
    change(cluster, suspend=False)
    assert BUDGET in cluster.objects
    assert BUDGET not in end(cluster).objects


@pytest.mark.parametrize("has_ended", [True, False])
def test_a_job_goes_on_with_a_new_authority(has_ended):
    cluster = end(started()) if has_ended else started()
    cluster.authority = "second"
    change(cluster, rounds=6)
    wait_for_restarts(cluster)
    running = [pod for pod in cluster.pods.values() if pod["status"]["phase"] == "Running"]
    assert (len(running), cluster.status.workers.ready, cluster.status.restarts) == (3, 2, 0)
    for pod in running:
        assert pod["metadata"]["annotations"][SIGNATURE_ANNOTATION] == "second"
        assert cluster.secrets[secret_of(pod)]["stringData"] == {"key": "second"}
    assert end(cluster, rounds=6).status.result.rounds == 6


def test_a_worker_template_is_tried_while_all_workers_are_at_sites():
    at_sites = {"replicas": 3, "sites": SITES}
    cluster = started(workers=at_sites)
    stop(cluster)
    status = change(cluster, workers=workers("2Gi", typo=1) | at_sites)
    assert condition(status, "Accepted").reason == "InvalidPodTemplate"
