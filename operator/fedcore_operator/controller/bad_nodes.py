"""Nodes on which a job's pods have failed: remember them, avoid them, and name the worst.

A node with a broken GPU is Ready, and after a failure it is also the emptiest, so the scheduler
would choose it again. Avoiding it is only a preference, because a volume or a selector may allow no
other node.
"""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING

from fedcore.spec.status import MAX_NODES, JobProblem, NodeFailures
from fedcore.supervision.restart_backoff import Cause
from fedcore_operator.api.conditions import Reason
from fedcore_operator.controller.exit_causes import OUT_OF_MEMORY, OWN_LIMITS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from fedcore.spec import Status
    from fedcore_operator.controller.exit_causes import AttemptEnd
    from fedcore_operator.controller.observation import Observation
    from fedcore_operator.resources.metadata import Manifest

_REJECTIONS = {"Evicted", "UnexpectedAdmissionError"}
"""Disruptions that the node itself causes: it is short of memory or disk, or a device is broken."""
_HIGHEST_WEIGHT = 100


def note_end(status: Status, end: AttemptEnd) -> Status:
    """Return the status with a failure on the attempt's node, if that may be to blame."""
    node = end.exit.node
    reason = end.exit.reason
    has_failed = end.cause is Cause.FAILED or reason in _REJECTIONS
    would_fail_anywhere = reason == OUT_OF_MEMORY or reason in OWN_LIMITS
    if node is None or not has_failed or would_fail_anywhere:
        return status
    entries = {entry.node: entry for entry in status.node_failures}
    earlier = entries.pop(node, NodeFailures(node=node, count=0))
    latest = NodeFailures(node=node, count=earlier.count + 1)
    return status.model_copy(update={"node_failures": (*entries.values(), latest)[-MAX_NODES:]})


def avoid_bad_nodes(pod: Manifest, status: Status, *, is_replacement: bool) -> Manifest:
    """Return a pod that prefers nodes without failures, and else any but the worst one."""
    if not status.node_failures:
        return pod
    pod = deepcopy(pod)
    spec = pod["spec"]
    affinity = spec.get("affinity") or {}
    node_affinity = affinity.get("nodeAffinity") or {}
    field = "preferredDuringSchedulingIgnoredDuringExecution"
    terms = list(node_affinity.get(field) or ())
    terms += [_prefer_others(status.node_failures), _prefer_others([_worst(status)])]
    spec["affinity"] = affinity | {"nodeAffinity": node_affinity | {field: terms}}

    # A preference for spreading weighs as much, and favors the node that was just vacated.
    if is_replacement:
        constraints = spec.get("topologySpreadConstraints") or ()
        spec["topologySpreadConstraints"] = [
            rule for rule in constraints if rule["whenUnsatisfiable"] != "ScheduleAnyway"
        ]
    return pod


def suspect_node(status: Status, observed: Observation) -> Iterator[JobProblem]:
    """Yield a problem if most failures were on one node, although the job uses others too."""
    if not status.node_failures:
        return
    worst = _worst(status)
    total = sum(entry.count for entry in status.node_failures)
    elsewhere = total - worst.count
    uses_others = any(pod.node not in {None, worst.node} for pod in observed.pods.all)
    if uses_others and worst.count > max(1, 2 * elsewhere):
        message = f"{worst.count} of {total} failures were on {worst.node}"
        yield JobProblem(reason=Reason.FAILURES_ON_NODE, message=message)


def _worst(status: Status) -> NodeFailures:
    """Return the node with the most failures; among equals, that with the latest."""
    return max(reversed(status.node_failures), key=lambda entry: entry.count)


def _prefer_others(entries: Iterable[NodeFailures]) -> Manifest:
    # Unlike a label, a field takes only one value for each requirement.
    requirements = [
        {"key": "metadata.name", "operator": "NotIn", "values": [entry.node]} for entry in entries
    ]
    return {"weight": _HIGHEST_WEIGHT, "preference": {"matchFields": requirements}}
