"""Aggregate a round as a plain job does, without a coordinator."""

from fedcore.aggregation.algorithms import ALGORITHMS, SERVER_OPTIMIZERS
from fedcore.aggregation.exact_mean import ExactMean
from fedcore.aggregation.rule import AggregationRule


def make_rule(algorithm="fedavg", parameters=None, optimizer=None):
    return AggregationRule(
        ALGORITHMS[algorithm], SERVER_OPTIMIZERS.get(optimizer), parameters or {}
    )


def begin_round(base, rule=None, *, state=None, workspace=None, seed=""):
    """Return the `RoundAggregation` of a rule, by default that of fedavg."""
    rule = rule or make_rule()
    accumulator = rule.collect(base, seed) if rule.needs_each_update else ExactMean(base, workspace)
    return rule.begin(base, accumulator, state)
