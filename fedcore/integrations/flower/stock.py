"""Describe a Flower strategy, and decide whether it is stock FedAvg, for which FedCore's mean can
stand in.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg
from flwr.serverapp.strategy.strategy_utils import aggregate_metricrecords

from fedcore.integrations.flower.settings import ServerSettings

_MINIMUMS = ("min_available_nodes", "min_available_clients")
_SAMPLES = {
    "train": (("fraction_train", "min_train_nodes"), ("fraction_fit", "min_fit_clients")),
    "evaluate": (
        ("fraction_evaluate", "min_evaluate_nodes"),
        ("fraction_evaluate", "min_evaluate_clients"),
    ),
}
_FUNCTIONS = {
    "train": ("train_metrics_aggr_fn", "fit_metrics_aggregation_fn"),
    "evaluate": ("evaluate_metrics_aggr_fn", "evaluate_metrics_aggregation_fn"),
}


def describe_strategy(strategy: Any, rounds: int, timeout: float | None) -> ServerSettings:
    """Return the settings of a strategy of either API."""
    # Differential privacy wraps another strategy.
    kind, inner = type(strategy), getattr(strategy, "strategy", strategy)
    samples = {
        phase: (float(getattr(inner, fraction)), int(getattr(inner, least)))
        for phase, names in _SAMPLES.items()
        for fraction, least in names
        if hasattr(inner, fraction) and hasattr(inner, least)
    }
    minimums = [
        *(int(getattr(inner, name, 1)) for name in _MINIMUMS),
        *(least for fraction, least in samples.values() if fraction),
    ]
    settings = ServerSettings(kind.__name__, rounds, timeout, max(minimums))
    if kind not in {FedAvg, LegacyFedAvg} or any(
        callable(getattr(kind, name, None)) for name in vars(strategy)
    ):
        return replace(
            settings, needs_each_reply=f"its strategy {kind.__name__} is not stock FedAvg"
        )
    if not samples["train"][0]:
        return replace(settings, needs_each_reply="its FedAvg trains no nodes")
    return replace(
        settings,
        train=samples["train"],
        evaluate=samples["evaluate"],
        accepts_failures=getattr(strategy, "accept_failures", True),
        weight_key=getattr(strategy, "weighted_by_key", None),
        own_functions=" and ".join(
            filter(None, (own_function(strategy, method) for method in _FUNCTIONS))
        ),
    )


def own_function(strategy: Any, method: str) -> str | None:
    """Return the attribute of a stock FedAvg with the app's own function for the metrics of
    ``train`` or ``evaluate``, if it has one.
    """
    return next(
        (
            name
            for name in _FUNCTIONS[method]
            if getattr(strategy, name, None) not in (None, aggregate_metricrecords)
        ),
        None,
    )
