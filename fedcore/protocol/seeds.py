"""Seeds of tasks.

They depend only on the job, the worker's index and the round, so that runs are reproducible.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


def init_seed(seed: int) -> int:
    """Return the seed of the initial weights, 0 to 2**31 - 1. It is the same for all workers."""
    return _derive(f"init:{seed}")


def task_seed(seed: int, index: int, round_number: int) -> int:
    """Return the seed of a worker's task in a round, 0 to 2**31 - 1."""
    return _derive(f"train:{seed}:{index}:{round_number}")


def shuffled_indexes(seed: int, round_number: int, workers: int) -> Iterator[int]:
    """Yield all worker indexes in the random order in which a round samples them.

    This is a lazy Fisher-Yates shuffle: sampling 100 of 100,000 workers takes 100 steps.
    """
    # The list that is shuffled is not stored: a position holds its own index unless it is in here.
    moved: dict[int, int] = {}
    for last in range(workers - 1, -1, -1):
        # Draw one of the remaining indexes, and fill its gap with the last one.
        position = _derive(f"draw:{seed}:{round_number}:{last}") % (last + 1)
        yield moved.get(position, position)
        moved[position] = moved.pop(last, last)


def _derive(text: str) -> int:
    """Return the first 31 bits of a text's SHA-256, which fit into an XML-RPC int."""
    digest = hashlib.sha256(text.encode()).digest()
    return int.from_bytes(digest[:4], "big") >> 1
