"""Compute the epsilon of a run together with the runs that have trained its start file."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from fedcore.privacy.accounting import GaussianSteps, compute_epsilon, compute_renyi_epsilon

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.protocol.lineage import Lineage

_MAX_TIGHT_EPSILON = 200.0
"""Beyond this, the tight accountant needs ever more memory, and in the end overflows."""


def compute_total_epsilon(earlier: Lineage, run: Iterable[GaussianSteps], delta: float) -> float:
    """Return the epsilon at ``delta`` for a client that was in this run and all earlier ones.

    Raises
    ------
    AccountingError
        The accountant is not installed.
    """
    earlier_steps = tuple(
        GaussianSteps(
            sampling_rate=kind.sampling_rate,
            noise_multiplier=kind.noise_multiplier,
            steps=kind.rounds,
        )
        for kind in earlier.spent
    )
    history = [*earlier_steps, *run]
    if earlier_steps and _is_too_costly(earlier_steps, delta):
        return compute_renyi_epsilon(history, delta)
    return compute_epsilon(history, delta)


@lru_cache(maxsize=1)  # each round asks
def _is_too_costly(history: tuple[GaussianSteps, ...], delta: float) -> bool:
    return compute_renyi_epsilon(history, delta) > _MAX_TIGHT_EPSILON
