"""A job on a virtual clock, with FedCore's rules for planning and stopping, but no processes.

The unit of time is an epoch of a fast site.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from bench.stragglers.curves import Curve
from bench.stragglers.sites import SITES, Federation, Perceptron, Scenario, convolutional
from fedcore.client.activity import Activity
from fedcore.client.partial_work import Cutoff, correction
from fedcore.engine import workload
from fedcore.protocol.messages import WorkOrder
from fedcore.protocol.seeds import task_seed
from fedcore.tasks import Weights, Work

if TYPE_CHECKING:
    from collections.abc import Callable

RULES: dict[str, Callable[[float], float]] = {
    "balanced": correction,
    "uncorrected": lambda _fraction: 1.0,
    "inverse": lambda fraction: 1 / fraction,
}
"""The factor for the delta of an update, given the fraction of the work behind it."""
_OVERHEAD = 0.05
"""Transfers and aggregation."""
_JITTER = 0.1
"""Standard deviation of the logarithm of a site's speed, from round to round."""
_MIN_FRACTION = 0.1


class VirtualJob:
    """Trains with one of `RULES`, or waits for everybody if ``rule`` is ``fixed``."""

    def __init__(self, scenario: Scenario, rule: str, seed: int) -> None:
        federation = Federation(scenario, seed)
        create = convolutional if scenario.is_convolutional else Perceptron
        self._tasks: list[Any] = [create(scenario, federation, index) for index in range(SITES)]
        self._scenario = scenario
        self._seed = seed
        self._correction = RULES.get(rule, correction)
        self._min_fraction = 1.0 if rule == "fixed" else _MIN_FRACTION
        self._random = np.random.default_rng(seed)
        self._paces: dict[int, workload.Pace] = {}
        self._model: Weights = self._tasks[0].initial_weights(seed)
        self._untrained = set(self._tasks[0].roles())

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
            curve.scores.append(self._tasks[0].evaluate(self._model).metrics)
        curve.goodput = trained_seconds / (SITES * clock)
        return curve

    def _run_round(self, number: int) -> list[float]:
        """Replace the model with the next one, and return how long each site has trained."""
        # 1. Plan the round, and draw the speeds that the sites really have in it.
        sizes = np.array(self._scenario.sizes)
        usual_seconds = sizes / sizes[0] * self._scenario.slowdowns
        epoch_seconds = (usual_seconds * self._random.lognormal(0, _JITTER, SITES)).tolist()
        flexibility = dict.fromkeys(range(SITES), workload.Flexibility(self._min_fraction))
        plans = dict.fromkeys(range(SITES), workload.PlannedWork())
        plans |= workload.plan_round(self._paces, flexibility)
        unlimited = [plan.fraction * epoch_seconds[index] for index, plan in plans.items()]
        median_seconds = workload.median_training(unlimited, SITES)
        assert median_seconds is not None

        # 2. Train, and measure the paces.
        updates = []
        durations = []
        for index, plan in plans.items():
            limit = workload.training_limit(plan, median_seconds)
            activity = Activity(number, train_limit_seconds=limit)
            update, fraction = self._train(index, plan.fraction, activity, epoch_seconds[index])
            updates.append(update)
            durations.append(fraction * epoch_seconds[index])
            pace = workload.Pace(epoch_seconds[index], _OVERHEAD)
            self._paces[index] = self._paces.get(index, pace).followed_by(pace)

        # 3. Take the weighted mean.
        for name, old in self._model.items():
            mean = np.average([update[name] for update in updates], axis=0, weights=sizes)
            self._model[name] = np.asarray(mean).astype(old.dtype)
        return durations

    def _train(
        self, index: int, planned: float, activity: Activity, epoch_seconds: float
    ) -> tuple[Weights, float]:
        """Return a site's corrected update, and the fraction of the work that it has done."""
        assert activity.round is not None
        order = WorkOrder(
            epochs=1, deadline_seconds=0, fraction=planned, min_fraction=self._min_fraction
        )
        cutoff = Cutoff(order, activity, clock=lambda: activity.done * epoch_seconds)
        seed = task_seed(self._seed, index, activity.round)
        work = Work(1, seed, activity.round, report=activity.report, time_is_up=cutoff.is_reached)
        start = {name: array.copy() for name, array in self._model.items()}
        update = self._tasks[index].train(start, work).weights

        factor = self._correction(cutoff.fraction)
        for name in update.keys() - self._untrained:
            update[name] = self._model[name] + factor * (update[name] - self._model[name])
        return update, cutoff.fraction
