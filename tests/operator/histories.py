"""Random histories of one job, played against the pure controller.

    python -m tests.operator.histories 17        one history, with its steps
    python -m tests.operator.histories 0 2000    a range of seeds

Pods fail, nodes break or are lost, Kueue admits and preempts, people edit the job and its children,
and the operator may be killed after any write.

Some invariants must hold after every step. In the end the cluster is left alone,
and must converge to the children that the last accepted spec calls for.

The expectations do not come from the operator's code. A history knows which of its edits must be
refused because it has spoiled them on purpose, and it spells out which children a spec needs.
"""

from __future__ import annotations

import copy
import json
import math
import random
import sys
import traceback
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

if __name__ == "__main__":
    sys.path[1:1] = [str(Path(__file__).parents[2] / folder) for folder in ("tests", "operator")]

from fedcore.protocol.reasons import EndReason
from fedcore.spec.times import parse_time
from fedcore_operator.api.conditions import condition, is_finished, is_true
from fedcore_operator.api.kueue import QUEUE_LABEL
from fedcore_operator.api.names import INDEX_LABEL, JOB_INPUT_ANNOTATION, SIGNATURE_ANNOTATION
from support.cluster_model import Cluster, ConflictError, KilledError, Operator, secret_of
from support.kueue_model import FLAVORS
from support.operator_objects import GANG_SETTINGS, SETTINGS

STEPS = 20
SITE = {"name": "bank", "indexes": "0", "publicKey": f"ed25519:{'a' * 43}="}
FORBIDDEN_DATA = {"indexes": "0", "volume": {"secret": {"secretName": "x"}}, "mountPath": "/data"}
REACTIONS = ("none", "settle", "settle", "settle", "reconcile", "kill", "kill")
"""What the operator does after a step."""
LOST_AFTER = timedelta(seconds=30)


def is_spoiled(spec):
    """Return whether a spec has one of the mistakes that `History.spoil_spec` makes."""
    workers = spec["workers"]
    has_typo = any("typo" in spec[part]["template"]["spec"] for part in ("coordinator", "workers"))
    return spec["quorum"]["minWorkers"] == 900 or bool(workers["data"]) or has_typo


def _phase(pod):
    return pod["status"]["phase"]


def _is_deleted(pod):
    return "deletionTimestamp" in pod["metadata"]


def _index(pod):
    index = pod["metadata"]["labels"].get(INDEX_LABEL)
    return None if index is None else int(index)


def _version(pod):
    """Return what pods that run together must agree on: their pool, and their authority."""
    return pod["spec"]["nodeSelector"]["pool"], pod["metadata"]["annotations"][SIGNATURE_ANNOTATION]


def _without_uids(pods):
    """Return pods without their uids, which depend on the order of earlier writes."""
    return {name: {**pod, "metadata": {**pod["metadata"], "uid": ""}} for name, pod in pods.items()}


class RecordingCluster(Cluster):
    """A cluster that works out what the operator should act on, whenever that has read the job."""

    def __init__(self, spec):
        super().__init__(spec)
        self.accepted = None
        self.should_be_suspended = False
        self.original_policies = {}

    @property
    def status(self):
        """The last status, without parsing it again: histories ask for it all the time."""
        return self.statuses[-1] if self.statuses else super().status

    def write_status(self, status, version):
        was_finished = is_finished(self.status)
        super().write_status(status, version)
        spec = self.job["spec"]
        if is_spoiled(spec):
            assert not is_true(status, "Accepted")
            assert is_finished(status) or not was_finished, "a refused edit continues no job"
            self.should_be_suspended |= spec["suspend"]
        else:
            self.accepted = copy.deepcopy(spec)
            self.should_be_suspended = spec["suspend"]

    def create_pod(self, manifest):
        answer = super().create_pod(manifest)
        if answer.code != 201 or is_finished(self.status):
            return answer
        new = self.pods[manifest["metadata"]["name"]]
        assert (
            _version(new)[0] == self.accepted["workers"]["template"]["spec"]["nodeSelector"]["pool"]
        )
        failed_nodes = {entry.node for entry in self.status.node_failures}
        assert self._choose_node(new) not in failed_nodes or failed_nodes == set(self.nodes)
        assert "fedcore-data-0" not in str(new["spec"]["volumes"])
        for pod in self.pods.values():
            deadline = pod["metadata"].get("deletionTimestamp")
            is_lost = deadline is not None and self.now >= parse_time(deadline) + LOST_AFTER
            if _phase(pod) == "Running" and not is_lost:
                assert _version(pod) == _version(new), "old pods do not mix with new ones"
        return answer


