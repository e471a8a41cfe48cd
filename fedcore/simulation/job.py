"""Turn a job into a simulation (``fedcore run --simulate``).

Its workers become clients, which a few processes train.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fedcore.spec.loading import Draft


_WEEK_SECONDS = 604_800
_NO_SPEED = "a simulation does not model speed, so every client does the full work"
_MOVED_FIELDS = {
    "clients": ("workers", "replicas"),
    "clientsPerRound": ("quorum", "workersPerRound"),
}
"""For fields of ``spec.simulation``, the section and the field from which they take their value."""


def simulate(draft: Draft, processes: int) -> None:
    """Rewrite a draft so that its workers become clients of up to ``processes`` worker processes.

    The draft is not validated yet, so any value may have the wrong type. Such a value is left
    for the validation to report.

    Deadlines and policies for slow workers are dropped, because a process's speed depends on its
    number of clients, and all clients are needed.
    """
    spec = draft.data.get("spec") if isinstance(draft.data, dict) else None
    if not isinstance(spec, dict):
        return
    workers = spec.get("workers", {})
    quorum = spec.get("quorum", {})
    workload = spec.get("workload", {})
    are_mappings = all(isinstance(section, dict) for section in (workers, quorum, workload))
    if not are_mappings or "replicas" not in workers:
        return

    evaluators = workers.get("evaluators", 0)  # they remain separate processes
    if not isinstance(evaluators, int):
        evaluators = 0
    # A job that is a simulation already keeps its clients.
    if spec.get("simulation", {}) == {}:
        _turn_workers_into_clients(draft, evaluators)  # sets spec["simulation"]

    trainers = _limit_processes(processes, spec["simulation"])
    spec["workers"] = {**workers, "replicas": trainers + evaluators, "sites": []}
    spec["quorum"] = {"percent": 100, "roundTimeoutSeconds": _WEEK_SECONDS}
    if workload.get("policy") == "balanced":
        print(f"note: {_NO_SPEED}", file=sys.stderr)
        spec["workload"] = {**workload, "policy": "fixed"}


def _turn_workers_into_clients(draft: Draft, evaluators: int) -> None:
    """Fill ``spec.simulation`` with the numbers of workers."""
    spec = draft.data["spec"]
    simulation = {}
    for name, (section, field) in _MOVED_FIELDS.items():
        if field in spec.get(section, {}):
            simulation[name] = spec[section][field]
        # An error in the value then points to the line that the user wrote.
        draft.locations["spec", "simulation", name] = draft.location(("spec", section, field))
    if evaluators and isinstance(simulation["clients"], int):
        simulation["clients"] -= evaluators
    spec["simulation"] = simulation


def _limit_processes(processes: int, simulation: Any) -> int:
    """Return at most as many processes as a round has clients."""
    if isinstance(simulation, dict):
        for name in _MOVED_FIELDS:
            clients = simulation.get(name)
            if isinstance(clients, int) and clients > 0:
                processes = min(processes, clients)
    return processes
