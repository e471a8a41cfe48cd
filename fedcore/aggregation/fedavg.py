"""Federated averaging: the new global model is the mean of the updates, weighted by their samples.

References
----------
McMahan, Moore, Ramage, Hampson and Aguera y Arcas, Communication-Efficient Learning of Deep
Networks from Decentralized Data, AISTATS 2017, arXiv:1602.05629: the server's part of Algorithm 1.
"""

from __future__ import annotations

from fedcore.aggregation.interface import Algorithm


class WeightedMean(Algorithm):
    """The algorithm ``fedavg``. The job's scheme computes it, exactly or with masks or noise."""

    name = "fedavg"
