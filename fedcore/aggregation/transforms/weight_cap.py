"""``aggregation.maxShare``: cap the weight of an update, so that no client decides the mean alone."""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING

from fedcore.aggregation.transforms.transform import Transform
from fedcore.protocol.capabilities import Capability, Option

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.aggregation.tensors.update import Update

SAMPLES_NEEDED = "aggregation.maxShare needs the number of samples before training, but the task reports it only afterwards"


class WeightCap(Transform):
    """Down-weights a client that has more samples than the round's cap."""

    option = Option("aggregation.maxShare", needs={Capability.SAMPLE_WEIGHTS}, needs_for_now={Capability.EACH_UPDATE})

    def on_server(self, update: Update) -> bool:
        """Limit the update's samples; its weights do not change."""
        update.samples = min(update.samples, update.max_samples or update.samples)
        return False


def sample_limit(registered: Iterable[int], max_share: float) -> int:
    """Return the cap on a worker's sample count that keeps its fraction of the total weight at or below ``max_share``.

    If there are too few workers for that, all get the weight of the smallest.
    """
    samples = sorted(registered, reverse=True)
    rest, share = sum(samples), Fraction(str(max_share))  # with floats, a cap of exactly 15 can become 14
    for limited, following in enumerate(samples):
        # Some workers are capped at m samples and the others hold the rest: m = max_share * (limited * m + rest).
        free = 1 - limited * share
        if free <= 0:
            break
        if limited == 0 and following <= share * rest:
            return following
        if limited and share * rest / free >= following:
            return max(1, int(share * rest / free))
        rest -= following
    return samples[-1] if samples else 1
