"""The aggregation algorithms and server optimizers that a job can name.

A new algorithm is a subclass of `WeightedMean` in this package, and an entry in `ALGORITHMS`. A
robust rule (median, Krum) collects the `UpdateFile` objects and reads them when the round finishes,
ordered by index; it sets ``keeps_updates``. See `option_of` for what it can be combined with.
"""

from __future__ import annotations

from fedcore.aggregation.fedavg import WeightedMean
from fedcore.aggregation.server_optimizers import FEDADAGRAD, FEDADAM, FEDAVGM, FEDYOGI, NESTEROV
from fedcore.aggregation.trimmed_mean import TrimmedMean
from fedcore.protocol.capabilities import Capability, Option

ALGORITHMS = {algorithm.name: algorithm for algorithm in (WeightedMean(), TrimmedMean())}
"""The values of ``aggregation.algorithm``, by name."""
SERVER_OPTIMIZERS = {
    optimizer.name: optimizer for optimizer in (FEDAVGM, NESTEROV, FEDADAGRAD, FEDADAM, FEDYOGI)
}
"""The values of ``aggregation.serverOptimizer``, by name. Each can follow any of the
`ALGORITHMS`."""


def option_of(algorithm: WeightedMean) -> Option:
    """Return what an algorithm needs from a job, and what it rules out.

    Only an ``option`` of its own class counts, because what holds for a weighted mean need not hold
    for a subclass. Without one, it rules out secure aggregation, client-level privacy and the
    policy ``balanced``.
    """
    if "option" in vars(type(algorithm)):
        return algorithm.option
    why = f"{algorithm.name} does not declare that it is a weighted mean"
    return Option(
        "aggregation.algorithm",
        (algorithm.name,),
        needs={Capability.EACH_UPDATE},
        removes={Capability.SUM: why, Capability.PARTIAL_WORK: why},
    )
