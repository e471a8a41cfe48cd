"""A model of a cluster with one job: the API server, the kubelets, and a clock that tests advance.

It stores raw objects, as the API server does, so that the operator's parsers are tested too. It
asserts what must never happen where it would happen. `Operator` reconciles the job as the real
process does, and can be killed after any write.
"""

from __future__ import annotations

import copy
import json
from dataclasses import dataclass, field
from dataclasses import replace as with_fields
from datetime import UTC, datetime, timedelta

from fedcore.spec import API_VERSION, Status
from fedcore.spec.times import format_time
from fedcore_operator.api import names
from fedcore_operator.api.conditions import is_finished, is_queued
from fedcore_operator.api.job import Job, RejectedJob, parse_job, with_sites
from fedcore_operator.api.profiles import with_bucket
from fedcore_operator.controller import actions
from fedcore_operator.controller.admission import needs_dry_run
from fedcore_operator.controller.api_responses import (
    ApiStatus,
    CreateResult,
    create_result,
    dry_run_result,
)
from fedcore_operator.controller.observation import (
    CreateFailure,
    JobPods,
    Observation,
    ProgressPoll,
    parse_pod,
)
from fedcore_operator.controller.progress import belongs_to
from fedcore_operator.controller.reconcile import reconcile
from fedcore_operator.resources.pods import dry_run_manifests
from fedcore_operator.resources.secrets import join_secret, key_secret, tls_secret
from support.operator_objects import SETTINGS, make_progress
from support.status_invariants import check_status

START = datetime(2026, 11, 25, 12, 0, tzinfo=UTC)


class KilledError(Exception):
    """The operator was killed."""


class ConflictError(Exception):
    """The API server answered 409 to a write of the status."""


@dataclass
class GroundTruth:
    """What really happened, to compare the operator's counts with."""

    running: set[str] = field(default_factory=set)
    """uids of pods whose container runs, whatever the API says."""
    failures: int = 0
    disruptions: int = 0
    observed: set[str] = field(default_factory=set)
    """Names of pods that a completed reconcile has observed."""
    highest_attempt: dict[str, int] = field(default_factory=dict)
    """Of each process. The coordinator refuses workers with lower ones."""


