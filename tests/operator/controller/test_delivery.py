"""A site that was away when a job succeeded gets the final model when it returns, and the job's
result stays as it is.
"""

import json
from datetime import timedelta

import pytest

from fedcore_operator.api.conditions import ConditionType, Reason, condition
from fedcore_operator.api.names import ATTEMPT_LABEL
from fedcore_operator.controller.events import delivery_events
from support.cluster_model import Operator, secret_of
from tests.operator.controller.test_continuation import change, job_input, settle, started
from tests.operator.controller.test_kueue import admitted

SITES = ("bank", "clinic")
DELIVERING = "mnist-coordinator-2"
_GPUS = {"name": "coordinator", "resources": {"limits": {"nvidia.com/gpu": 8}}}
WITH_GPUS = {"template": {"spec": {"containers": [_GPUS]}}}


def report(cluster, *undelivered, reason="Completed"):
    result = {
        "schema": 1,
        "final": True,
        "reason": reason,
        "message": "m",
        "rounds": 5,
        "undelivered": undelivered,
    }
    cluster.exit_pod(
        cluster.pods_of("coordinator")[-1], int(reason != "Completed"), json.dumps(result)
    )
    settle(cluster)
    return cluster.status.delivery


def succeeded(**spec):
    """Return a cluster whose job succeeded weeks ago, while both of its sites were away."""
    sites = [
        {"name": name, "indexes": str(index), "publicKey": f"ed25519:{name[0] * 43}="}
        for index, name in enumerate(SITES)
    ]
    cluster = started(
        workers={"replicas": 3, "sites": sites},
        security={"secureAggregation": {"mode": "off"}},
        **spec,
    )
    cluster.absent_sites = frozenset(SITES)
    cluster.exit_pod(
        cluster.pods_of("worker")[0], 0, json.dumps({"schema": 1, "reason": "stopped"})
    )
    report(cluster, *SITES)
    wait(cluster, days=40)
    return cluster


def wait(cluster, **time):
    cluster.now += timedelta(**time)
    settle(cluster)
    return cluster.status.delivery


def see(cluster, *present):
    cluster.absent_sites = frozenset(SITES) - set(present)
    return wait(cluster)


def running(cluster):
    return [
        name
        for name, pod in cluster.pods.items()
        if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]
    ]


def awaited(cluster):
    return [
        site["name"]
        for site in job_input(cluster)["spec"]["workers"]["sites"]
        if not site.get("suspended")
    ]


def test_nothing_is_delivered_from_a_claim_that_is_gone():
    cluster = succeeded()
    cluster.objects.clear()
    wait(cluster, minutes=1)
    assert "no longer exists" in see(cluster, "clinic").obstacle
    assert (running(cluster), cluster.claim) == ([], None)


@pytest.mark.parametrize(
    ("policy", "left"),
    [("All", []), ("None", ["mnist-coordinator-1", "mnist-coordinator-3", "mnist-worker-2-1"])],
)
def test_each_site_is_served_when_it_returns(policy, left):
    cluster = succeeded(cleanPodPolicy=policy)
    ended = cluster.status
    assert (ended.delivery.sites, running(cluster)) == (SITES, [])
    for attempt, site, others in ((2, "clinic", ("bank",)), (3, "bank", ())):
        cluster.objects = {("PersistentVolumeClaim", ended.checkpoint_claim): cluster.claim}
        wait(cluster, minutes=1)
        assert see(cluster, site).serving == (site,)
        assert (running(cluster), awaited(cluster)) == ([f"mnist-coordinator-{attempt}"], [site])
        assert cluster.objects["Service", "mnist"]["spec"]["selector"][ATTEMPT_LABEL] == str(
            attempt
        )
        assert secret_of(cluster.pods_of("coordinator")[-1]) in cluster.secrets
        assert ("NetworkPolicy", "mnist-coordinator") in cluster.objects
        before = cluster.status
        assert report(cluster, *others).sites == others
        assert [one.message for one in delivery_events(before, cluster.status)] == [
            f"the final model was delivered to {site}"
        ]
    assert sorted(cluster.pods) == left
    assert cluster.status == ended.model_copy(
        update={"delivery": cluster.status.delivery, "coordinator": cluster.status.coordinator}
    )


def test_attempts_that_deliver_nothing_become_rare():
    cluster = succeeded()
    see(cluster, *SITES)
    delays = []
    for _ in range(13):
        delivery = report(cluster, *SITES)
        delays.append((delivery.not_before - cluster.now).total_seconds())
        operator = Operator(cluster)
        operator.settle()
        assert operator.requeue_at == delivery.not_before
        assert not wait(cluster, seconds=delays[-1] - 1).serving
        assert wait(cluster, seconds=1).serving == SITES
    assert (delays[:3], delays[-2:], delivery.last_failure) == (
        [60, 120, 240],
        [86_400] * 2,
        "no site fetched the model in time",
    )
    assert len(cluster.pods_of("coordinator")) == 2
    assert report(cluster, "bank").failures == 0


def test_a_coordinator_that_finds_no_run_neither_trains_nor_fails_the_job():
    cluster = succeeded()
    see(cluster, "bank")
    delivery = report(cluster, reason=job_input(cluster)["end"]["reason"])
    assert (delivery.sites, cluster.status.phase) == (SITES, "Succeeded")
    assert "exit code 1" in delivery.last_failure


