"""Assign simulated clients to worker processes, and sample the clients of a round.

The sample is the one that the job would draw if each client were a worker.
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
    processes = spec.workers.trainers
    start = spec.clients * index // processes
    stop = spec.clients * (index + 1) // processes
    return range(start, stop)


def sample_clients(spec: Spec, round_number: int) -> Sequence[int]:
    """Return the clients of a round in ascending order."""
    assert spec.simulation is not None
    clients = spec.simulation.clients
    sample_size = spec.simulation.sample_size
    if sample_size == clients:
        return range(clients)
    shuffled = shuffled_indexes(spec.seed, round_number, clients)
    return sorted(islice(shuffled, sample_size))


def among(sampled: Sequence[int], assigned: range) -> Sequence[int]:
    """Return the sampled clients, given in ascending order, that are assigned to one process."""
    start = bisect_left(sampled, assigned.start)
    stop = bisect_left(sampled, assigned.stop)
    return sampled[start:stop]
