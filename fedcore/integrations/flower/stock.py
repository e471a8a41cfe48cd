"""Describe a Flower strategy, and decide whether it is stock FedAvg.

FedCore's mean can stand in for stock FedAvg. Flower has two APIs, whose strategies name the same
settings differently: the tables here have the name in the Message API first, then the legacy one.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg
from flwr.serverapp.strategy.strategy_utils import aggregate_metricrecords

from fedcore.integrations.flower.settings import NodeSampling, ServerSettings
from fedcore.tasks.known_faults import find_faults

_MINIMUMS = ("min_available_nodes", "min_available_clients")
_FRACTION_AND_MINIMUM = {
    "train": (("fraction_train", "min_train_nodes"), ("fraction_fit", "min_fit_clients")),
    "evaluate": (
        ("fraction_evaluate", "min_evaluate_nodes"),
        ("fraction_evaluate", "min_evaluate_clients"),
    ),
}
_METRICS_FUNCTIONS = {
    "train": ("train_metrics_aggr_fn", "fit_metrics_aggregation_fn"),
    "evaluate": ("evaluate_metrics_aggr_fn", "evaluate_metrics_aggregation_fn"),
}


def describe_strategy(strategy: Any, rounds: int, timeout: float | None) -> ServerSettings:
    """Return the settings of a strategy of either API."""
    kind = type(strategy)
    inner = getattr(strategy, "strategy", strategy)  # differential privacy wraps another strategy
    sampling = _read_sampling(inner)
    # The app needs as many nodes as the largest of its minimums. A phase (training or evaluation)
    # whose fraction is 0 is turned off, and does not count.
    minimums = [int(getattr(inner, name, 1)) for name in _MINIMUMS]
    minimums += [phase.minimum for phase in sampling.values() if phase.fraction]
    settings = ServerSettings(kind.__name__, rounds, timeout, min_nodes=max(minimums))

    # A reason in ``each_reply_reason`` marks a strategy that FedCore's mean cannot replace.
    if not _is_unmodified_fedavg(strategy):
        reason = f"its strategy {kind.__name__} is not stock FedAvg"
        faults = find_faults("Flower", [strategy, inner])
        return replace(settings, each_reply_reason=reason, known_faults=faults)
    if not sampling["train"].fraction:
        return replace(settings, each_reply_reason="its FedAvg trains no nodes")
    functions = [custom_metrics_function(strategy, method) for method in _METRICS_FUNCTIONS]
    return replace(
        settings,
        train=sampling["train"],
        evaluate=sampling["evaluate"],
        accepts_failures=getattr(strategy, "accept_failures", True),
        weight_key=getattr(strategy, "weighted_by_key", None),
        metrics_functions=" and ".join(name for name in functions if name),
    )


def _read_sampling(strategy: Any) -> dict[str, NodeSampling]:
    """Return how a strategy samples for ``train`` and ``evaluate``, if it does so like FedAvg."""
    sampling = {}
    for method, names_by_api in _FRACTION_AND_MINIMUM.items():
        for fraction_name, minimum_name in names_by_api:
            if hasattr(strategy, fraction_name) and hasattr(strategy, minimum_name):
                fraction = float(getattr(strategy, fraction_name))
                minimum = int(getattr(strategy, minimum_name))
                sampling[method] = NodeSampling(fraction, minimum)
    return sampling


def _is_unmodified_fedavg(strategy: Any) -> bool:
    kind = type(strategy)
    if kind not in {FedAvg, LegacyFedAvg}:
        return False
    # An app may replace a method on the instance, without a subclass.
    return not any(callable(getattr(kind, name, None)) for name in vars(strategy))


def custom_metrics_function(strategy: Any, method: str) -> str | None:
    """Return the attribute of a stock FedAvg that has the app's function for metrics, if any.

    ``method`` is ``train`` or ``evaluate``.
    """
    for name in _METRICS_FUNCTIONS[method]:
        function = getattr(strategy, name, None)
        if function not in (None, aggregate_metricrecords):  # the latter is Flower's default
            return name
    return None
