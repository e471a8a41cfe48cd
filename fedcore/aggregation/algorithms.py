"""The aggregation algorithms and server optimizers that a job can name.

A new algorithm is a subclass of `SingleUpdateAlgorithm` in this package, and an entry in
`ALGORITHMS`. One that only transforms the mean is a `ServerOptimizer`.
"""

from __future__ import annotations

from fedcore.aggregation.fedavg import WeightedMean
from fedcore.aggregation.interface import Algorithm, SingleUpdateAlgorithm
from fedcore.aggregation.median import Median
from fedcore.aggregation.server_optimizers import FEDADAGRAD, FEDADAM, FEDAVGM, FEDYOGI, NESTEROV
from fedcore.aggregation.trimmed_mean import TrimmedMean
from fedcore.protocol.capabilities import Capability, Option

ALGORITHMS = {algorithm.name: algorithm for algorithm in (WeightedMean(), TrimmedMean(), Median())}
"""The values of ``aggregation.algorithm``, by name."""
SERVER_OPTIMIZERS = {
    optimizer.name: optimizer for optimizer in (FEDAVGM, NESTEROV, FEDADAGRAD, FEDADAM, FEDYOGI)
}
"""The values of ``aggregation.serverOptimizer``, by name. Each can follow any of the
`ALGORITHMS`."""


def option_of(algorithm: Algorithm) -> Option:
    """Return what an algorithm needs from a job, and what it rules out."""
    if not isinstance(algorithm, SingleUpdateAlgorithm):
        return Option("aggregation.algorithm", (algorithm.name,))
    return Option(
        "aggregation.algorithm",
        (algorithm.name,),
        needs={Capability.EACH_UPDATE},
        removes={
            Capability.SUM: f"{algorithm.name} needs single updates, not their sum",
            Capability.PARTIAL_WORK: f"{algorithm.name} cannot weight updates that had less work",
        },
    )
