"""Reconciles against a small API server: the order of writes, and what follows from
each refusal.
"""

import asyncio
import copy
import json
from datetime import UTC, datetime, timedelta
from itertools import count
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry

from fedcore.protocol.auth.certificates import authority
from fedcore.protocol.auth.tokens import make_token
from fedcore_operator.api.conditions import ConditionType, condition, is_finished
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import ATTEMPT_LABEL, JOB_LABEL, ROLE_LABEL, SIGNATURE_ANNOTATION
from fedcore_operator.clients.job_credentials import OperatorCredentials
from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_operator.controller.actions import MAX_NEW_PODS
from fedcore_operator.errors import ApiRequestError
from fedcore_operator.metrics.counters import OperatorCounters
from fedcore_operator.resources.metadata import child_metadata
from fedcore_operator.resources.template_merge import strategic_merge
from fedcore_operator.runtime.cache import JobCache, JobKey
from fedcore_operator.runtime.executor import Executor
from fedcore_operator.runtime.health import Health
from fedcore_operator.runtime.rate_limit import RateLimiter
from fedcore_operator.runtime.reconciler import Reconciler
from fedcore_operator.runtime.work_queue import WorkQueue
from support.cluster_model import Cluster, secret_of
from support.operator_objects import SETTINGS, make_status
from support.status_invariants import check_status
from support.waiting import eventually_async

CREDENTIALS = OperatorCredentials(
    authority("a", now=datetime.now(UTC), valid=timedelta(days=3650)), b"k" * 32
)
KEY = JobKey("ns", "mnist")


class MemoryApi:
    """Stores objects by kind and name. ``responses`` replaces the responses to chosen requests."""

    def __init__(self, spec):
        self.job = Cluster(spec).job
        self.job["metadata"]["resourceVersion"] = "1"
        self.objects, self.events, self.requests, self.responses = {}, {}, [], {}
        self.other_jobs = []
        self._ids = count(1)

    def _record(self, verb, name):
        self.requests.append((verb, name))
        return self.responses.get((verb, name))

    async def get_job(self, *_):
        await asyncio.sleep(0)  # let other tasks run, as a real request does
        return (
            ApiResponse(404, {}) if self.job is None else ApiResponse(200, copy.deepcopy(self.job))
        )

    async def list_children(self, kind, _namespace, job):
        items = [
            copy.deepcopy(stored)
            for (stored_kind, _), stored in self.objects.items()
            if stored_kind == kind and stored["metadata"].get("labels", {}).get(JOB_LABEL) == job
        ]
        return ApiResponse(200, {"items": items})

    async def create(self, manifest, *, dry_run=False):
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        response = self._record(
            "dry-run" if dry_run else "create", kind if kind == "Event" else name
        )
        if response is not None:
            return response
        if (kind, name) in self.objects:
            return ApiResponse(409, {"message": "exists"})
        stored = copy.deepcopy(manifest)
        stored["metadata"] |= {
            "uid": f"u{next(self._ids)}",
            "resourceVersion": "5",
            "creationTimestamp": "2026-11-25T12:00:00Z",
        }
        if kind == "PersistentVolumeClaim":
            stored["spec"].setdefault("storageClassName", "default")
        if kind == "Event":
            return ApiResponse(
                201 if self.events.setdefault(name, stored) is stored else 409, stored
            )
        if not dry_run:
            self.objects[kind, name] = stored
        return ApiResponse(201, stored)

    async def get(self, manifest):
        self._record("get", manifest["metadata"]["name"])
        stored = self.objects.get((manifest["kind"], manifest["metadata"]["name"]))
        return ApiResponse(404, {}) if stored is None else ApiResponse(200, stored)

    async def list_all(self, *_):
        return ApiResponse(200, {"items": self.other_jobs})

    async def get_cluster_object(self, kind, name):
        return await self.get({"kind": kind, "metadata": {"name": name}})

    async def patch_volume(self, name, patch):
        response = self._record("patch", name)
        if response is not None:
            return response
        key = "PersistentVolume", name
        self.objects[key] = strategic_merge(self.objects[key], patch)
        return ApiResponse(200, self.objects[key])

    async def update(self, manifest):
        self._record("update", manifest["metadata"]["name"])
        self.objects[manifest["kind"], manifest["metadata"]["name"]] = manifest
        return ApiResponse(200, manifest)

    async def annotate_pod(self, _namespace, pod, _uid, annotation, text):
        self.objects["Pod", pod]["metadata"]["annotations"][annotation] = text
        return ApiResponse(200, self.objects["Pod", pod])

    async def delete(self, kind, _namespace, name, _uid):
        self._record("delete", name)
        stored = self.objects.pop((kind, name), None)
        return ApiResponse(404, {}) if stored is None else ApiResponse(200, stored)

    async def write_status(self, job, status):
        response = self._record("status", job.name)
        if response is not None:
            return response
        assert job.resource_version == self.job["metadata"]["resourceVersion"]
        check_status(status, job.status)
        self.job["status"] = status.to_api()
        self.job["metadata"]["resourceVersion"] = str(int(job.resource_version) + 1)
        return ApiResponse(200, copy.deepcopy(self.job))

    def names(self, verb):
        return [name for requested, name in self.requests if requested == verb]

    def pods(self):
        return sorted(name for kind, name in self.objects if kind == "Pod")

    @property
    def accepted(self):
        return condition(parse_job(self.job).status, ConditionType.ACCEPTED)