class Cluster:
    """One namespace with one job."""

    def __init__(self, spec):
        self.now = START
        self.settings = SETTINGS
        self.truth = GroundTruth()
        self.quota_exceeded = False
        self.absent_sites = frozenset()
        self.has_expired = False
        """Whether the operator has deleted the job. The model keeps it."""
        self.pods = {}
        self.objects = {}
        self.statuses = []
        """Every status that was written."""
        self._last_version = 0
        self.job = {
            "apiVersion": API_VERSION,
            "kind": "FederatedJob",
            "metadata": {
                "name": "mnist",
                "namespace": "ns",
                "uid": "0f3c5a7e-job",
                "generation": 1,
                "resourceVersion": self._next_version(),
                "creationTimestamp": format_time(START),
            },
            "spec": spec,
        }

    def _next_version(self):
        self._last_version += 1
        return str(self._last_version)

    @property
    def status(self):
        return Status.model_validate(self.job.get("status") or {})

    def edit(self, change):
        """Change the spec as a user does."""
        change(self.job["spec"])
        self.job["metadata"]["generation"] += 1
        self.job["metadata"]["resourceVersion"] = self._next_version()

    # -- the API server ----------------------------------------------------------------------------

    def write_status(self, status, version):
        if version != self.job["metadata"]["resourceVersion"]:
            raise ConflictError
        written = status.to_api()
        assert Status.model_validate(json.loads(json.dumps(written))) == status, (
            "a status reads back as it was written"
        )
        self._check_transition(self.status, status)
        self.job["status"] = written
        self.job["metadata"]["resourceVersion"] = self._next_version()
        self.statuses.append(status)

    @staticmethod
    def _check_transition(before, after):
        check_status(after, before)
        if after.continuation != before.continuation:
            assert is_finished(before)
            assert after.coordinator.attempt > before.coordinator.attempt
            assert after.attempt_base > max(
                [before.attempt_base, *(entry.attempt for entry in before.worker_indexes)]
            )
            return
        if is_finished(before) and after.observed_generation == before.observed_generation:
            delivery = (
                {}
                if before.delivery is None
                else {"delivery": after.delivery, "coordinator": after.coordinator}
            )
            assert after == before.model_copy(update=delivery), (
                "only a change of its spec and deliveries are noted after the end"
            )

    def create_pod(self, manifest):
        name = manifest["metadata"]["name"]
        self.assert_active()
        if is_finished(self.status):
            assert name.startswith("mnist-coordinator-"), "a delivery needs no workers"
        if group := manifest["metadata"]["labels"].get(names.POD_GROUP_LABEL):
            assert ("PodGroup", group) in self.objects, (
                "the scheduler refuses a pod whose group does not exist"
            )
        assert group or not is_queued(self.status), (
            "a queued job has no pods that could get a node on their own"
        )
        if name in self.pods:
            return ApiStatus(409)
        if self.quota_exceeded:
            return ApiStatus(403, "exceeded quota")
        assert name not in self.truth.observed, f"{name}: an attempt is used only once"
        if manifest["metadata"]["labels"][names.ROLE_LABEL] == "coordinator" and _has_claim(
            manifest
        ):
            others = {pod["metadata"]["uid"] for pod in self.pods_of("coordinator")}
            assert not others & self.truth.running, "two coordinators write to one volume"
        process, _, attempt = name.rpartition("-")
        assert int(attempt) >= self.truth.highest_attempt.get(process, 0), (
            f"{name}: the coordinator knows a higher attempt"
        )
        self.truth.highest_attempt[process] = int(attempt)
        pod = copy.deepcopy(manifest)
        pod["metadata"] |= {
            "uid": f"uid-{self._next_version()}",
            "creationTimestamp": format_time(self.now),
        }
        pod["status"] = {"phase": "Pending", "conditions": []}
        self.pods[name] = pod
        return ApiStatus(201)

    def assert_active(self):
        status = self.status
        assert not is_finished(status) or (status.delivery and status.delivery.serving), (
            "nothing else is created after the end"
        )
        assert not self.job["spec"].get("suspend"), "nothing is created while suspended"

    def delete_pod(self, name, uid):
        """Mark a running pod for deletion, which a kubelet has to complete; remove any other pod at
        once.
        """
        pod = self.pods.get(name)
        if pod is None or pod["metadata"]["uid"] != uid or "deletionTimestamp" in pod["metadata"]:
            return
        if pod["status"]["phase"] != "Running":
            self.remove_pod(pod)
            return
        self._mark_deleted(pod)

    def delete_job(self, uid):
        assert uid == self.job["metadata"]["uid"]
        self.has_expired = True
        self.pods.clear()  # as garbage collection does

    def remove_pod(self, pod):
        """Complete the deletion of a pod."""
        self.truth.running.discard(pod["metadata"]["uid"])
        self.pods.pop(pod["metadata"]["name"], None)

    def _mark_deleted(self, pod):
        grace = timedelta(seconds=pod["spec"]["terminationGracePeriodSeconds"])
        pod["metadata"]["deletionTimestamp"] = format_time(self.now + grace)

    # -- kubelets ----------------------------------------------------------------------------------

    def start_pod(self, pod):
        pod["status"] |= {"phase": "Running", "podIP": "10.0.0.1"}
        self._set_container(pod, {"running": {"startedAt": format_time(self.now)}})
        self.truth.running.add(pod["metadata"]["uid"])

    def make_ready(self, pod):
        pod["status"]["containerStatuses"][0]["ready"] = True

    def start_all(self):
        """Start every pending pod, and make every pod ready that is not being deleted."""
        for pod in list(self.pods.values()):
            if pod["status"]["phase"] == "Pending":
                self.start_pod(pod)
            if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]:
                self.make_ready(pod)

    def exit_pod(self, pod, code, message=""):
        """Terminate the container."""
        self.truth.running.discard(pod["metadata"]["uid"])
        started = (
            pod["status"]
            .get("containerStatuses", [{"state": {}}])[0]["state"]
            .get("running", {})
            .get("startedAt")
        )
        state = {
            "exitCode": code,
            "reason": "Error" if code else "Completed",
            "message": message,
            "finishedAt": format_time(self.now),
        }
        self._set_container(
            pod, {"terminated": {**state, **({"startedAt": started} if started else {})}}
        )
        pod["status"]["phase"] = "Failed" if code else "Succeeded"

    def evict_pod(self, pod):
        pod["status"]["conditions"] = [self._disruption("EvictionByEvictionAPI")]
        pod["status"]["reason"] = "Evicted"
        if pod["status"]["phase"] == "Running":
            self.exit_pod(pod, 143)
        pod["status"]["phase"] = "Failed"

    def lose_node(self, pod):
        """Disconnect the pod's node: the pod is marked for deletion, but runs on."""
        if "deletionTimestamp" not in pod["metadata"]:
            self._mark_deleted(pod)
            pod["status"]["conditions"] = [self._disruption("DeletionByTaintManager")]
            pod["status"].setdefault("containerStatuses", [{"name": "", "state": {}}])[0][
                "ready"
            ] = False

    def _disruption(self, reason):
        return {
            "type": "DisruptionTarget",
            "status": "True",
            "reason": reason,
            "lastTransitionTime": format_time(self.now),
        }

    @staticmethod
    def _set_container(pod, state):
        pod["status"]["containerStatuses"] = [
            {"name": pod["metadata"]["labels"][names.ROLE_LABEL], "state": state, "ready": False}
        ]

    # -- queries -----------------------------------------------------------------------------------

    def pods_of(self, role):
        return [
            pod for pod in self.pods.values() if pod["metadata"]["labels"][names.ROLE_LABEL] == role
        ]

    def is_current(self, pod):
        """Return whether a pod is of the current attempt, according to the status."""
        labels, status = pod["metadata"]["labels"], self.status
        attempt = int(labels[names.ATTEMPT_LABEL])
        if labels[names.ROLE_LABEL] == "coordinator":
            return attempt == status.coordinator.attempt
        index = int(labels[names.INDEX_LABEL])
        return attempt == next(
            (entry.attempt for entry in status.worker_indexes if entry.index == index),
            status.attempt_base,
        )

    def progress(self, **fields):
        """Return the progress that the current coordinator would report."""
        defaults = {
            "uid": self.job["metadata"]["uid"],
            "attempt": self.status.coordinator.attempt,
            "rounds": 5,
            "required": 1,
        }
        return make_progress(**{**defaults, "recent_rounds": [], "slowest_workers": [], **fields})


