"""A job on a virtual clock, with FedCore's rules for planning and stopping, but no processes.

The unit of time is an epoch of a fast site.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from bench.stragglers.curves import Curve
from bench.stragglers.sites import Federation, Perceptron, Scenario, convolutional
from fedcore.client.activity import Activity
from fedcore.client.partial_work import Cutoff
from fedcore.engine import workload
from fedcore.protocol.messages import UpdateReport, WorkOrder
from fedcore.protocol.seeds import task_seed
from fedcore.protocol.weighting import UpdateWeighting
from fedcore.tasks import Trained, Weights, Work

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray


@dataclass(frozen=True)
class Rule:
    """What a round does about slow sites. By default, what the policy ``balanced`` does."""

    min_fraction: float = 0.1
    weighted_as: Callable[[float], float] = float
    """Maps the fraction of the work to the one from which FedCore derives the weight."""
    is_mean: bool = True
    """If False, the weighted deltas are divided by the samples, not by the total weight."""


RULES = {
    "fixed": Rule(min_fraction=1),
    "balanced": Rule(),
    "masked": Rule(min_fraction=0.5, weighted_as=lambda fraction: round(fraction, 1)),
    "uncorrected": Rule(weighted_as=lambda _fraction: 1),
    "inverse": Rule(weighted_as=lambda fraction: fraction**2),
    "scaled-deltas": Rule(is_mean=False),
}
"""``masked`` has the defaults of a job with sites. The last three are rejected alternatives."""
_OVERHEAD = 0.05
"""Transfers and aggregation."""
_JITTER = 0.1
"""Standard deviation of the logarithm of a site's speed, from round to round."""


@dataclass(frozen=True)
class VirtualSites:
    """The sites' tasks, the usual duration of their epochs, and what judges a model."""

    tasks: Sequence[Any]
    epoch_seconds: NDArray[Any]
    score: Callable[[Weights], dict[str, float]]


def digit_sites(scenario: Scenario, seed: int) -> VirtualSites:
    """Return the sites of a scenario."""
    federation = Federation(scenario, seed)
    create = convolutional if scenario.is_convolutional else Perceptron
    tasks: list[Any] = [create(scenario, federation, index) for index in range(len(scenario.sizes))]
    return VirtualSites(
        tasks, scenario.epoch_seconds, lambda model: tasks[0].evaluate(model).metrics
    )


class VirtualJob:
    """Trains with one of `RULES`."""

    def __init__(self, sites: VirtualSites, rule: str, seed: int) -> None:
        self._sites = sites
        self._rule = RULES[rule]
        self._seed = seed
        least_weighted = self._rule.weighted_as(self._rule.min_fraction)
        self._weighting = UpdateWeighting(min_fraction=least_weighted)
        self._random = np.random.default_rng(seed)
        self._paces: dict[int, workload.Pace] = {}
        self._model: Weights = sites.tasks[0].initial_weights(seed)

    def run(self, *, rounds: float = math.inf, seconds: float = math.inf) -> Curve:
        """Run rounds until one of the two limits is reached."""
        curve = Curve()
        clock = 0.0
        trained_seconds = 0.0
        while len(curve.scores) < rounds and clock < seconds:
            durations = self._run_round(len(curve.scores) + 1)
            clock += max(durations) + _OVERHEAD
            trained_seconds += sum(durations)
            curve.seconds.append(clock)
            curve.scores.append(self._sites.score(self._model))
        curve.goodput = trained_seconds / (len(self._sites.tasks) * clock)
        return curve

    def _run_round(self, number: int) -> list[float]:
        """Replace the model with the next one, and return how long each site has trained."""
        # 1. Plan the round, and draw the speeds that the sites really have in it.
        count = len(self._sites.tasks)
        usual_seconds = self._sites.epoch_seconds
        epoch_seconds = (usual_seconds * self._random.lognormal(0, _JITTER, count)).tolist()
        flexibility = dict.fromkeys(range(count), workload.Flexibility(self._rule.min_fraction))
        plans = dict.fromkeys(range(count), workload.PlannedWork())
        plans |= workload.plan_round(self._paces, flexibility)
        unlimited = [plan.fraction * epoch_seconds[index] for index, plan in plans.items()]
        median_seconds = workload.median_training(unlimited, count)
        assert median_seconds is not None

        # 2. Train, and measure the paces.
        updates = []
        weights = []
        durations = []
        for index, plan in plans.items():
            limit = workload.training_limit(plan, median_seconds)
            activity = Activity(number, train_limit_seconds=limit)
            update, fraction = self._train(index, plan.fraction, activity, epoch_seconds[index])
            updates.append(update)
            weighted_as = self._rule.weighted_as(fraction)
            report = UpdateReport(base="", samples=update.samples, fraction=weighted_as)
            weights.append(self._weighting.weight(report))
            durations.append(fraction * epoch_seconds[index])
            pace = workload.Pace(epoch_seconds[index], _OVERHEAD)
            self._paces[index] = self._paces.get(index, pace).followed_by(pace)

        # 3. Take the weighted mean.
        samples = sum(update.samples for update in updates)
        step = 1 if self._rule.is_mean else sum(weights) / samples
        for name, old in self._model.items():
            mean = np.average([update.weights[name] for update in updates], 0, weights)
            self._model[name] = np.asarray(old + step * (mean - old)).astype(old.dtype)
        return durations

    def _train(
        self, index: int, planned: float, activity: Activity, epoch_seconds: float
    ) -> tuple[Trained, float]:
        """Return a site's update, and the fraction of the work that it has done."""
        assert activity.round is not None
        order = WorkOrder(
            epochs=1, deadline_seconds=0, fraction=planned, min_fraction=self._rule.min_fraction
        )
        cutoff = Cutoff(order, activity, clock=lambda: activity.done * epoch_seconds)
        seed = task_seed(self._seed, index, activity.round)
        work = Work(1, seed, activity.round, report=activity.report, time_is_up=cutoff.is_reached)
        start = {name: array.copy() for name, array in self._model.items()}
        update = self._sites.tasks[index].train(start, work)
        return update, cutoff.fraction