class NoPolls:
    def poll(self, *_):
        pass

    def last(self, _):
        return None

    def forget(self, _):
        pass


def start(api, credentials=CREDENTIALS, settings=SETTINGS):
    """Return a new operator's reconciler and queue, and a function that reads its metrics."""
    registry, clock = CollectorRegistry(), asyncio.get_running_loop().time
    counters = OperatorCounters(registry)
    cache, queue = JobCache(clock), WorkQueue(clock, counters.dequeued)
    health = Health(cache, queue, SimpleNamespace(renewed_at=None), clock)
    executor = Executor(api, cache, credentials, RateLimiter(1000, clock))
    reconciler = Reconciler(
        api, cache, queue, executor, NoPolls(), health, settings, clock, counters
    )
    return (
        reconciler,
        queue,
        lambda name, **labels: registry.get_sample_value(f"fedcore_operator_{name}", labels),
    )


def reconcile(api, times=1, credentials=CREDENTIALS, settings=SETTINGS):
    """Let a new operator reconcile the job."""

    async def scenario():
        reconciler, _, _ = start(api, credentials, settings)
        for _ in range(times):
            await reconciler.reconcile(KEY)

    asyncio.run(scenario())


@pytest.fixture
def api():
    return MemoryApi({"rounds": 2, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 2}})


PODS = ["mnist-coordinator-1", "mnist-worker-0-1", "mnist-worker-1-1"]


def test_the_status_is_written_first_and_events_are_posted_last(api):
    reconcile(api, times=2)
    writes = [request for request in api.requests if request[0] not in {"dry-run", "get"}]
    assert (writes[0], writes[-1]) == (("status", "mnist"), ("create", "Event"))
    assert api.pods() == PODS


def test_a_second_reconcile_creates_nothing(api):
    reconcile(api, times=2)
    assert sorted([name for name in api.names("create") if name in PODS]) == PODS


def test_each_pod_has_a_secret_with_only_what_it_needs(api):
    reconcile(api)
    files = {}
    for name in PODS:
        pod = api.objects["Pod", name]
        secret = api.objects["Secret", secret_of(pod)]
        assert secret["metadata"]["ownerReferences"][0]["uid"] == pod["metadata"]["uid"]
        files[name] = secret["stringData"]
    keys = files[PODS[0]]
    assert set(keys) == {"token.key", "tls.key"}
    assert files[PODS[2]] == {"token": make_token(keys["token.key"], 1, 1)}


