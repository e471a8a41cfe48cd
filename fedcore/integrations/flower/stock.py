"""Describe a Flower strategy, and decide whether it is stock FedAvg, for which FedCore's mean can stand in."""

from __future__ import annotations

import math
import random
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
from flwr.app import MetricRecord, RecordDict
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg

from fedcore.integrations.flower.settings import ServerSettings

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_MINIMUMS = ("min_available_nodes", "min_available_clients")
_SAMPLES = {
    "train": (("fraction_train", "min_train_nodes"), ("fraction_fit", "min_fit_clients")),
    "evaluate": (("fraction_evaluate", "min_evaluate_nodes"), ("fraction_evaluate", "min_evaluate_clients")),
}
_FUNCTIONS = ("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn", "fit_metrics_aggregation_fn", "evaluate_metrics_aggregation_fn")
_TRIAL_SAMPLES = (*range(3, 160, 10), 1, 1_000, 30_000, 100_000, 200_000)


def describe_strategy(strategy: Any, rounds: int, timeout: float | None, *, try_functions: bool) -> ServerSettings:
    """Return the settings of a strategy of either API.

    With ``try_functions``, its functions that aggregate metrics are called with made-up replies; otherwise they are taken for means.
    """
    kind, inner = type(strategy), getattr(strategy, "strategy", strategy)  # differential privacy wraps another strategy
    samples = {
        phase: (float(getattr(inner, fraction)), int(getattr(inner, least)))
        for phase, names in _SAMPLES.items()
        for fraction, least in names
        if hasattr(inner, fraction) and hasattr(inner, least)
    }
    minimums = [*(int(getattr(inner, name, 1)) for name in _MINIMUMS), *(least for fraction, least in samples.values() if fraction)]
    settings = ServerSettings(kind.__name__, rounds, timeout, max(minimums))
    if kind not in {FedAvg, LegacyFedAvg} or any(callable(getattr(kind, name, None)) for name in vars(strategy)):
        return replace(settings, needs_each_reply=f"its strategy {kind.__name__} is not stock FedAvg")
    if not samples["train"][0]:
        return replace(settings, needs_each_reply="its FedAvg trains no nodes")
    for name in _FUNCTIONS if try_functions else ():
        if (function := getattr(strategy, name, None)) and not _needs_only_means(function, getattr(strategy, "weighted_by_key", None)):
            return replace(settings, needs_each_reply=f"its {name} needs more than the weighted means of the metrics")
    return replace(
        settings, train=samples["train"], evaluate=samples["evaluate"], accepts_failures=getattr(strategy, "accept_failures", True)
    )


def _needs_only_means(function: Callable[..., Any], weighted_by: str | None) -> bool:
    """Return whether a function gives the same result for several nodes as for one that has their samples and weighted means."""

    def call(groups: Sequence[Sequence[int]]) -> dict[str, float]:
        if weighted_by is None:
            return dict(function([(sum(group), _trial_metrics(dict, group, {})) for group in groups]))
        records = [RecordDict({"metrics": _trial_metrics(MetricRecord, group, {weighted_by: sum(group)})}) for group in groups]
        return dict(function(records, weighted_by))

    try:
        each, pooled = call([[samples] for samples in _TRIAL_SAMPLES]), call([_TRIAL_SAMPLES])
        return each.keys() == pooled.keys() and all(math.isclose(each[name], pooled[name], rel_tol=1e-6) for name in each)
    except Exception:  # noqa: BLE001 - it expects something else than numbers, so it gets the real replies
        return False


def _trial_metrics(base: Any, group: Sequence[int], given: dict[str, int]) -> Any:
    """Return a mapping that has a metric of every name: the weighted mean of random values of the nodes with these numbers of samples."""

    def value(name: str) -> float:
        return given.get(name) or float(np.average([random.Random(f"{name}:{samples}").random() for samples in group], weights=group))

    methods = {"__getitem__": lambda _, name: value(name), "get": lambda _, name, *__: value(name), "__contains__": lambda *_: True}
    return type("TrialMetrics", (base,), methods)({name: value(name) for name in ("accuracy", "loss", *given)})
