"""What a job's Workloads say."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore_operator.resources.workload import ClusterObject

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore_operator.resources.metadata import Manifest


@dataclass(frozen=True, slots=True)
class KueueWorkload:
    """A Workload as the API server stores it."""

    raw: Manifest

    @property
    def status(self) -> Manifest:
        """Its status, which is empty at first."""
        return self.raw.get("status") or {}

    def condition(self, kind: str) -> Manifest:
        """Return a condition; empty if it was never set."""
        return next(
            (item for item in self.status.get("conditions", ()) if item["type"] == kind), {}
        )

    def is_true(self, kind: str) -> bool:
        """Return whether a condition is True."""
        return self.condition(kind).get("status") == "True"

    @property
    def assignments(self) -> list[Manifest]:
        """The flavors and quota of each pod set; none while it holds no quota."""
        admission = self.status.get("admission") or {}
        return list(admission.get("podSetAssignments", ()))

    @property
    def is_admitted(self) -> bool:
        """Whether its pods may run. An evicted one stays ``Admitted`` until they have gone."""
        is_over = self.is_true("Evicted") or self.is_true("Finished")
        return self.is_true("Admitted") and not is_over

    @property
    def is_inadmissible(self) -> bool:
        """Whether waiting cannot help: it is deactivated, or its queue is missing or closed."""
        is_active = self.raw["spec"].get("active", True)
        return not is_active or self.condition("QuotaReserved").get("reason") == "Inadmissible"

    @property
    def flavors(self) -> list[ClusterObject]:
        """The flavors of all its pod sets."""
        return [flavor for assignment in self.assignments for flavor in flavors_of(assignment)]

    @property
    def why_waiting(self) -> str:
        """Kueue's own words on why it is not admitted."""
        parts = []
        if self.is_true("Evicted"):
            parts.append(self.condition("Evicted")["message"])
        if not self.is_true("QuotaReserved"):
            parts.append(self.condition("QuotaReserved").get("message"))
        parts += [
            f"the admission check {check['name']} is {check['state']}"
            for check in self.status.get("admissionChecks", ())
            if check["state"] != "Ready"
        ]
        return "; ".join(dict.fromkeys(filter(None, parts))) or "Kueue has yet to consider it"


def flavors_of(assignment: Manifest) -> list[ClusterObject]:
    """Return the flavors that Kueue has assigned to a pod set."""
    names = set(assignment.get("flavors", {}).values())
    return [ClusterObject("ResourceFlavor", name) for name in sorted(names)]


def find_workloads(objects: Iterable[Manifest]) -> dict[str, KueueWorkload]:
    """Return the Workloads among a job's objects by name, except those that are being deleted."""
    return {
        raw["metadata"]["name"]: KueueWorkload(raw)
        for raw in objects
        if raw["kind"] == "Workload" and "deletionTimestamp" not in raw["metadata"]
    }