def test_a_secret_that_was_refused_is_created_later(api):
    name = "mnist-worker-0-1-0f3c5a7e"
    api.responses["create", name] = ApiResponse(403, {"message": "exceeded quota"})
    reconcile(api, times=3)
    assert api.names("create").count(name) == 1
    assert "PodCreateFailed" in [event["reason"] for event in api.events.values()]
    api.responses.clear()
    reconcile(api)
    assert ("Secret", name) in api.objects


def test_a_new_token_key_replaces_all_pods_without_using_up_restarts(api):
    api.job["spec"]["failurePolicy"] = {"restartBackoffSeconds": 1}
    reconcile(api, times=2)
    credentials = OperatorCredentials(CREDENTIALS.signer, b"n" * 32)
    reconcile(api, credentials=credentials)
    assert api.pods() == []
    reconcile(api, times=2, credentials=credentials)
    status = parse_job(api.job).status
    assert (status.coordinator.attempt, status.workers.disruptions, status.restarts) == (2, 2, 0)


def test_an_object_that_has_lost_its_label_gets_it_back(api):
    reconcile(api)
    api.objects["Service", "mnist"]["metadata"]["labels"] = {"of": "others"}
    reconcile(api)
    labels = api.objects["Service", "mnist"]["metadata"]["labels"]
    assert (labels[JOB_LABEL], labels["of"]) == ("mnist", "others")


def test_a_new_operator_only_repairs_what_was_changed(api):
    reconcile(api)
    objects, created = set(api.objects), api.names("create")
    reconcile(api)
    assert set(api.objects) == objects
    # It cannot know whether the pods, which have not started, have their Secrets.
    secrets = {name for kind, name in objects if kind == "Secret"}
    assert set(api.names("create")[len(created) :]) - {"Event"} == secrets
    assert api.names("update") == []
    shared = {"mnist", "mnist-coordinator", "mnist-workers"}
    for (kind, name), stored in api.objects.items():
        if name in shared and kind != "Pod":
            stored["spec"] = {
                **stored["spec"],
                **({"selector": {}} if "selector" in stored["spec"] else {"ingress": []}),
            }
    reconcile(api)
    assert set(api.names("update")) == shared


@pytest.mark.long
def test_the_pods_of_a_large_job_are_created_in_several_reconciles(api):
    api.job["spec"]["workers"]["replicas"] = 200
    counts = []
    for _ in range(5):
        reconcile(api)
        counts.append(len(api.pods()))
    assert counts == [MAX_NEW_PODS, 2 * MAX_NEW_PODS, 3 * MAX_NEW_PODS, 201, 201]


STATE = {"stateClaimTemplate": {"spec": {}}}


@pytest.mark.parametrize(
    ("answer", "claims"),
    [
        pytest.param(None, 2, id="a default class"),
        pytest.param(ApiResponse(201, {"spec": {}}), 0, id="no default class"),
        pytest.param(ApiResponse(403, {"message": "exceeded quota"}), 0, id="claims are forbidden"),
    ],
)
def test_a_job_runs_without_volumes_that_it_has_not_asked_for_and_cannot_have(api, answer, claims):
    api.job["spec"]["coordinator"] = {"checkpoint": {"url": "s3://bucket/run"}}
    api.responses["dry-run", "mnist-0f3c5a7e-state"] = answer
    reconcile(api)
    # The job keeps what it has started with.
    api.responses.clear()
    reconcile(api, times=2)
    assert api.pods() == ["mnist-coordinator-1", "mnist-worker-0-1", "mnist-worker-1-1"]
    assert sum(name.endswith("-state") for _, name in api.objects) == claims


