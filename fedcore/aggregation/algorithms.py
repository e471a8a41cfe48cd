"""The aggregation algorithms and server optimizers that a job can name.

A new algorithm is a subclass of `WeightedMean` in this package, and an entry in `ALGORITHMS`. A
robust rule (median, Krum) collects the `UpdateFile` objects and reads them when the round finishes,
ordered by index; it sets ``keeps_updates``.
"""

from __future__ import annotations

from fedcore.aggregation.fedavg import WeightedMean
from fedcore.aggregation.server_optimizers import FEDADAGRAD, FEDADAM, FEDAVGM, FEDYOGI, NESTEROV
from fedcore.aggregation.trimmed_mean import TrimmedMean

ALGORITHMS = {algorithm.name: algorithm for algorithm in (WeightedMean(), TrimmedMean())}
"""The values of ``aggregation.algorithm``, by name."""
SERVER_OPTIMIZERS = {
    optimizer.name: optimizer for optimizer in (FEDAVGM, NESTEROV, FEDADAGRAD, FEDADAM, FEDYOGI)
}
"""The values of ``aggregation.serverOptimizer``, by name. Each can follow any of the
`ALGORITHMS`."""
