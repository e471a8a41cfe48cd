"""Kueue's part in the cluster model. tests/e2e/test_kueue.py has the real one."""

from __future__ import annotations

from datetime import timedelta

from fedcore.spec.times import parse_time
from fedcore_operator.api.conditions import is_finished
from fedcore_operator.api.kueue import QUEUE_LABEL

FLAVORS = ("spot", "on-demand")


def _condition(kind, reason):
    return {"type": kind, "status": "True", "reason": reason, "message": f"it is {reason}"}


def _is_true(workload, kind):
    conditions = workload.get("status", {}).get("conditions", [])
    return any(item["type"] == kind and item["status"] == "True" for item in conditions)


def _flavor(name):
    toleration = {"key": "capacity", "value": name}
    return {"spec": {"nodeLabels": {"capacity": name}, "tolerations": [toleration]}}


class Kueue:
    """Admits and evicts Workloads when it is told to, and checks that pods have quota."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.objects = {("ResourceFlavor", name): _flavor(name) for name in FLAVORS}
        self.objects["WorkloadPriorityClass", "urgent"] = {"value": 100}
        self._pods = {}
        """The names of the pods that were created under each Workload's latest admission."""

    @property
    def workloads(self):
        return [child for (kind, _), child in self._cluster.objects.items() if kind == "Workload"]

    @property
    def holding_quota(self):
        return [
            workload for workload in self.workloads if "admission" in workload.get("status", {})
        ]

    @property
    def admitted(self):
        return [workload for workload in self.holding_quota if not _is_true(workload, "Evicted")]

    def admit(self, flavor="spot", **assignment):
        for workload in self.workloads:
            if workload in self.holding_quota:
                continue
            assignments = [
                {"name": pod_set["name"], "flavors": {"cpu": flavor}, **assignment}
                for pod_set in workload["spec"]["podSets"]
            ]
            workload["status"] = {
                "admission": {"clusterQueue": "all", "podSetAssignments": assignments},
                "conditions": [_condition(kind, kind) for kind in ("QuotaReserved", "Admitted")],
            }
            self._pods[workload["metadata"]["name"]] = set()

    def evict(self, reason="Preempted"):
        for workload in self.admitted:
            workload["status"]["conditions"].append(_condition("Evicted", reason))

    def check_new_pod(self, pod):
        status = self._cluster.status
        assert QUEUE_LABEL not in pod["metadata"]["labels"]
        if status.queue is None or is_finished(status):
            return
        workload = self._cluster.objects["Workload", status.workload.name]
        assert workload in self.admitted, "no pod starts without admission"
        flavor = workload["status"]["admission"]["podSetAssignments"][0]["flavors"]["cpu"]
        assert pod["spec"]["nodeSelector"]["capacity"] == flavor
        assert {"key": "capacity", "value": flavor} in pod["spec"]["tolerations"]
        self._pods[status.workload.name].add(pod["metadata"]["name"])
        processes = {name.rpartition("-")[0] for name in self._pods[status.workload.name]}
        assert len(processes) <= sum(pod_set["count"] for pod_set in workload["spec"]["podSets"])

    def check_release(self, name):
        for pod_name in self._pods.get(name, set()) & self._cluster.pods.keys():
            pod = self._cluster.pods[pod_name]
            deadline = pod["metadata"].get("deletionTimestamp")
            is_lost = deadline and self._cluster.now >= parse_time(deadline) + timedelta(seconds=30)
            has_ended = pod["status"]["phase"] in {"Failed", "Succeeded"}
            assert has_ended or is_lost, f"{pod_name} still needs its quota"
