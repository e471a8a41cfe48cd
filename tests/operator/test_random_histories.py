"""Random histories of a cluster, in which the operator's invariants must hold although it may be
killed after any write.

FEDCORE_HYPOTHESIS_EXAMPLES sets the number of histories.
"""

from __future__ import annotations

import copy
import json
import os
from contextlib import suppress
from datetime import timedelta

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from fedcore.protocol.reasons import EndReason
from fedcore.spec import Quorum
from fedcore.spec.quorum import required
from fedcore_operator.api.conditions import condition, is_finished
from fedcore_operator.api.names import INDEX_LABEL
from support.cluster_model import Cluster, ConflictError, KilledError, Operator
from support.operator_objects import GANG_SETTINGS, SETTINGS

NUMBERS = st.integers(0, 30)
EXIT_CODES = st.sampled_from([0, 1, 1, 1, 2, 3, 4, 137])
EXIT_REASONS = st.sampled_from(["", "stopped", "left", "retired", "name_in_use", "crashed"])
RESULTS = st.sampled_from(
    [
        EndReason.COMPLETED,
        EndReason.QUORUM_LOST,
        EndReason.CHECKPOINT_FAILED,
        EndReason.INTERNAL_ERROR,
    ]
)
PHASES = st.sampled_from(
    ["Starting", "Running", "Running", "Running", "Degraded", "Succeeded", "Failed"]
)
REACTIONS = st.sampled_from(["none", "settle", "settle", "reconcile", 1, 2, 3, 4])
"""What the operator does after an event: nothing, reconcile until it settles, reconcile once, or be
killed after this many writes."""
SECONDS = st.sampled_from([0, 1, 5, 5, 15, 31, 31, 61, 120, 700, 2000])


def without_uids(pods):
    """Return pods without their uids, which depend on the order of earlier writes."""
    return {name: {**pod, "metadata": {**pod["metadata"], "uid": ""}} for name, pod in pods.items()}