class History:
    """One job. Each step is an event in the cluster, a change by a person, or a reconcile."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.steps = []
        self.results = set()
        self.cluster = RecordingCluster(self._draw_spec())
        self.cluster.settings = self._choose(SETTINGS, SETTINGS, GANG_SETTINGS)
        self.has_queue = self._chance(0.35)
        if self.has_queue:
            self.cluster.job["metadata"]["labels"] = {QUEUE_LABEL: "team"}
            self.spec["coordinator"]["checkpoint"] = {}
            self.spec["cleanPodPolicy"] = self._choose("Running", "All")
        self.operator = Operator(self.cluster)

    def play(self):
        """Play the history, and return the state in which it has come to rest."""
        if self._chance(0.85):
            for _ in range(2):  # the coordinator of a queued job comes second
                self.settle()
                self.admit()
                self.cluster.start_all()
            if self.spec["workers"]["sites"] and self._chance(0.3):
                self._report(EndReason.COMPLETED, undelivered=["bank"])
        steps = self.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS)
        for step in steps:
            reaction = self._choose(*REACTIONS)
            self.steps.append(f"{step.__name__}, then {reaction}")
            step(self)
            if reaction != "none":
                getattr(self, reaction)()
            self._check_counts()
            self._check_failure()
            if self.cluster.has_expired:
                return "expired"
        return self._converge()

    @property
    def spec(self):
        return self.cluster.job["spec"]

    def _choose(self, *options):
        return self.random.choice(options)

    def _chance(self, probability):
        return self.random.random() < probability

    def _draw_spec(self):
        restarts = self._choose(0, 1, 2, 2)
        spec = {
            "rounds": 5,
            "suspend": False,
            "task": {"entrypoint": "a:b"},
            "workers": {
                "replicas": self._choose(1, 2, 3),
                "maxRestartsPerWorker": restarts,
                "template": {"spec": {"nodeSelector": {"pool": "0"}}},
                "data": [],
                "sites": [],
            },
            "coordinator": {
                "maxRestarts": restarts,
                "template": {"spec": {"nodeSelector": {"pool": "0"}}},
                "checkpoint": self._choose({}, {}, {"ephemeral": True}),
            },
            "quorum": {
                "percent": self._choose(1, 50, 75, 100),
                "minWorkers": 1,
                "lossGracePeriodSeconds": self._choose(0, 0, 100),
            },
            "startupDeadlineSeconds": self._choose(0, 1800),
            "security": {"tls": self._chance(0.5)},
            "cleanPodPolicy": self._choose("Running", "All", "None"),
        }
        if self._chance(0.2):
            spec["activeDeadlineSeconds"] = 5000
        if self._chance(0.15):
            spec["ttlSecondsAfterFinished"] = self._choose(0, 100)
        if self._chance(0.4):
            spec["workers"]["replicas"] += 1
            spec["workers"]["sites"] = [dict(SITE)]
            spec["security"]["secureAggregation"] = {"mode": "off"}
        return spec

    def _pick(self, *phases, role=None, deleted=None):
        pods = self.cluster.pods_of(role) if role else self.cluster.pods.values()
        pods = [pod for pod in pods if _phase(pod) in phases]
        if deleted is not None:
            pods = [pod for pod in pods if _is_deleted(pod) is deleted]
        return self.random.choice(pods) if pods else None

    # -- pods and nodes ----------------------------------------------------------------------------

    def start_pod(self):
        if pod := self._pick("Pending", deleted=False):
            self.cluster.start_pod(pod)

    def start_all(self):
        self.cluster.start_all()

    def exit_worker(self):
        code = self._choose(0, 1, 1, 1, 2, 3, 4, 137)
        reason = self._choose("", "stopped", "left", "retired", "name_in_use", "crashed")
        if pod := self._pick("Running", role="worker"):
            if code not in {0, 3, 4} and reason != "stopped":
                self.cluster.truth.failures += 1
            # A worker that an earlier coordinator stopped counts as disrupted once a later one
            # runs, so this may be either.
            self.cluster.truth.disruptions += 1
            report = json.dumps({"schema": 1, "reason": reason, "message": "m"})
            self.cluster.exit_pod(pod, code, report if reason else "Traceback ...")

    def restart_worker(self):
        """A short cut to workers that have restarted."""
        self.exit_worker()
        self.settle()
        self.cluster.now += timedelta(seconds=61)
        self.settle()
        self.start_all()

    def crash_coordinator(self):
        code = self._choose(0, 1, 1, 2, 137, 143)
        reason = self._choose("RunDirectoryLocked", "InvalidJob")
        if pod := self._pick("Running", role="coordinator"):
            self.cluster.truth.failures += not _is_deleted(pod)
            self.cluster.truth.disruptions += 1
            report = json.dumps({"schema": 1, "final": False, "reason": reason, "message": "m"})
            self.cluster.exit_pod(pod, code, report if code == 2 else "Traceback ...")

    def end_run(self):
        failures = (EndReason.QUORUM_LOST, EndReason.CHECKPOINT_FAILED, EndReason.INTERNAL_ERROR)
        reason = EndReason.COMPLETED if self._chance(0.5) else self._choose(*failures)
        is_site_away = self.spec["workers"]["sites"] and self._chance(0.5)
        self._report(reason, undelivered=["bank"] if is_site_away else [])

    def _report(self, reason, undelivered):
        pod = self._pick("Running", role="coordinator")
        if pod is None:
            return
        job_input = json.loads(pod["metadata"]["annotations"][JOB_INPUT_ANNOTATION])
        result = {
            "schema": 1,
            "final": True,
            "reason": str(reason),
            "message": "m",
            "rounds": job_input["spec"]["rounds"],
            "metrics": {"accuracy": 0.9},
            "undelivered": undelivered,
        }
        self.results.add(reason)
        self.cluster.truth.failures += 1
        self.cluster.truth.disruptions += 1
        self.cluster.exit_pod(pod, int(reason is not EndReason.COMPLETED), json.dumps(result))

    def lose_quorum(self):
        for pod in self.cluster.pods_of("worker"):
            for container in pod["status"].get("containerStatuses", []):
                container["ready"] = False
        self.reconcile()
        self.cluster.now += timedelta(seconds=161)

    def evict_pod(self):
        if pod := self._pick("Pending", "Running"):
            self.cluster.truth.disruptions += 1
            self.cluster.evict_pod(pod)

    def delete_pod(self):
        if pod := self._pick("Pending", "Running", "Failed", "Succeeded", deleted=False):
            self.cluster.truth.disruptions += 1
            self.cluster.delete_pod(pod["metadata"]["name"], pod["metadata"]["uid"])

    def lose_node(self):
        if pod := self._pick("Running", deleted=False):
            self.cluster.truth.disruptions += 1
            self.cluster.lose_node(pod)

    def crash_on_bad_node(self):
        for pod in self._live_pods():
            if pod["spec"].get("nodeName") == "node-2":
                self.cluster.truth.failures += 1
                self.cluster.truth.disruptions += 1
                self.cluster.exit_pod(pod, 1)

    def admit(self):
        self.cluster.kueue.admit(self._choose(*FLAVORS))

    def preempt(self):
        self.cluster.kueue.evict(self._choose("Preempted", "Preempted", "PodsReadyTimeout"))

    def complete_deletion(self):
        if pod := self._pick("Pending", "Running", "Failed", "Succeeded", deleted=True):
            self.cluster.remove_pod(pod)

    def complete_deletions(self):
        self.cluster.complete_deletions()

    def move_site(self):
        self.cluster.absent_sites = frozenset(self._choose((), ("bank",)))

    def change_quota(self):
        self.cluster.quota_exceeded = self._chance(0.5)

    # -- the administrator -------------------------------------------------------------------------

    def delete_child(self):
        if key := self._pick_child():
            del self.cluster.objects[key]

    def alter_child(self):
        key = self._pick_child()
        if key is None or key[0] == "Workload":
            return
        child = self.cluster.objects[key]
        match key[0]:
            case _ if self._chance(0.2):
                child["metadata"]["labels"]["app.kubernetes.io/name"] = "other"
            case "Service":
                child["spec"]["selector"]["added"] = "label"
            case "NetworkPolicy":
                child["spec"]["egress"].append({})
            case "PodDisruptionBudget":
                child["spec"]["minAvailable"] = 99
            case "PodGroup":
                child["spec"]["minMember"] = 99

    def _pick_child(self):
        self._remember_policies()
        keys = [key for key in self.cluster.objects if key[0] != "PersistentVolumeClaim"]
        return self.random.choice(keys) if keys else None

    def _remember_policies(self):
        """Note the policies as they were first created. No edit of a history changes them."""
        for (kind, name), child in self.cluster.objects.items():
            if kind == "NetworkPolicy":
                self.cluster.original_policies.setdefault(name, copy.deepcopy(child["spec"]))

    def replace_authority(self):
        self.cluster.authority = f"authority-{len(self.steps)}"
        self.cluster.truth.disruptions += len(self.cluster.pods)

    # -- the user ----------------------------------------------------------------------------------

    def scale(self):
        replicas = self._choose(1, 2, 3, 4)
        self.cluster.edit(lambda spec: spec["workers"].update(replicas=replicas))

    def suspend_or_resume(self):
        self.cluster.edit(lambda spec: spec.update(suspend=not spec["suspend"]))

    def suspend_site(self):
        for site in self.spec["workers"]["sites"]:
            self.cluster.edit(lambda _, site=site: site.update(suspended=self._chance(0.7)))

    def move_pods(self):
        """Stop the job, and resume it on other nodes, maybe while its pods are being deleted."""
        if not self._is_stopped():
            self.cluster.edit(lambda spec: spec.update(suspend=True))
            self._choose(self.settle, self.kill)()
        if self._chance(0.5):
            self.cluster.complete_deletions()
        if self._is_stopped():
            for part in ("coordinator", "workers"):
                self.spec[part]["template"]["spec"]["nodeSelector"]["pool"] = str(len(self.steps))
            self.cluster.edit(lambda spec: spec.update(suspend=self._chance(0.2)))

    def _is_stopped(self):
        """Return whether the CRD lets the pods be changed."""
        status = self.cluster.status
        return status.start_time is None or is_finished(status) or is_true(status, "Suspended")

    def continue_job(self):
        if is_finished(self.cluster.status):
            field = "rounds" if self.cluster.status.phase == "Succeeded" else "resumeCount"
            self.cluster.edit(lambda spec: spec.update({field: spec.get(field, 0) + 1}))

    def change_max_restarts(self):
        restarts = self._choose(0, 1, 2, 4)
        self.cluster.edit(lambda spec: spec["workers"].update(maxRestartsPerWorker=restarts))

    def spoil_spec(self):
        """Make an edit that the validators, the operator's settings or the API server refuse."""
        mistake = self._choose("invalid", "forbidden", "typo")
        if mistake == "typo" and self._is_stopped():
            part = self._choose("coordinator", "workers")
            self.cluster.edit(lambda spec: spec[part]["template"]["spec"].update(typo=1))
        elif mistake == "forbidden":
            self.cluster.edit(lambda spec: spec["workers"].update(data=[FORBIDDEN_DATA]))
        else:
            self.cluster.edit(lambda spec: spec["quorum"].update(minWorkers=900))

    def repair_spec(self):
        for part in ("coordinator", "workers"):
            self.spec[part]["template"]["spec"].pop("typo", None)
        self.spec["workers"]["data"] = []
        self.cluster.edit(lambda spec: spec["quorum"].update(minWorkers=1))

    def undo_refused_edit(self):
        before = copy.deepcopy(self.spec)
        self.spec["rounds"] += 3
        self.cluster.edit(lambda spec: spec["quorum"].update(minWorkers=900))
        self.reconcile()
        self.cluster.edit(lambda spec: spec.update(before))

    # -- time and the operator ---------------------------------------------------------------------

    def pass_time(self):
        self.cluster.now += timedelta(seconds=self._choose(1, 5, 15, 31, 31, 61, 120, 700, 2000))

    def poll(self):
        progress = self.cluster.progress(
            phase=self._choose("Starting", "Running", "Running", "Degraded", "Succeeded", "Failed"),
            quorum_met=self._chance(0.5),
            round=self.random.randint(0, 5),
            registered=self.random.randint(0, 5),
            missing=[{"workers": "worker-0", "reason": "it has not connected yet"}],
            metrics={"accuracy": 0.5},
        )
        if self.cluster.status.coordinator.started:
            self.operator.receive(progress)

    def reconcile(self):
        self.operator.reconcile()

    def settle(self):
        self.operator.settle()
        self._check_settled()

    def kill(self):
        try:
            self.operator.reconcile(kill_after=self._choose(1, 1, 2, 3, 4, 6))
        except KilledError:
            self.operator = Operator(self.cluster)

    def delay_watch(self):
        self.operator.delay_watch()

    def settle_alike_after_a_kill(self):
        undisturbed = self._copy_cluster()
        Operator(undisturbed).settle()
        killed = self._copy_cluster()
        with suppress(KilledError):
            Operator(killed).reconcile(kill_after=self.random.randint(1, 8))
        Operator(killed).settle()
        assert killed.status == undisturbed.status
        assert killed.objects == undisturbed.objects
        assert killed.secrets.keys() == undisturbed.secrets.keys()
        assert _without_uids(killed.pods) == _without_uids(undisturbed.pods)

    def _copy_cluster(self):
        # Settings and statuses never change, and take long to copy.
        shared = (self.cluster.settings, *self.cluster.statuses)
        return copy.deepcopy(self.cluster, {id(value): value for value in shared})

    def scale_during_reconcile(self):
        before = len(self.cluster.statuses)
        try:
            self.operator.reconcile(after_read=self.scale)
        except ConflictError:
            assert len(self.cluster.statuses) == before

    # -- what must be true after every step --------------------------------------------------------

    def _check_counts(self):
        status = self.cluster.status
        truth = self.cluster.truth
        assert status.restarts <= truth.failures
        workers = sum(entry.disruptions for entry in status.worker_indexes)
        assert status.coordinator.disruptions + workers <= truth.disruptions

    def _check_failure(self):
        """A job fails only for a real reason."""
        failed = condition(self.cluster.status, "Failed")
        failures = self.cluster.truth.failures
        match failed and failed.reason:
            case EndReason.COORDINATOR_FAILED:
                status = self.cluster.status
                was_unavailable = status.quorum.lost_since and not status.coordinator.ready
                assert was_unavailable or failures > self.spec["coordinator"]["maxRestarts"]
            case EndReason.QUORUM_UNREACHABLE:
                assert failures > 0, "disruptions use up no restarts"
            case EndReason.STARTUP_DEADLINE_EXCEEDED:
                assert self.spec["startupDeadlineSeconds"]
            case EndReason.DEADLINE_EXCEEDED:
                assert "activeDeadlineSeconds" in self.spec
            case EndReason.QUORUM_LOST:
                has_limit = self.spec["quorum"]["lossGracePeriodSeconds"]
                assert EndReason.QUORUM_LOST in self.results or has_limit

    # -- what must be true whenever the operator has nothing left to do ----------------------------

    def _live_pods(self):
        pods = self.cluster.pods.values()
        return [
            pod for pod in pods if _phase(pod) in {"Pending", "Running"} and not _is_deleted(pod)
        ]

    def _check_settled(self):
        cluster = self.cluster
        status = cluster.status
        if cluster.has_expired:
            return
        assert status.observed_generation == cluster.job["metadata"]["generation"]
        self._check_objects(status)
        assert set(cluster.secrets) <= {secret_of(pod) for pod in cluster.pods.values()}
        for pod in self._live_pods():
            assert cluster.secrets[secret_of(pod)]["stringData"] == {"key": cluster.authority}
        if is_finished(status):
            self._check_delivery(status)
            return

        assert is_true(status, "Accepted") is not is_spoiled(self.spec)
        if status.start_time is None:
            assert is_spoiled(self.spec) or self.spec["suspend"]
            assert cluster.pods == {}
            return
        assert (status.phase == "Suspended") is cluster.should_be_suspended
        if cluster.should_be_suspended:
            assert self._live_pods() == [], "a suspended job has no pods"
            return
        if self.has_queue and status.phase == "Queued":
            assert self._live_pods() == [], "a job that waits for Kueue has no pods"
            return
        assert bool(cluster.kueue.admitted) is self.has_queue
        assert status.quorum.required == self._quorum()
        for pod in self._live_pods():
            assert cluster.is_current(pod), "pods of earlier attempts are deleted"
            if _index(pod) is None:
                self._check_job_input(
                    json.loads(pod["metadata"]["annotations"][JOB_INPUT_ANNOTATION])
                )
            else:
                assert _index(pod) in self._worker_indexes()

    def _quorum(self):
        spec = self.cluster.accepted
        return math.ceil(spec["workers"]["replicas"] * spec["quorum"]["percent"] / 100)

    def _worker_indexes(self):
        workers = self.cluster.accepted["workers"]
        return set(range(len(workers["sites"]), workers["replicas"]))

    def _check_job_input(self, job_input):
        accepted = self.cluster.accepted
        spec = job_input["spec"]
        assert spec["rounds"] == accepted["rounds"]
        assert spec["workers"]["replicas"] == accepted["workers"]["replicas"]
        assert "minWorkers" not in spec.get("quorum", {})
        for site in spec["workers"].get("sites", ()):
            versions = (accepted["workers"]["sites"][0], self.spec["workers"]["sites"][0])
            is_suspended = any(version.get("suspended") for version in versions)
            assert site.get("suspended", False) is is_suspended

    def _check_objects(self, status):
        cluster = self.cluster
        children = {
            key: child
            for key, child in cluster.objects.items()
            if key[0] not in {"PersistentVolumeClaim", "Workload"}
        }
        is_running = not is_finished(status) and not cluster.should_be_suspended
        expected = Counter()
        if status.start_time is not None:
            expected = Counter(Service=1, NetworkPolicy=2)
            expected["PodDisruptionBudget"] = int(is_running and status.phase != "Queued")
            expected["PodGroup"] = int(is_running and status.gang_scheduler is not None)
        # After the end, an edit is only judged if it continues the job. The policies of a job that
        # is forbidden are left as they are.
        if is_finished(status) and json.loads(status.accepted_spec)["workers"].get("data"):
            children = {key: child for key, child in children.items() if key[0] != "NetworkPolicy"}
            del expected["NetworkPolicy"]
        assert Counter(kind for kind, _ in children) == expected

        self._remember_policies()
        for (kind, name), child in children.items():
            assert child["metadata"]["labels"]["app.kubernetes.io/name"] == "fedcore"
            spec = child["spec"]
            match kind:
                case "Service":
                    assert spec["selector"] == {
                        "fedcore.dev/job": "mnist",
                        "fedcore.dev/role": "coordinator",
                        "fedcore.dev/attempt": str(status.coordinator.attempt),
                    }
                case "NetworkPolicy":
                    assert spec == cluster.original_policies[name]
                case "PodDisruptionBudget":
                    one_can_go = len(self._worker_indexes()) - 1
                    assert spec["minAvailable"] == max(0, min(self._quorum(), one_can_go))
                case "PodGroup":
                    sites = len(cluster.accepted["workers"]["sites"])
                    assert spec["minMember"] == max(1, self._quorum() - sites)

    def _check_delivery(self, status):
        cluster = self.cluster
        delivering = [
            pod["metadata"]["name"]
            for pod in self._live_pods()
            if "FEDCORE_DELIVERY_SECONDS" in json.dumps(pod["spec"])
        ]
        if status.delivery is None or not status.delivery.serving:
            assert delivering == []
            return
        assert status.phase == "Succeeded"
        assert status.checkpoint_claim
        assert not self.spec["suspend"]
        assert not cluster.absent_sites
        assert set(delivering) <= {status.coordinator.pod_name}
        is_held_up = self.operator.create_failures or any(map(_is_deleted, cluster.pods.values()))
        assert status.coordinator.pod_name in cluster.pods or is_held_up

    # -- what must be true in the end --------------------------------------------------------------

    def _converge(self):
        """Let a healthy cluster come to rest, and check that no pod is missing or left over."""
        cluster = self.cluster
        self.steps.append("converge")
        cluster.quota_exceeded = False
        for _ in range(12):
            before = (copy.deepcopy(cluster.pods), cluster.status.phase)
            self.operator.settle()
            cluster.complete_deletions()
            self.operator.settle()
            self.admit()
            cluster.start_all()
            self.operator.settle()
            if cluster.has_expired:
                return "expired"
            if before == (cluster.pods, cluster.status.phase) and not self._seconds_to_wait():
                break
            cluster.now += timedelta(seconds=self._seconds_to_wait())
        else:
            raise AssertionError("the cluster never comes to rest")
        self._check_settled()

        status = cluster.status
        needs_quota = self.has_queue and status.phase in {"Starting", "Running", "Degraded"}
        assert len(cluster.kueue.workloads) == needs_quota, "no quota stays taken"
        if is_finished(status):
            self._check_cleanup(status)
            return "ended"
        if status.start_time is None or cluster.should_be_suspended:
            assert (status.workers.active, status.coordinator.ready) == (0, False)
            return "not started" if status.start_time is None else "suspended"
        self._check_running(status)
        return "running with a refused edit" if is_spoiled(self.spec) else "running"

    def _seconds_to_wait(self):
        """Return the seconds until the last backoff or grace period is over; 0 if none is left."""
        status = self.cluster.status
        times = [self.cluster.now]
        times += [
            failure.at + timedelta(seconds=30) for failure in self.operator.create_failures.values()
        ]
        if is_finished(status):
            times.append(status.completion_time + timedelta(seconds=15))
        else:
            times += [entry.not_before for entry in (status.coordinator, *status.worker_indexes)]
            if status.ending is not None:
                times.append(self.cluster.now + timedelta(seconds=120))
        return (max(filter(None, times)) - self.cluster.now).total_seconds()

    def _check_cleanup(self, status):
        left = list(self.cluster.pods.values())
        if status.delivery is not None and status.delivery.serving:
            left = [pod for pod in left if pod["metadata"]["name"] != status.coordinator.pod_name]
        match self.spec["cleanPodPolicy"]:
            case "All":
                assert left == []
            case "Running":
                assert {_phase(pod) for pod in left} <= {"Failed", "Succeeded"}

    def _check_running(self, status):
        cluster = self.cluster
        given_up = {entry.index for entry in status.worker_indexes if entry.gave_up}
        # A worker that its coordinator has told to stop is not replaced.
        stopped = {
            _index(pod)
            for pod in cluster.pods_of("worker")
            if cluster.is_current(pod) and '"stopped' in str(pod["status"])
        }
        workers = self._worker_indexes() - given_up - stopped
        live = self._live_pods()
        assert Counter(map(_index, live)) == Counter([None, *workers])
        pool = cluster.accepted["workers"]["template"]["spec"]["nodeSelector"]["pool"]
        assert {(_phase(pod), _version(pod)) for pod in live} == {
            ("Running", (pool, cluster.authority))
        }
        assert max(Counter(map(_index, cluster.pods.values())).values()) <= 2, "one old log is kept"

        # The status agrees with the pods.
        (coordinator,) = (pod for pod in live if _index(pod) is None)
        assert status.coordinator.pod_name == coordinator["metadata"]["name"]
        assert status.coordinator.ready
        assert status.workers.desired == cluster.accepted["workers"]["replicas"]
        assert status.workers.active == len(workers)
        sites = len(cluster.accepted["workers"]["sites"])
        assert len(workers) <= status.workers.ready <= len(workers) + sites