@pytest.mark.parametrize(("mode", "is_free"), [("ReadWriteOnce", False), ("ReadOnlyMany", True)])
def test_only_data_that_many_nodes_can_mount_lets_a_stranded_worker_move(api, mode, is_free):
    api.job["spec"]["workers"]["data"] = [{"indexes": "0-1", "claimName": "a", "mountPath": "/a"}]
    claim = {"metadata": {"name": "a"}, "spec": {"accessModes": [mode]}}
    api.objects["PersistentVolumeClaim", "a"] = claim
    reconcile(api)
    refusal = {
        "type": "PodScheduled",
        "status": "False",
        "message": "volume node affinity conflict",
    }
    api.objects["Pod", "mnist-worker-1-1"]["status"] = {"conditions": [refusal]}
    reconcile(api)
    message = parse_job(api.job).status.message
    assert "it waits for its state claim mnist-worker-1-state" in message
    assert ("its data is on the claim a" not in message) == is_free


def test_no_pod_is_created_before_the_claim_that_it_mounts(api):
    api.job["spec"]["workers"] |= {"replicas": 100, **STATE}
    for _ in range(2):
        reconcile(api)
        claims = sorted(name for _, name in api.objects if name.endswith("-state"))
        assert claims == [
            f"{name.removesuffix('-1')}-state" for name in api.pods() if "worker" in name
        ]
    assert len(claims) == 100


def test_a_worker_whose_claim_is_refused_does_not_hold_up_the_others(api):
    api.job["spec"]["workers"] |= STATE
    api.responses["create", "mnist-worker-0-state"] = ApiResponse(
        403, {"message": "exceeded quota: claims"}
    )
    reconcile(api, times=3)
    assert api.pods() == ["mnist-coordinator-1", "mnist-worker-1-1"]
    assert api.names("create").count("mnist-worker-0-state") == 1
    assert "worker-0: exceeded quota: claims" in parse_job(api.job).status.message


def test_a_claim_of_someone_else_is_a_conflict(api):
    api.job["spec"]["workers"] |= STATE
    api.objects["PersistentVolumeClaim", "mnist-worker-0-state"] = {
        "metadata": {"name": "mnist-worker-0-state"}
    }
    reconcile(api, times=2)
    assert (api.accepted.status, api.accepted.reason) == ("False", "NameConflict")
    assert (
        "PersistentVolumeClaim mnist-worker-0-state exists and does not belong to this job"
        in api.accepted.message
    )
    assert "mnist-worker-0-1" not in api.pods()


def test_no_pod_mounts_a_claim_that_is_being_deleted(api):
    api.job["spec"]["workers"] |= STATE
    metadata = {
        **child_metadata(parse_job(api.job), "mnist-worker-0-state"),
        "uid": "old",
        "deletionTimestamp": "2026-11-25T12:00:00Z",
    }
    api.objects["PersistentVolumeClaim", "mnist-worker-0-state"] = {"metadata": metadata}
    reconcile(api, times=2)
    assert api.pods() == ["mnist-coordinator-1", "mnist-worker-1-1"]
    assert (
        "PersistentVolumeClaim mnist-worker-0-state is being deleted"
        in parse_job(api.job).status.message
    )
    del api.objects["PersistentVolumeClaim", "mnist-worker-0-state"]
    reconcile(api)
    assert "mnist-worker-0-1" in api.pods()


def test_a_worker_that_comes_back_has_its_claim_again(api):
    api.job["spec"]["workers"] |= STATE
    reconcile(api)
    claims = {
        name: stored["metadata"]["uid"]
        for (kind, name), stored in api.objects.items()
        if kind == "PersistentVolumeClaim"
    }
    for replicas in (1, 2):
        api.job["spec"]["workers"]["replicas"] = replicas
        api.job["metadata"]["generation"] += 1
        reconcile(api, times=2)
    assert api.pods()[-1] == "mnist-worker-1-2"
    (volume,) = (
        one
        for one in api.objects["Pod", "mnist-worker-1-2"]["spec"]["volumes"]
        if one["name"] == "fedcore-state"
    )
    assert volume["persistentVolumeClaim"] == {"claimName": "mnist-worker-1-state"}
    assert claims == {
        name: stored["metadata"]["uid"]
        for (kind, name), stored in api.objects.items()
        if kind == "PersistentVolumeClaim"
    }