class OperatorHistory(RuleBasedStateMachine):
    """One job.

    The rules are events in the cluster, changes by the user, and complete or interrupted
    reconciles.
    """

    @initialize(
        replicas=st.integers(1, 4),
        percent=st.sampled_from([1, 50, 75, 100]),
        restarts=st.integers(0, 2),
        volume=st.booleans(),
        tls=st.booleans(),
        startup_deadline=st.sampled_from([0, 1800]),
        active_deadline=st.sampled_from([None, None, 5000]),
        loss_grace=st.sampled_from([0, 100]),
        policy=st.sampled_from(["Running", "All", "None"]),
        ttl=st.sampled_from([None, 0, 100]),
        started=st.sampled_from([True, True, True, False]),
        site=st.sampled_from(["", "", "present", "away at the end"]),
        gang=st.booleans(),
    )
    def create_job(
        self,
        replicas,
        percent,
        restarts,
        volume,
        tls,
        startup_deadline,
        active_deadline,
        loss_grace,
        policy,
        ttl,
        started,
        site,
        gang,
    ):
        spec = {
            "rounds": 5,
            "task": {"entrypoint": "a:b"},
            "workers": {"replicas": replicas, "maxRestartsPerWorker": restarts},
            "coordinator": {
                "maxRestarts": restarts,
                "checkpoint": {} if volume else {"ephemeral": True},
            },
            "quorum": {"percent": percent, "lossGracePeriodSeconds": loss_grace},
            "startupDeadlineSeconds": startup_deadline,
            "security": {"tls": tls},
            "cleanPodPolicy": policy,
        }
        if active_deadline is not None:
            spec["activeDeadlineSeconds"] = active_deadline
        if ttl is not None:
            spec["ttlSecondsAfterFinished"] = ttl
        if site:
            spec["workers"] |= {
                "replicas": replicas + 1,
                "sites": [{"name": "bank", "indexes": "0", "publicKey": f"ed25519:{'a' * 43}="}],
            }
            spec["security"]["secureAggregation"] = {"mode": "off"}
        self.cluster = Cluster(spec)
        self.cluster.settings = GANG_SETTINGS if gang else SETTINGS
        self.operator = Operator(self.cluster)
        self.results: set[EndReason] = set()
        if started:
            self.operator.settle()
            self.start_all("settle")
            self.start_all("settle")  # the coordinator of a job that was queued
        if started and site == "away at the end":
            self.end_run(EndReason.COMPLETED, 0, True, "settle")

    # -- the cluster -------------------------------------------------------------------------------

    def _pick(self, number, phases, *, deleting=None):
        pods = [pod for pod in self.cluster.pods.values() if pod["status"]["phase"] in phases]
        if deleting is not None:
            pods = [pod for pod in pods if ("deletionTimestamp" in pod["metadata"]) is deleting]
        return pods[number % len(pods)] if pods else None

    def _react(self, reaction):
        if reaction == "settle":
            self.settle()
        elif reaction == "reconcile":
            self.reconcile()
        elif reaction != "none":
            self.kill_after(reaction)

    def _record_failure(self):
        self.cluster.truth.failures += 1

    def _record_disruption(self):
        self.cluster.truth.disruptions += 1

    @rule(number=NUMBERS, reaction=REACTIONS)
    def start_pod(self, number, reaction):
        pod = self._pick(number, {"Pending"}, deleting=False)
        if pod is not None:
            self.cluster.start_pod(pod)
        self._react(reaction)

    @rule(reaction=REACTIONS)
    def start_all(self, reaction):
        self.cluster.start_all()
        self._react(reaction)

    @rule(number=NUMBERS, code=EXIT_CODES, reason=EXIT_REASONS, reaction=REACTIONS)
    def exit_worker(self, number, code, reason, reaction):
        pods = [
            pod for pod in self.cluster.pods_of("worker") if pod["status"]["phase"] == "Running"
        ]
        if pods:
            message = (
                json.dumps({"schema": 1, "reason": reason, "message": "m"})
                if reason
                else "Traceback ..."
            )
            if code not in {0, 3, 4} and reason != "stopped":
                self._record_failure()
            # A worker that an earlier coordinator stopped counts as disrupted once a later one
            # runs, so this may be either.
            self._record_disruption()
            self.cluster.exit_pod(pods[number % len(pods)], code, message)
        self._react(reaction)

    @rule(number=NUMBERS)
    def restart_worker(self, number):
        """A short cut to workers that have restarted."""
        self.exit_worker(number, 1, "", "settle")
        self.pass_time(61, "settle")
        self.start_all("settle")

    @rule(code=st.sampled_from([0, 1, 1, 2, 137, 143]), locked=st.booleans(), reaction=REACTIONS)
    def crash_coordinator(self, code, locked, reaction):
        pods = [
            pod
            for pod in self.cluster.pods_of("coordinator")
            if pod["status"]["phase"] == "Running"
        ]
        if pods:
            reason = "RunDirectoryLocked" if locked else "InvalidJob"
            message = (
                json.dumps({"schema": 1, "final": False, "reason": reason, "message": "m"})
                if code == 2
                else "Traceback ..."
            )
            if "deletionTimestamp" not in pods[0]["metadata"]:
                self._record_failure()
            self._record_disruption()
            self.cluster.exit_pod(pods[0], code, message)
        self._react(reaction)

    @rule(reason=RESULTS, rarely=NUMBERS, undelivered=st.booleans(), reaction=REACTIONS)
    def end_run(self, reason, rarely, undelivered, reaction):
        pods = [
            pod
            for pod in self.cluster.pods_of("coordinator")
            if pod["status"]["phase"] == "Running"
        ]
        if pods and rarely % 4 == 0:
            rounds = self.cluster.job["spec"]["rounds"]
            result = {
                "schema": 1,
                "final": True,
                "reason": str(reason),
                "message": "m",
                "rounds": rounds,
                "metrics": {"accuracy": 0.9},
            }
            if undelivered and "sites" in self.cluster.job["spec"]["workers"]:
                result["undelivered"] = ["bank"]
            self.results.add(reason)
            self._record_failure()
            self._record_disruption()
            self.cluster.exit_pod(
                pods[-1], 0 if reason is EndReason.COMPLETED else 1, json.dumps(result)
            )
        self._react(reaction)

    @rule(rarely=NUMBERS)
    def lose_quorum(self, rarely):
        for pod in self.cluster.pods_of("worker") if rarely % 4 == 0 else []:
            for container in pod["status"].get("containerStatuses", []):
                container["ready"] = False
        self.reconcile()
        self.pass_time(161, "settle")

    @rule(number=NUMBERS, reaction=REACTIONS)
    def evict_pod(self, number, reaction):
        pod = self._pick(number, {"Pending", "Running"})
        if pod is not None:
            self._record_disruption()
            self.cluster.evict_pod(pod)
        self._react(reaction)

    @rule(number=NUMBERS, reaction=REACTIONS)
    def delete_pod(self, number, reaction):
        pod = self._pick(number, {"Pending", "Running", "Failed", "Succeeded"}, deleting=False)
        if pod is not None:
            self._record_disruption()
            self.cluster.delete_pod(pod["metadata"]["name"], pod["metadata"]["uid"])
        self._react(reaction)

    @rule(number=NUMBERS, reaction=REACTIONS)
    def lose_node(self, number, reaction):
        pod = self._pick(number, {"Running"}, deleting=False)
        if pod is not None:
            self._record_disruption()
            self.cluster.lose_node(pod)
        self._react(reaction)

    @rule(number=NUMBERS, reaction=REACTIONS)
    def complete_deletion(self, number, reaction):
        pod = self._pick(number, {"Pending", "Running", "Failed", "Succeeded"}, deleting=True)
        if pod is not None:
            self.cluster.remove_pod(pod)
        self._react(reaction)

    @precondition(lambda self: self.cluster.status.delivery is not None)
    @rule(away=st.booleans(), reaction=REACTIONS)
    def site_leaves_or_returns(self, away, reaction):
        self.cluster.absent_sites = frozenset({"bank"} if away else ())
        self._react(reaction)

    @rule(exceeded=st.booleans())
    def change_quota(self, exceeded):
        self.cluster.quota_exceeded = exceeded

    # -- the user ----------------------------------------------------------------------------------

    @rule(replicas=st.integers(1, 5), reaction=REACTIONS)
    def scale(self, replicas, reaction):
        self.cluster.edit(lambda spec: spec["workers"].update(replicas=replicas))
        self._react(reaction)

    @rule(suspend=st.booleans(), reaction=REACTIONS)
    def suspend_or_resume(self, suspend, reaction):
        if self.cluster.job["spec"].get("suspend", False) != suspend:
            self.cluster.edit(lambda spec: spec.update(suspend=suspend))
        self._react(reaction)

    @rule(deleted=st.booleans(), reaction=REACTIONS)
    def suspend_and_resume(self, deleted, reaction):
        """Resume after the pods were deleted, or while they are being deleted."""
        if not self.cluster.job["spec"].get("suspend", False):
            self.cluster.edit(lambda spec: spec.update(suspend=True))
            self.settle()
            for pod in [
                pod
                for pod in self.cluster.pods.values()
                if deleted and "deletionTimestamp" in pod["metadata"]
            ]:
                self.cluster.remove_pod(pod)
            self.cluster.edit(lambda spec: spec.update(suspend=False))
        self._react(reaction)

    @precondition(lambda self: is_finished(self.cluster.status))
    @rule(reaction=REACTIONS)
    def continue_job(self, reaction):
        field = "rounds" if self.cluster.status.phase == "Succeeded" else "resumeCount"
        self.cluster.edit(lambda spec: spec.update({field: spec.get(field, 0) + 1}))
        self._react(reaction)

    @rule(restarts=st.integers(0, 4), reaction=REACTIONS)
    def change_max_restarts(self, restarts, reaction):
        self.cluster.edit(lambda spec: spec["workers"].update(maxRestartsPerWorker=restarts))
        self._react(reaction)

    @rule()
    def break_and_repair_spec(self):
        self.cluster.edit(lambda spec: spec["quorum"].update(minWorkers=900))
        self.reconcile()
        self.cluster.edit(lambda spec: spec["quorum"].update(minWorkers=1))

    # -- time and the operator ---------------------------------------------------------------------

    @rule(seconds=SECONDS, reaction=REACTIONS)
    def pass_time(self, seconds, reaction):
        self.cluster.now += timedelta(seconds=seconds)
        self._react(reaction)

    @rule(
        phase=PHASES,
        quorum_met=st.booleans(),
        number=st.integers(0, 5),
        registered=st.integers(0, 5),
        reaction=REACTIONS,
    )
    def poll(self, phase, quorum_met, number, registered, reaction):
        missing = [{"workers": "worker-0", "reason": "it has not connected yet"}]
        fields = {
            "phase": phase,
            "quorum_met": quorum_met,
            "round": number,
            "registered": registered,
            "missing": missing,
        }
        if self.cluster.status.coordinator.started:
            self.operator.receive(self.cluster.progress(**fields, metrics={"accuracy": 0.5}))
        self._react(reaction)

    @rule()
    def reconcile(self):
        self.operator.reconcile()

    @rule(writes=st.integers(1, 6))
    def kill_after(self, writes):
        try:
            self.operator.reconcile(kill_after=writes)
        except KilledError:
            self.operator = Operator(self.cluster)

    @rule()
    def delay_watch(self):
        self.operator.delay_watch()

    @rule(writes=st.integers(1, 8))
    def settles_alike_after_a_kill(self, writes):
        undisturbed, killed = copy.deepcopy(self.cluster), copy.deepcopy(self.cluster)
        Operator(undisturbed).settle()
        with suppress(KilledError):
            Operator(killed).reconcile(kill_after=writes)
        Operator(killed).settle()
        assert killed.status == undisturbed.status
        assert killed.objects == undisturbed.objects
        assert without_uids(killed.pods) == without_uids(undisturbed.pods)

    @rule(replicas=st.integers(1, 5))
    def scale_during_reconcile(self, replicas):
        before = len(self.cluster.statuses)
        try:
            self.operator.reconcile(
                after_read=lambda: self.cluster.edit(
                    lambda spec: spec["workers"].update(replicas=replicas)
                )
            )
        except ConflictError:
            assert len(self.cluster.statuses) == before

    @rule()
    def settle(self):
        self.operator.settle()
        self._check_settled()

    @precondition(lambda self: is_finished(self.cluster.status))
    @rule()
    def clean_up(self):
        self.cluster.now += timedelta(seconds=200)
        self.operator.settle()
        if not is_finished(self.cluster.status):  # it was continued
            return
        left = [
            pod for pod in self.cluster.pods.values() if "deletionTimestamp" not in pod["metadata"]
        ]
        if (status := self.cluster.status).delivery is not None and status.delivery.serving:
            left = [pod for pod in left if pod["metadata"]["name"] != status.coordinator.pod_name]
        match self.cluster.job["spec"]["cleanPodPolicy"]:
            case "All":
                assert left == []
            case "Running":
                assert {pod["status"]["phase"] for pod in left} <= {"Failed", "Succeeded"}

    # -- invariants --------------------------------------------------------------------------------

    def _check_delivery(self, active):
        cluster, status, spec = self.cluster, self.cluster.status, self.cluster.job["spec"]
        delivering = [
            pod["metadata"]["name"]
            for pod in active
            if "FEDCORE_DELIVERY_SECONDS" in json.dumps(pod["spec"])
        ]
        if status.delivery is None or not status.delivery.serving:
            assert delivering == []
            return
        assert status.phase == "Succeeded"
        assert status.checkpoint_claim
        assert not spec.get("suspend")
        assert not cluster.absent_sites
        assert set(delivering) <= {status.coordinator.pod_name}
        assert (
            status.coordinator.pod_name in cluster.pods
            or self.operator.create_failures
            or cluster.has_expired
        )

    def _check_settled(self):
        cluster, status, spec = self.cluster, self.cluster.status, self.cluster.job["spec"]
        active = [
            pod
            for pod in cluster.pods.values()
            if pod["status"]["phase"] in {"Pending", "Running"}
            and "deletionTimestamp" not in pod["metadata"]
        ]
        if is_finished(status):
            self._check_delivery(active)
            return
        if spec.get("suspend"):
            assert active == [], "a suspended job has no pods"
            return
        assert all(cluster.is_current(pod) for pod in active), (
            "pods of earlier attempts are deleted"
        )
        indexes = [
            int(pod["metadata"]["labels"][INDEX_LABEL])
            for pod in active
            if INDEX_LABEL in pod["metadata"]["labels"]
        ]
        assert len(indexes) == len(set(indexes))
        assert all(index < spec["workers"]["replicas"] for index in indexes)
        for pod in active:
            if INDEX_LABEL not in pod["metadata"]["labels"]:
                job_input = json.loads(pod["metadata"]["annotations"]["fedcore.dev/job-input"])
                assert job_input["generation"] == cluster.job["metadata"]["generation"]
                assert job_input["spec"]["workers"]["replicas"] == spec["workers"]["replicas"]

    @invariant()
    def only_real_failures_and_disruptions_are_counted(self):
        if not hasattr(self, "cluster"):
            return
        status, truth = self.cluster.status, self.cluster.truth
        assert status.restarts <= truth.failures
        assert (
            status.coordinator.disruptions
            + sum(entry.disruptions for entry in status.worker_indexes)
            <= truth.disruptions
        )

    @invariant()
    def a_job_fails_only_for_a_real_reason(self):
        if not hasattr(self, "cluster"):
            return
        status, truth, spec = self.cluster.status, self.cluster.truth, self.cluster.job["spec"]
        failed = condition(status, "Failed")
        if failed is None:
            return
        match failed.reason:
            case EndReason.COORDINATOR_FAILED:
                was_unavailable = status.quorum.lost_since and not status.coordinator.ready
                assert was_unavailable or truth.failures > spec["coordinator"]["maxRestarts"], (
                    "disruptions use up no restarts"
                )
            case EndReason.QUORUM_UNREACHABLE:
                assert truth.failures > 0, "disruptions use up no restarts"
            case EndReason.STARTUP_DEADLINE_EXCEEDED:
                assert spec["startupDeadlineSeconds"]
            case EndReason.DEADLINE_EXCEEDED:
                assert "activeDeadlineSeconds" in spec
            case EndReason.QUORUM_LOST:
                assert (
                    EndReason.QUORUM_LOST in self.results
                    or spec["quorum"]["lossGracePeriodSeconds"]
                )

    @invariant()
    def the_quorum_follows_the_spec(self):
        if not hasattr(self, "cluster"):
            return
        status = self.cluster.status
        if status.quorum.required and not is_finished(status):
            quorum = Quorum(percent=self.cluster.job["spec"]["quorum"]["percent"])
            assert status.quorum.required == required(
                quorum, status.workers.desired
            ) or status.phase in {"Suspended", "Pending"}


TestOperatorHistory = pytest.mark.slow(OperatorHistory.TestCase)
TestOperatorHistory.settings = settings(
    max_examples=int(os.environ.get("FEDCORE_HYPOTHESIS_EXAMPLES", "150")),
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
