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

from fedcore.spec import API_VERSION, KIND, Status
from fedcore.spec.federated_site import SiteSpec
from fedcore.spec.retained_claim import parse_claim
from fedcore.spec.times import format_time
from fedcore_operator.api import names
from fedcore_operator.api.conditions import is_finished, is_queued, is_true
from fedcore_operator.api.job import Job, last_accepted, parse_job, with_sites
from fedcore_operator.api.profile_defaults import with_profile
from fedcore_operator.controller import actions
from fedcore_operator.controller.admission import needs_dry_run
from fedcore_operator.controller.api_responses import ApiStatus, dry_run_result
from fedcore_operator.controller.kueue.admission import objects_to_read
from fedcore_operator.controller.observation import (
    CreateFailure,
    JobPods,
    Observation,
    ProgressPoll,
)
from fedcore_operator.controller.progress import belongs_to
from fedcore_operator.controller.reconcile import reconcile
from fedcore_operator.controller.signatures import parse_signed_pod
from fedcore_operator.resources.pods import dry_run_manifests
from fedcore_operator.resources.secrets import pod_secret
from support.kueue_model import Kueue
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
        self.kueue = Kueue(self)
        self.nodes = ["node-1", "node-2", "node-3"]
        self.absent_sites = frozenset()
        self.has_expired = False
        """Whether the operator has deleted the job. The model keeps it."""
        self.pods = {}
        self.objects = {}
        """All but pods and Secrets, by kind and name."""
        self.secrets = {}
        self.authority = "first"
        """Stands for the operator's token key."""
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

    @property
    def claim(self):
        """The claim that the status names."""
        return self.get_claim(self.status.checkpoint_claim)

    def get_claim(self, name):
        """Return a checkpoint claim; None if it does not exist. A user's own always does."""
        if not name.endswith("-checkpoint"):
            return {"metadata": {"name": name}, "spec": {"volumeName": "own-volume"}}
        return self.objects.get(("PersistentVolumeClaim", name))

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
            claim = {"checkpoint_volume": before.checkpoint_volume or after.checkpoint_volume}
            if "ClaimLost" in {problem.reason for problem in (*before.problems, *after.problems)}:
                claim |= {"problems": after.problems, "resumption": after.resumption}
            assert after == before.model_copy(update=delivery | claim), (
                "only a change of its spec or its claim, and deliveries, are noted after the end"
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
        self.kueue.check_new_pod(manifest)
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
        pod["metadata"]["annotations"][names.SIGNATURE_ANNOTATION] = self.authority
        pod["status"] = {"phase": "Pending", "conditions": []}
        self.pods[name] = pod
        return ApiStatus(201)

    def dry_run(self, manifests):
        """Return the answer to a dry run, which refuses a pod with the unknown field ``typo``."""
        if any("typo" in manifest["spec"] for manifest in manifests):
            return ApiStatus(400, 'strict decoding error: unknown field "spec.typo"')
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
        # As garbage collection does.
        self.pods.clear()
        self.secrets.clear()

    def remove_pod(self, pod):
        """Complete the deletion of a pod."""
        self.truth.running.discard(pod["metadata"]["uid"])
        self.pods.pop(pod["metadata"]["name"], None)
        # As garbage collection does.
        for name, secret in list(self.secrets.items()):
            if secret["metadata"]["ownerReferences"][0]["uid"] == pod["metadata"]["uid"]:
                del self.secrets[name]

    def complete_deletions(self):
        for pod in list(self.pods.values()):
            if "deletionTimestamp" in pod["metadata"]:
                self.remove_pod(pod)

    def _mark_deleted(self, pod):
        grace = timedelta(seconds=pod["spec"]["terminationGracePeriodSeconds"])
        pod["metadata"]["deletionTimestamp"] = format_time(self.now + grace)

    # -- kubelets ----------------------------------------------------------------------------------

    def start_pod(self, pod):
        """Start a pod, unless it has to wait for its Secret."""
        if secret_of(pod) not in self.secrets:
            return
        pod["spec"]["nodeName"] = self._choose_node(pod)
        pod["status"] |= {"phase": "Running", "podIP": "10.0.0.1"}
        self._set_container(pod, {"running": {"startedAt": format_time(self.now)}})
        self.truth.running.add(pod["metadata"]["uid"])

    def _choose_node(self, pod):
        """Return the node that a pod prefers, and among equals the emptiest."""
        affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
        terms = affinity.get("preferredDuringSchedulingIgnoredDuringExecution", [])
        running = [other for other in self.pods.values() if other["status"]["phase"] == "Running"]

        def score(node):
            weight = 0
            for term in terms:
                if all(node not in rule["values"] for rule in term["preference"]["matchFields"]):
                    weight += term["weight"]
            return weight, -sum(other["spec"].get("nodeName") == node for other in running)

        return max(self.nodes, key=score)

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


def secret_of(pod):
    """Return the name of the Secret with a pod's token or keys."""
    volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
    return (volumes.get("fedcore-key") or volumes["fedcore-join"])["secret"]["secretName"]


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
        self.pods_with_secret = set()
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
        job = self._resolve(parse_job(copy.deepcopy(cluster.job)))
        observed = self._observe(job)
        decision = reconcile(job, observed, settings, cluster.now)
        if decision.status != job.status and decision.requeue_at != cluster.now:
            written = with_fields(job, status=decision.status)
            accepted = self._resolve(last_accepted(written))
            again = reconcile(
                written, with_fields(observed, last_accepted=accepted), settings, cluster.now
            )
            assert again.status == decision.status, "a second reconcile changes nothing"
            assert again.events == (), "and posts no event again"
        self.requeue_at = decision.requeue_at
        if after_read is not None:
            after_read()
        writes = 0
        if decision.status != job.status:
            cluster.write_status(decision.status, job.resource_version)
            writes = self._count_write(writes, kill_after)
        cluster.truth.observed |= {pod.name for pod in observed.pods.all}
        for action in decision.actions:
            for _ in self._execute(action, job):
                writes = self._count_write(writes, kill_after)
        self.events += decision.events
        only_changes_matter = (
            is_finished(decision.status)
            or is_true(decision.status, "Suspended")
            or not (isinstance(job, Job) or observed.last_accepted)
        )
        assert only_changes_matter or (
            decision.requeue_at is not None and decision.requeue_at > cluster.now
        )
        return writes

    def _resolve(self, job):
        if not isinstance(job, Job):
            return job
        job = with_profile(job, self.cluster.settings.profiles)
        if job.status.checkpoint_claim:
            claim = self.cluster.get_claim(job.status.checkpoint_claim)
            job = with_fields(job, claim=parse_claim(claim))
        if job.spec.workers.sites:
            # A key in a test's job stands for a FederatedSite with that key.
            registered = {
                site.name: SiteSpec(public_key=site.public_key)
                for site in job.spec.workers.sites
                if site.public_key
            }
            return with_sites(job, registered, "ed25519:coordinator", self.cluster.now)
        return job

    def _observe(self, job):
        cluster = self.cluster
        raw_pods = cluster.pods if self._stale_pods is None else self._stale_pods
        pods = [parse_signed_pod(raw, job.uid, cluster.authority) for raw in raw_pods.values()]
        dry_run = None
        if needs_dry_run(job, cluster.settings):
            dry_run = dry_run_result(cluster.dry_run(dry_run_manifests(job, cluster.settings)))
        objects = [
            {**manifest, "metadata": {**manifest["metadata"], "uid": f"uid-{kind}-{name}"}}
            for (kind, name), manifest in cluster.objects.items()
            if kind != "PersistentVolumeClaim"
        ]
        accepted = self._resolve(last_accepted(job))
        references = set()
        for version in (job, accepted):
            if isinstance(version, Job):
                references |= objects_to_read(version, objects, cluster.settings)
        known = cluster.kueue.objects
        return Observation(
            JobPods.of(filter(None, pods)),
            self.poll,
            dry_run,
            tuple(self.create_failures.values()),
            cluster.absent_sites,
            objects=tuple(objects),
            pods_with_secret=frozenset(self.pods_with_secret),
            last_accepted=accepted,
            cluster_objects={key: known[key] for key in references & known.keys()},
            read_errors=dict.fromkeys(references - known.keys(), "not found"),
        )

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
        """Carry out an action, and yield after each write that has changed something."""
        cluster = self.cluster
        match action:
            case actions.Apply(manifest):
                self._write(manifest)
                yield
            case actions.UpdateStatus(manifest):
                name = manifest["metadata"]["name"]
                if "admission" not in manifest["status"]:
                    cluster.kueue.check_release(name)
                cluster.objects["Workload", name]["status"] = copy.deepcopy(manifest["status"])
                yield
            case actions.UpdateJobInput(observed, text):
                pod = cluster.pods.get(observed.name)
                if pod is not None and pod["metadata"]["uid"] == observed.uid:
                    pod["metadata"]["annotations"][names.JOB_INPUT_ANNOTATION] = text
                    yield
            case actions.Delete("Pod", name, uid):
                before = copy.deepcopy(cluster.pods.get(name))
                cluster.delete_pod(name, uid)
                self._store(name)
                if before != cluster.pods.get(name):
                    yield
            case actions.Delete(kind, name, uid) if kind == KIND:
                had_pods = bool(cluster.pods)
                cluster.delete_job(uid)
                if had_pods:
                    yield
            case actions.Delete(kind, name):
                if kind == "Workload":
                    cluster.kueue.check_release(name)
                del cluster.objects[kind, name]
                yield
            case actions.CreatePod():
                yield from self._create_pod(action, job)
            case actions.CreateSecret(pod):
                yield from self._create_secret(job, pod, pod.name, pod.uid)
            case _:
                raise AssertionError(action)

    def _create_pod(self, action, job):
        cluster = self.cluster
        claim = action.claim
        if claim is not None and (claim["kind"], claim["metadata"]["name"]) not in cluster.objects:
            cluster.assert_active()
            assert action.index is not None or cluster.status.progress is None, (
                "a job with progress gets no new claim"
            )
            volume = {"volumeName": f"volume-of-{claim['metadata']['name']}"}
            self._write({**claim, "spec": claim["spec"] | volume})
            yield
        name = action.manifest["metadata"]["name"]
        status = cluster.create_pod(action.manifest)
        self._store(name)
        self.create_failures.pop(action.index, None)
        if status.code == 403:
            self.create_failures[action.index] = CreateFailure(
                action.index, action.attempt, status.message, cluster.now
            )
            yield  # a refusal changes the next status
        elif status.code == 201:
            yield
            yield from self._create_secret(job, action, name, cluster.pods[name]["metadata"]["uid"])

    def _create_secret(self, job, pod, pod_name, pod_uid):
        cluster = self.cluster
        self.pods_with_secret.add(pod_uid)
        secret = pod_secret(job, pod.index, pod.attempt, pod_uid, {"key": cluster.authority})
        name = secret["metadata"]["name"]
        # The Secret of a pod that no longer exists is collected at once.
        has_owner = (
            pod_name in cluster.pods and cluster.pods[pod_name]["metadata"]["uid"] == pod_uid
        )
        if has_owner and name not in cluster.secrets:
            cluster.secrets[name] = secret
            yield

    def _write(self, manifest):
        name = manifest["metadata"]["name"]
        if not name.endswith("-checkpoint"):
            owners = [owner["uid"] for owner in manifest["metadata"]["ownerReferences"]]
            assert owners == [self.cluster.job["metadata"]["uid"]]
        self.cluster.objects[manifest["kind"], name] = copy.deepcopy(manifest)
