"""How many workers a round samples, and how many updates it needs."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.spec.sections.quorum import Quorum


def sample_size(quorum: Quorum, replicas: int) -> int:
    """Return the number of workers that a round selects."""
    if quorum.workers_per_round is None:
        return replicas
    return min(quorum.workers_per_round, replicas)


def required(quorum: Quorum, replicas: int) -> int:
    """Return the number of updates that a round needs.

    It depends on the declared workers, so it does not fall when workers are lost.
    """
    if not replicas:
        return 0
    share = math.ceil(quorum.percent * sample_size(quorum, replicas) / 100)
    return max(quorum.min_workers, share)
