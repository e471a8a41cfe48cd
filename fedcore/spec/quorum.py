"""How many workers a round samples, and how many updates it needs."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.spec.models import Quorum


def sample_size(quorum: Quorum, replicas: int) -> int:
    """Return the number of workers that a round selects."""
    return replicas if quorum.workers_per_round is None else min(quorum.workers_per_round, replicas)


def required(quorum: Quorum, replicas: int) -> int:
    """Return the number of updates that a round needs. It depends on the declared workers, so it
    does not fall when workers are lost.
    """
    return (
        max(quorum.min_workers, -(-quorum.percent * sample_size(quorum, replicas) // 100))
        if replicas
        else 0
    )
