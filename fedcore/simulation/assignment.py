"""Assign simulated clients to worker processes, and sample the clients of a round as if each were a
worker.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import islice
from typing import TYPE_CHECKING

from fedcore.protocol.seeds import shuffled_indexes

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.spec import Spec


def assigned_clients(spec: Spec, index: int) -> range:
    """Return the clients of a worker process.

    They stay with it for the whole run, and so does their state.
    """
    clients, replicas = spec.clients, spec.workers.trainers
    return range(clients * index // replicas, clients * (index + 1) // replicas)


def sample_clients(spec: Spec, round_number: int) -> Sequence[int]:
    """Return the clients of a round in ascending order."""
    assert spec.simulation is not None
    count, clients = spec.simulation.sample_size, spec.simulation.clients
    return (
        range(clients)
        if count == clients
        else sorted(islice(shuffled_indexes(spec.seed, round_number, clients), count))
    )


def among(sampled: Sequence[int], assigned: range) -> Sequence[int]:
    """Return the sampled clients, given in ascending order, that are assigned to one process."""
    return sampled[bisect_left(sampled, assigned.start) : bisect_left(sampled, assigned.stop)]