def _has_claim(manifest):
    return any(
        volume["name"] == "fedcore-run" and "persistentVolumeClaim" in volume
        for volume in manifest["spec"]["volumes"]
    )


class Operator:
    """Observes, decides, writes and acts like the real process, without its I/O.

    What it remembers is lost when it is killed.
    """

    def __init__(self, cluster):
        self.cluster = cluster
        self.create_failures = {}
        self.poll = None
        self.requeue_at = None
        self.events = []
        self._stale_pods = None
        """Pods as last seen, while watch events are delayed."""

    def delay_watch(self):
        """Let no more watch events of pods arrive until `settle`.

        The operator still knows the pods that it changes itself.
        """
        self._stale_pods = copy.deepcopy(self.cluster.pods)

    def _store(self, name):
        if self._stale_pods is not None and name in self.cluster.pods:
            self._stale_pods[name] = copy.deepcopy(self.cluster.pods[name])

    def receive(self, progress):
        """Take the answer to a poll."""
        if belongs_to(parse_job(self.cluster.job), progress):
            self.poll = ProgressPoll(progress, self.cluster.now)

    def reconcile(self, kill_after=None, after_read=None):
        """Reconcile once and return the number of writes.

        Parameters
        ----------
        kill_after : int or None
            Raise `KilledError` after this many writes.
        after_read : callable or None
            Called between reading the job and writing its status.
        """
        cluster, settings = self.cluster, self.cluster.settings
        raw = copy.deepcopy(cluster.job)
        raw_pods = cluster.pods if self._stale_pods is None else self._stale_pods
        pods = [
            pod
            for raw_pod in raw_pods.values()
            if (pod := parse_pod(raw_pod, raw["metadata"]["uid"]))
        ]
        job = parse_job(raw)
        if isinstance(job, Job):
            job = with_bucket(job, settings.profiles)
        if isinstance(job, Job) and job.spec.workers.sites:
            job = with_sites(job, {}, "ed25519:coordinator", cluster.now)
        dry_run = (
            dry_run_result(ApiStatus(201))
            if needs_dry_run(job, settings) and dry_run_manifests(job, settings)
            else None
        )
        observed = Observation(
            JobPods.of(pods),
            self.poll,
            dry_run,
            tuple(self.create_failures.values()),
            cluster.absent_sites,
        )
        decision = reconcile(job, observed, settings, cluster.now)
        again = reconcile(with_fields(job, status=decision.status), observed, settings, cluster.now)
        if decision.requeue_at != cluster.now:
            assert again.status == decision.status, "a second reconcile changes nothing"
            assert again.events == (), "and posts no event again"
        self.requeue_at = decision.requeue_at
        if after_read is not None:
            after_read()
        writes = 0
        if decision.status != job.status:
            cluster.write_status(decision.status, job.resource_version)
            writes = self._count_write(writes, kill_after)
        if isinstance(job, Job):  # nothing is recorded of a rejected job
            cluster.truth.observed |= {pod.name for pod in pods}
        for action in decision.actions:
            claim = action.claim if isinstance(action, actions.CreatePod) else None
            if claim is not None and self._create_or_replace(claim, replace=False):
                writes = self._count_write(writes, kill_after)
            if self._execute(action, job):
                writes = self._count_write(writes, kill_after)
        self.events += decision.events
        only_changes_matter = (
            is_finished(decision.status)
            or cluster.job["spec"].get("suspend")
            or isinstance(job, RejectedJob)
        )
        assert only_changes_matter or (
            decision.requeue_at is not None and decision.requeue_at > cluster.now
        )
        return writes

    def settle(self):
        """Receive all watch events and reconcile until nothing changes."""
        self._stale_pods = None
        for _ in range(7):
            if self.reconcile() == 0:
                return
        raise AssertionError("the operator never settles")

    @staticmethod
    def _count_write(writes, kill_after):
        if kill_after is not None and writes + 1 >= kill_after:
            raise KilledError
        return writes + 1

    def _execute(self, action, job):
        """Carry out an action; return whether it changed anything."""
        cluster = self.cluster
        match action:
            case actions.CreateKeySecret():
                return self._create_or_replace(key_secret(job, "key"), replace=False)
            case actions.CreateJoinSecret(block, attempt):
                return self._create_or_replace(
                    join_secret(job, "key", block, attempt), replace=False
                )
            case actions.CreateTlsKey(attempt):
                return self._create_or_replace(tls_secret(job, attempt, b"key"), replace=False)
            case actions.Apply(manifest):
                return self._create_or_replace(manifest, replace=True)
            case actions.UpdateJobInput(name, uid, text):
                pod = cluster.pods.get(name)
                if pod is None or pod["metadata"]["uid"] != uid:
                    return False
                pod["metadata"]["annotations"][names.JOB_INPUT_ANNOTATION] = text
                return True
            case actions.DeletePod(name, uid):
                before = copy.deepcopy(cluster.pods.get(name))
                cluster.delete_pod(name, uid)
                self._store(name)
                return before != cluster.pods.get(name)
            case actions.CreatePod(index, attempt, manifest):
                status = cluster.create_pod(manifest)
                self._store(manifest["metadata"]["name"])
                result = create_result(
                    status, owner_uid=job.uid, owner_is_job=True, job_uid=job.uid
                )
                self.create_failures.pop(index, None)
                if result is CreateResult.REFUSED:
                    self.create_failures[index] = CreateFailure(
                        index, attempt, status.message, cluster.now
                    )
                # A refusal changes the next status.
                return result in {CreateResult.CREATED, CreateResult.REFUSED}
            case actions.DeleteJob(uid):
                had_pods = bool(cluster.pods)
                cluster.delete_job(uid)
                return had_pods
        raise AssertionError(action)

    def _create_or_replace(self, manifest, *, replace):
        key = manifest["kind"], manifest["metadata"]["name"]
        existing = self.cluster.objects.get(key)
        if existing == manifest or (existing is not None and not replace):
            return False
        self.cluster.assert_active()
        if not key[1].endswith("-checkpoint"):
            assert [owner["uid"] for owner in manifest["metadata"]["ownerReferences"]] == [
                self.cluster.job["metadata"]["uid"]
            ]
        self.cluster.objects[key] = copy.deepcopy(manifest)
        return True