def test_an_attempt_has_a_time_limit():
    cluster = succeeded(cleanPodPolicy="None")
    cluster.quota_exceeded, cluster.absent_sites = True, frozenset()
    operator = Operator(cluster)
    for _ in range(2):
        operator.settle()
        cluster.now += timedelta(minutes=15)
    assert cluster.status.delivery.last_failure == "its pod did not start: exceeded quota"
    cluster.quota_exceeded = False
    wait(cluster)
    assert wait(cluster, minutes=74).serving
    assert (wait(cluster, minutes=1).last_failure, running(cluster)) == (
        "mnist-coordinator-3 did not exit in time",
        [],
    )


def test_nobody_waits_for_a_site_that_leaves_or_is_suspended():
    cluster = succeeded(cleanPodPolicy="None")
    see(cluster, *SITES)
    see(cluster, "bank")
    assert (running(cluster), awaited(cluster)) == ([DELIVERING], ["bank"])
    cluster.edit(lambda spec: spec["workers"]["sites"][0].update(suspended=True))
    assert (wait(cluster).sites, running(cluster)) == (SITES, [])


@pytest.mark.parametrize(
    ("spec", "later", "obstacle"),
    [
        (
            {"coordinator": {"checkpoint": {"ephemeral": True}}},
            {},
            "no checkpoint volume or bucket",
        ),
        ({}, {"suspend": True}, "suspended"),
    ],
)
def test_it_says_why_the_model_cannot_be_delivered(spec, later, obstacle):
    cluster = succeeded(**spec)
    change(cluster, **later)
    assert obstacle in see(cluster, *SITES).obstacle
    assert running(cluster) == []


def test_a_pod_that_the_operator_no_longer_allows_delivers_nothing():
    cluster = succeeded(coordinator=WITH_GPUS)
    cluster.settings = cluster.settings.model_copy(update={"templates": "none"})
    assert "spec.coordinator.template" in see(cluster, *SITES).obstacle
    assert running(cluster) == []


def test_a_job_that_continues_waits_for_its_volume():
    cluster = succeeded()
    see(cluster, "bank")
    assert change(cluster, rounds=8).delivery is None
    assert running(cluster) == []
    report(cluster, "clinic")
    assert (
        cluster.status.result,
        job_input(cluster)["continuations"],
        "end" in job_input(cluster),
    ) == (None, 1, False)
    assert "mnist-coordinator-3" in running(cluster)


def test_the_ttl_deletes_a_job_whose_sites_have_not_returned():
    cluster = succeeded(ttlSecondsAfterFinished=41 * 86_400)
    assert cluster.pods
    wait(cluster, days=1)
    assert cluster.pods == {}


def delivering_pod(cluster):
    see(cluster, "bank")
    return cluster.pods[DELIVERING]["spec"]


@pytest.mark.parametrize(
    "coordinator",
    [
        pytest.param(WITH_GPUS, id="resources"),
        pytest.param({"image": "other:1"}, id="image"),
        pytest.param({"template": {"spec": {"nodeSelector": {"pool": "gpu"}}}}, id="nodes"),
        pytest.param({"template": {"spec": {"serviceAccountName": "admin"}}}, id="account"),
    ],
)
def test_an_edit_after_the_end_does_not_reach_the_pod_that_delivers(coordinator):
    cluster = succeeded()
    change(cluster, coordinator=coordinator)
    status = change(cluster, cleanPodPolicy="All")  # a later edit must not carry it in
    assert delivering_pod(cluster) == delivering_pod(succeeded())
    assert condition(status, ConditionType.ACCEPTED).reason == Reason.CHANGE_REFUSED


def test_such_an_edit_takes_effect_when_the_job_continues():
    cluster = succeeded()
    change(cluster, coordinator={"image": "other:1"})
    change(cluster, rounds=8)
    assert cluster.pods_of("coordinator")[-1]["spec"]["containers"][0]["image"] == "other:1"


def admitted_by_kueue():
    site = {"name": "bank", "indexes": "0", "publicKey": f"ed25519:{'b' * 43}="}
    cluster = admitted(
        {"rounds": 5, "workers.sites": [site], "security.secureAggregation.mode": "off"}
    ).cluster
    cluster.absent_sites = frozenset(SITES)
    return cluster


def test_the_pod_that_delivers_has_the_resources_and_the_flavor_that_kueue_admitted():
    cluster = admitted_by_kueue()
    first = cluster.pods_of("coordinator")[0]["spec"]
    report(cluster, "bank")
    change(cluster, coordinator=WITH_GPUS)
    pod = delivering_pod(cluster)
    assert pod["nodeSelector"] == first["nodeSelector"]
    assert pod["containers"][0]["resources"] == first["containers"][0]["resources"]


def test_an_edit_while_the_last_coordinator_stops_gets_no_pod_without_an_admission():
    cluster = admitted_by_kueue()
    change(cluster, suspend=True)
    change(cluster, coordinator=WITH_GPUS)
    report(cluster, "bank")
    assert change(cluster, suspend=False).phase == "Succeeded"
    assert see(cluster, "bank").obstacle
    assert running(cluster) == []
