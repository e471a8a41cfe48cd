"""Compare the policy ``balanced`` with waiting for everybody, which is the policy ``fixed``.

A ``ratio`` is the time to reach the final accuracy of waiting, less half a point, divided by the
time that waiting needs for that. All figures are means over the seeds. A run that never reaches
the accuracy makes its ratio null.
"""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from statistics import fmean
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from bench.harness.figures import tell
from bench.stragglers.curves import Curve, compare, for_json
from bench.stragglers.jobs import RealJob
from bench.stragglers.sites import SCENARIOS
from bench.stragglers.virtual import VirtualJob, digit_sites

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

Curves: TypeAlias = dict[str, list[Curve]]
"""By policy or rule, one for each seed."""


@dataclass(frozen=True)
class Comparison:
    """The options of ``python -m bench stragglers``."""

    rounds: int
    seeds: int
    epoch_seconds: float
    virtual_rules: Sequence[str] | None
    as_script: bool = False

    def run(self, scenario: str) -> Curves:
        """Run the control and its rivals."""
        if self.virtual_rules is None:
            return self._run_jobs(scenario)
        curves: Curves = {rule: [] for rule in ["fixed", *self.virtual_rules]}
        for seed in range(self.seeds):
            control = VirtualJob(digit_sites(SCENARIOS[scenario], seed), "fixed", seed)
            waiting = control.run(rounds=self.rounds)
            curves["fixed"].append(waiting)
            for rule in self.virtual_rules:
                job = VirtualJob(digit_sites(SCENARIOS[scenario], seed), rule, seed)
                curves[rule].append(job.run(seconds=waiting.seconds[-1]))
        return curves

    def _run_jobs(self, scenario: str) -> Curves:
        if SCENARIOS[scenario].is_convolutional:
            raise SystemExit(f"{scenario} needs --virtual, because its speed would be the CPU's")
        # Even the shortest possible rounds then take as long as the control.
        many_rounds = math.ceil(SCENARIOS[scenario].epoch_seconds.max() * self.rounds)
        jobs = [
            RealJob(scenario, "fixed", self.rounds, self.epoch_seconds, self.as_script),
            RealJob(scenario, "balanced", many_rounds, self.epoch_seconds, self.as_script),
        ]
        # The workers mostly sleep, so the seeds can run side by side.
        with ThreadPoolExecutor(3) as pool:
            return {job.policy: list(pool.map(job.run, range(self.seeds))) for job in jobs}


def measure_stragglers(
    comparison: Comparison, scenarios: Sequence[str], plot: Path | None
) -> dict[str, Any]:
    """Return the figures by scenario and policy. ``ratio`` is the worst one of ``balanced``."""
    curves = {}
    results: dict[str, dict[str, Any]] = {}
    ratios = []
    for scenario in scenarios:
        curves[scenario] = comparison.run(scenario)
        results[scenario] = {}
        for policy, runs in curves[scenario].items():
            by_seed = list(map(compare, runs, curves[scenario]["fixed"]))
            means = {name: fmean(figures[name] for figures in by_seed) for name in by_seed[0]}
            shown = [f"{name} {value:.3f}" for name, value in means.items() if "site" not in name]
            tell(f"{scenario:12} {policy:12} {'  '.join(shown)}")
            results[scenario][policy] = {name: for_json(value) for name, value in means.items()}
            if policy == "balanced":
                ratios.append(means["ratio"])
    if plot is not None:
        _draw(curves, plot)
    return {
        "clock": "real" if comparison.virtual_rules is None else "virtual",
        "ratio": for_json(max(ratios, default=math.nan)),
        "scenarios": results,
    }


def _draw(curves: dict[str, Curves], path: Path) -> None:
    """Write a PNG of accuracy against time, with one panel for each scenario."""
    from fedcore.reporting.plots import picture, style

    with style.styled():
        figure = style.figure(3.6, 9.0)
        panels = figure.subplots(1, len(curves), sharey=True, squeeze=False)[0]
        for axes, (scenario, by_policy) in zip(panels, curves.items(), strict=True):
            for policy, color in {"fixed": "C1", "balanced": "C0"}.items():
                for name, sites, dashes in [
                    ("fast", "fast sites", "--"),
                    ("slow", "slow sites", "-"),
                ]:
                    seconds, accuracy = _mean_line(by_policy[policy], name)
                    axes.plot(seconds, accuracy, dashes, color=color, label=f"{policy}, {sites}")
            axes.set(title=scenario, xlabel="seconds", xlim=(0, by_policy["fixed"][0].seconds[-1]))
        panels[0].set_ylabel("accuracy on the sites' digits")
        panels[0].legend(loc="lower right")
        path.write_bytes(picture(figure)["png"])


def _mean_line(runs: Sequence[Curve], name: str) -> tuple[Any, Any]:
    """Return the times and the scores of the rounds that all runs have, as means over the runs."""
    rounds = min(len(run.scores) for run in runs)
    seconds = [run.seconds[:rounds] for run in runs]
    accuracy = [[scores[name] for scores in run.scores[:rounds]] for run in runs]
    return np.mean(seconds, axis=0), np.mean(accuracy, axis=0)