WEIGHTS = {
    History.start_pod: 2,
    History.start_all: 8,
    History.exit_worker: 3,
    History.restart_worker: 1,
    History.crash_coordinator: 2,
    History.end_run: 2,
    History.lose_quorum: 0.5,
    History.evict_pod: 2,
    History.delete_pod: 2,
    History.lose_node: 2,
    History.complete_deletion: 2,
    History.complete_deletions: 2,
    History.crash_on_bad_node: 2,
    History.admit: 6,
    History.preempt: 3,
    History.move_site: 1,
    History.change_quota: 1,
    History.delete_child: 2,
    History.alter_child: 3,
    History.replace_authority: 2,
    History.scale: 3,
    History.suspend_or_resume: 2,
    History.suspend_site: 2,
    History.move_pods: 3,
    History.continue_job: 6,
    History.change_max_restarts: 1,
    History.spoil_spec: 3,
    History.repair_spec: 4,
    History.undo_refused_edit: 1,
    History.pass_time: 6,
    History.poll: 3,
    History.delay_watch: 1,
    History.settle_alike_after_a_kill: 0.5,
    History.scale_during_reconcile: 1,
}
"""How often each step is drawn."""


def play(seed):
    """Play the history of a seed, and return the state in which it has come to rest."""
    history = History(seed)
    try:
        return history.play()
    except Exception as error:
        error.add_note("\n".join([f"python -m tests.operator.histories {seed}", *history.steps]))
        raise


def main(start, stop=None):
    """Play one seed or a range, and return the exit code."""
    outcomes = Counter()
    for seed in range(start, start + 1 if stop is None else stop):
        try:
            outcomes[play(seed)] += 1
        except Exception as error:
            outcomes["wrong"] += 1
            if stop is None:
                raise
            place = traceback.extract_tb(error.__traceback__)[-1]
            print(f"seed {seed}: {error!r:.100} in {place.name}: {place.line}")
    print(", ".join(f"{number} {outcome}" for outcome, number in outcomes.most_common()))
    return int("wrong" in outcomes)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
