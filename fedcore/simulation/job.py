"""Turn a job into a simulation (``fedcore run --simulate``): its workers become clients, which a
few processes train.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.spec.loading import Draft


_WEEK = 604_800


def simulate(draft: Draft, processes: int) -> None:
    """Rewrite a draft so that its workers become clients of up to ``processes`` worker processes.

    Errors in the draft are preserved.

    Deadlines and policies for slow workers are dropped, because a process's speed depends on its
    number of clients, and all clients are needed.
    """
    spec = draft.data.get("spec") if isinstance(draft.data, dict) else None
    workers, quorum, workload = (
        spec.get(part, {}) if isinstance(spec, dict) else None
        for part in ("workers", "quorum", "workload")
    )
    if not (
        isinstance(workers, dict)
        and isinstance(quorum, dict)
        and isinstance(workload, dict)
        and "replicas" in workers
    ):
        return
    assert isinstance(spec, dict)
    moved = {"clients": ("workers", "replicas"), "clientsPerRound": ("quorum", "workersPerRound")}
    # They remain separate processes.
    evaluators = given if isinstance(given := workers.get("evaluators", 0), int) else 0
    if isinstance(own := spec.get("simulation", {}), dict) and own.keys() <= {"batched"}:
        spec["simulation"] = own | {
            name: spec[part][field]
            for name, (part, field) in moved.items()
            if field in spec.get(part, {})
        }
        if evaluators and isinstance(workers["replicas"], int):
            spec["simulation"]["clients"] -= evaluators
        draft.locations |= {
            ("spec", "simulation", name): draft.location(("spec", *path))
            for name, path in moved.items()
        }
    simulation = spec["simulation"]
    limits = (
        [value for value in map(simulation.get, moved) if isinstance(value, int) and value > 0]
        if isinstance(simulation, dict)
        else []
    )
    spec["workers"] = {**workers, "replicas": min([processes, *limits]) + evaluators, "sites": []}
    spec["quorum"] = {"percent": 100, "roundTimeoutSeconds": _WEEK}
    spec["workload"] = {**workload, "policy": "fixed"}