def test_a_failed_reconcile_waits_for_its_other_requests(api):
    api.responses["create", "mnist-worker-0-1"] = ApiResponse(500, {"message": "later"})
    with pytest.raises(ApiRequestError, match="later"):
        reconcile(api)
    assert "mnist-worker-1-1" in api.pods()


@pytest.mark.parametrize("code", [404, 409])
def test_nothing_is_done_if_the_status_cannot_be_written(api, code):
    api.responses["status", "mnist"] = ApiResponse(code, {"message": "changed"})
    reconcile(api)
    assert api.objects == {}
    assert "Event" not in api.names("create")


def test_an_event_is_posted_later_if_the_api_server_is_unavailable(api):
    async def scenario():
        reconciler, queue, _ = start(api)
        api.responses["create", "Event"] = ApiResponse(0, {"message": "no answer"})
        for _ in range(2):
            await reconciler.reconcile(KEY)
        assert (api.events, queue.longest_wait() > -10) == ({}, True)
        api.responses.clear()
        for _ in range(2):
            await reconciler.reconcile(KEY)

    asyncio.run(scenario())
    assert [event["reason"] for event in api.events.values()] == ["Started"]


def end_pod(api, name, container):
    reconcile(api, times=2)
    state = {"terminated": {"exitCode": 1, "finishedAt": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"}}
    api.objects["Pod", name]["status"] = {
        "phase": "Failed",
        "containerStatuses": [{"name": container, "state": state}],
    }


def forbid_pods(api):
    create = api.create
    api.create = lambda manifest, dry_run=False: (
        asyncio.sleep(0, ApiResponse(403, {"message": "no"})) if dry_run else create(manifest)
    )


def delete_worker(api):
    reconcile(api, times=2)
    del api.objects["Pod", PODS[1]]


CAUSES = {
    "NotAccepted": forbid_pods,
    "Started": reconcile,
    "WorkerRestarted": lambda api: end_pod(api, PODS[1], "worker"),
    "WorkerDisrupted": delete_worker,
    "CoordinatorRestarted": lambda api: end_pod(api, PODS[0], "coordinator"),
    "Suspended": lambda api: api.job["spec"].update(suspend=True),
}


@pytest.mark.parametrize(
    ("reason", "process"),
    [
        *((reason, "goes on") for reason in CAUSES),
        *((reason, "is replaced") for reason in CAUSES if reason != "Suspended"),
    ],
)
def test_an_event_is_posted_once_if_the_status_was_written_without_an_answer(api, reason, process):
    CAUSES[reason](api)

    async def write_silently(job, status):
        del api.write_status
        await api.write_status(job, status)
        return ApiResponse(0, {"message": "no answer"})

    async def scenario():
        reconciler, _, _ = start(api)
        api.write_status = write_silently
        for _ in range(3 if process == "goes on" else 1):
            await reconciler._reconcile_or_back_off(KEY)

    asyncio.run(scenario())
    for _ in range(2):
        reconcile(api, times=2)
    assert [event["reason"] for event in api.events.values()].count(reason) == 1


def fail_job(api):
    """Let an operator end the job, and stop before it can post the event."""
    reconcile(api)
    state = {
        "terminated": {"exitCode": 1, "finishedAt": "2026-11-25T12:00:00Z", "message": "no luck"}
    }
    api.objects["Pod", PODS[0]]["status"] = {
        "phase": "Failed",
        "containerStatuses": [{"name": "coordinator", "state": state}],
    }
    api.job["spec"]["coordinator"] = {"maxRestarts": 0}
    api.responses["create", "Event"] = ApiResponse(0, {"message": "no answer"})
    reconcile(api, times=2)
    api.responses.clear()
    api.events.clear()
    assert is_finished(parse_job(api.job).status)


def test_the_next_operator_posts_the_end_of_a_job_once(api):
    fail_job(api)
    for _ in range(2):
        reconcile(api, times=2)
    assert [event["reason"] for event in api.events.values()] == ["CoordinatorFailed"]


def test_a_job_that_fails_again_has_a_second_event_and_the_same_claim(api):
    fail_job(api)
    reconcile(api)
    api.job["spec"]["resumeCount"] = api.job["metadata"]["generation"] = 2
    reconcile(api)  # deletes the old workers
    reconcile(api, times=2)
    api.objects["Pod", "mnist-coordinator-2"]["status"] = api.objects["Pod", PODS[0]]["status"]
    reconcile(api, times=2)
    assert [event["reason"] for event in api.events.values()] == [
        "CoordinatorFailed",
        "Continued",
        "CoordinatorFailed",
    ]


def test_a_job_whose_claim_was_deleted_does_not_start_over(api):
    fail_job(api)
    del api.objects["PersistentVolumeClaim", api.job["status"]["checkpointClaim"]]
    api.job["status"]["progress"] = {"round": 1, "totalRounds": 2, "display": "1/2"}
    api.job["spec"]["resumeCount"] = api.job["metadata"]["generation"] = 2
    reconcile(api, times=2)
    assert (api.accepted.reason, api.job["status"]["phase"]) == ("CannotContinue", "Failed")


def test_a_job_does_not_start_from_a_job_whose_claim_is_gone(api):
    earlier = copy.deepcopy(api.job)
    earlier["metadata"] |= {"name": "earlier", "uid": "earlier-uid"}
    earlier["status"] = make_status(
        ("Complete", "True", "Completed"),
        result={"reason": "Completed", "sha256": "f" * 64},
        checkpointClaim="kept",
        reader="{}",
    ).to_api()
    api.other_jobs = [earlier]
    api.job["spec"]["task"]["initialWeights"] = "job:earlier"
    reconcile(api, times=2)
    assert (api.accepted.reason, api.pods()) == ("NoStartModel", [])
    assert "the claim kept no longer exists" in api.accepted.message

    api.objects["PersistentVolumeClaim", "kept"] = {"metadata": {"name": "kept"}}
    reconcile(api)
    assert api.pods() == PODS


RETAINING = SETTINGS.model_copy(update={"retain_volumes": True})


def bind_and_run(api):
    """Start the job, give its claim a volume that goes with it, and let the coordinator run."""
    reconcile(api)
    claim = api.objects["PersistentVolumeClaim", api.job["status"]["checkpointClaim"]]
    claim["spec"]["volumeName"] = "disk"
    reference = {"uid": claim["metadata"]["uid"]}
    api.objects["PersistentVolume", "disk"] = {
        "metadata": {"name": "disk", "resourceVersion": "1"},
        "spec": {"claimRef": reference, "persistentVolumeReclaimPolicy": "Delete"},
    }
    state = {"running": {"startedAt": "2026-11-25T12:00:00Z"}}
    api.objects["Pod", PODS[0]]["status"] = {
        "containerStatuses": [{"name": "coordinator", "state": state}]
    }


def disk(api):
    return api.objects["PersistentVolume", "disk"]["spec"]


def test_a_volume_is_retained_once(api):
    bind_and_run(api)
    reconcile(api, times=3, settings=RETAINING)
    assert disk(api)["persistentVolumeReclaimPolicy"] == "Retain"
    assert api.names("get").count("disk") == 1

    # An administrator wants to free it.
    disk(api)["persistentVolumeReclaimPolicy"] = "Delete"
    reconcile(api, settings=RETAINING)
    assert disk(api)["persistentVolumeReclaimPolicy"] == "Delete"


@pytest.mark.parametrize("case", ["turned off", "whenDeleted", "of another claim"])
def test_a_volume_is_left_alone(api, case):
    if case == "whenDeleted":
        api.job["spec"]["coordinator"] = {"checkpoint": {"whenDeleted": "Delete"}}
    bind_and_run(api)
    if case == "of another claim":
        disk(api)["claimRef"]["uid"] = "theirs"
    reconcile(api, times=2, settings=SETTINGS if case == "turned off" else RETAINING)
    assert api.names("patch") == []


def test_a_volume_that_may_not_be_retained_is_reported_and_holds_up_nothing(api):
    bind_and_run(api)
    api.responses["patch", "disk"] = ApiResponse(403, {"message": "our policy"})
    reconcile(api, times=3, settings=RETAINING)
    (event,) = (one for one in api.events.values() if one["reason"] == "VolumeNotRetained")
    assert "our policy" in event["note"]
    assert api.names("patch") == ["disk"]


def test_an_event_that_has_expired_is_not_posted_again(api):
    fail_job(api)
    api.job["status"]["completionTime"] = "2026-11-25T12:00:00Z"
    reconcile(api)
    assert api.events == {}


def test_all_names_that_are_taken_are_in_one_message_and_one_event(api):
    taken = [("NetworkPolicy", "mnist-workers"), ("Pod", "mnist-worker-1-1"), ("Service", "mnist")]
    api.objects |= {(kind, name): {"metadata": {"name": name, "uid": name}} for kind, name in taken}

    async def scenario():
        reconciler, queue, _ = start(api)
        queue.add(KEY)
        for _ in range(2):
            await reconciler.reconcile(await queue.get())
            queue.done(KEY)
        assert queue.longest_wait() < -25, "nothing is due before the next attempt to create them"

    asyncio.run(scenario())
    assert (api.accepted.status, api.accepted.reason) == ("False", "NameConflict")
    names = ", ".join(f"{kind} {name}" for kind, name in taken)
    assert (
        api.accepted.message
        == f"{names} exist and do not belong to this job; delete them or rename the job"
    )
    assert api.pods() == ["mnist-worker-1-1"]
    assert api.names("get").count("mnist") == api.names("create").count("Event") == 1


def test_a_job_starts_when_the_name_is_free(api, monkeypatch):
    monkeypatch.setattr("fedcore_operator.controller.restarts.CREATE_RETRY", timedelta(0))
    monkeypatch.setattr("fedcore_operator.controller.actions.CREATE_RETRY", timedelta(0))
    api.objects["Service", "mnist"] = {"metadata": {"name": "mnist"}}

    async def scenario():
        reconciler, _, _ = start(api)
        for _ in range(3):
            await reconciler.reconcile(KEY)
        assert api.pods() == []
        del api.objects["Service", "mnist"]
        for _ in range(3):
            await reconciler.reconcile(KEY)

    asyncio.run(scenario())
    assert api.pods() == PODS
    assert (api.accepted.status, api.accepted.reason) == ("True", "Valid")


def test_a_budget_comes_back_while_the_job_runs_and_goes_at_its_end(api):
    budget = ("PodDisruptionBudget", "mnist-workers")
    reconcile(api, times=2)
    del api.objects[budget]
    reconcile(api)
    assert budget in api.objects
    fail_job(api)
    assert budget not in api.objects


def test_an_object_is_deleted_once_even_if_no_watch_reports_that(api):
    reconcile(api, times=2)
    api.job["spec"]["suspend"] = True
    reconcile(api, times=3)
    assert api.names("delete").count("mnist-workers") == 1


def forge(api, name, status):
    """Create a pod as anyone may who can create pods: with the job as its owner, and the labels of
    a coordinator.
    """
    labels = {ROLE_LABEL: "coordinator", ATTEMPT_LABEL: name.rpartition("-")[2]}
    metadata = {
        **child_metadata(parse_job(api.job), name, labels),
        "uid": "forged",
        "creationTimestamp": "2026-11-25T12:00:00Z",
    }
    api.objects["Pod", name] = {"metadata": metadata, "status": status}


def test_only_pods_that_the_operator_made_can_end_a_job(api):
    result = json.dumps({"schema": 1, "final": True, "reason": "Completed", "rounds": 2})
    state = {"terminated": {"exitCode": 0, "finishedAt": "2026-11-25T12:00:00Z", "message": result}}
    ended = {"phase": "Succeeded", "containerStatuses": [{"name": "coordinator", "state": state}]}
    reconcile(api)
    forge(api, "mnist-coordinator-9", ended)
    reconcile(api)
    assert not is_finished(parse_job(api.job).status)
    api.objects["Pod", "mnist-coordinator-9"]["metadata"]["annotations"] = {
        SIGNATURE_ANNOTATION: "guessed"
    }
    reconcile(api)
    assert not is_finished(parse_job(api.job).status)
    api.objects["Pod", "mnist-coordinator-1"]["status"] = ended
    reconcile(api)
    assert is_finished(parse_job(api.job).status)


def test_a_forged_pod_that_has_the_name_of_the_next_one_is_a_conflict(api):
    forge(api, "mnist-coordinator-1", {"phase": "Running"})
    reconcile(api, times=2)
    assert (api.accepted.status, api.accepted.reason) == ("False", "NameConflict")
    assert "Pod mnist-coordinator-1 exists and does not belong to this job" in api.accepted.message


def test_a_refused_pod_is_not_created_again_at_once(api):
    api.responses["create", "mnist-worker-1-1"] = ApiResponse(403, {"message": "exceeded quota"})
    reconcile(api, times=3)
    assert api.names("create").count("mnist-worker-1-1") == 1


def test_pods_of_a_deleted_job_of_the_same_name_are_no_conflict(api):
    owner = {"controller": True, "kind": "FederatedJob", "name": "mnist", "uid": "earlier"}
    metadata = {"name": PODS[1], "uid": "x", "ownerReferences": [owner], "resourceVersion": "2"}
    api.objects["Pod", PODS[1]] = {
        "metadata": {**metadata, "creationTimestamp": "2026-11-25T11:00:00Z"}
    }
    reconcile(api)
    assert api.accepted.status == "True"


def test_a_dry_run_that_fails_is_repeated(api):
    api.responses["dry-run", "mnist-coordinator-1"] = ApiResponse(503, {"message": "later"})
    with pytest.raises(ApiRequestError, match="later"):
        reconcile(api)
    assert api.accepted is None


def test_a_deleted_job_is_forgotten(api):
    api.job = None
    reconcile(api)
    assert api.requests == []


def run_until(api, result):
    """Let an operator work on its queue until a reconcile has this result; return a function that
    reads its metrics.
    """

    async def scenario():
        reconciler, queue, value = start(api)
        queue.add(KEY)
        running = asyncio.create_task(reconciler.run(1))
        await eventually_async(lambda: value("reconcile_duration_seconds_count", result=result))
        running.cancel()
        return value

    return asyncio.run(scenario())


def test_metrics_of_a_reconcile(api):
    api.job["spec"]["workers"]["template"] = {"spec": {"hostname": "x"}}
    value = run_until(api, "done")
    assert (
        value("events_total", type="Normal") + value("events_total", type="Warning")
        == api.names("create").count("Event")
        > 0
    )
    assert value("queue_wait_seconds_count") >= 1
    assert value("reconcile_duration_seconds_count", result="error") == 0


@pytest.mark.parametrize(
    ("code", "result", "error_class"),
    [
        (500, "error", "api"),
        (429, "error", "throttled"),
        (0, "error", "timeout"),
        (409, "requeue", "conflict"),
    ],
)
def test_metrics_of_a_failed_reconcile(api, code, result, error_class):
    api.responses["status", "mnist"] = ApiResponse(code, {"message": "no"})
    value = run_until(api, result)
    assert value("reconcile_errors_total", **{"class": error_class}) == value(
        "reconcile_duration_seconds_count", result=result
    )


def test_a_bug_counts_as_an_internal_error(api, monkeypatch):
    monkeypatch.setattr("fedcore_operator.runtime.reconciler.reconcile", lambda *_: 1 / 0)
    value = run_until(api, "error")
    assert value("reconcile_errors_total", **{"class": "internal"}) == 1
