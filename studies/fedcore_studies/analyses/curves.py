"""Kaplan-Meier curves and the log-rank test, from summed counts in agreed time bins.

References
----------
Kalbfleisch and Prentice, The Statistical Analysis of Failure Time Data, 2002, sections 1.4 and 1.5.
Brookmeyer and Crowley, A Confidence Interval for the Median Survival Time, Biometrics 38, 1982.
"""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.analyses.time_bins import (
    BinnedFollowUp,
    count_remaining,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from matplotlib.figure import Figure
    from numpy.typing import NDArray

    from fedcore_studies.analyses.base.analysis import Steps
    from fedcore_studies.analyses.regression.blocks import Floats

_GROUPS_HEAD = ["group", "rows", "events", "median_survival", "median_ci_low", "median_ci_high"]
_SURVIVAL_HEAD = [
    "group",
    "time",
    "at_risk",
    "events",
    "censored",
    "at_risk_at_end",
    "survival",
    "ci_low",
    "ci_high",
]


class SurvivalCurves(BinnedFollowUp):
    """Estimates a curve for each group, as if all times were rounded up to the end of their bin."""

    name = "curves"

    def run(self) -> Steps[AnalysisResult]:
        """Ask for the counts, and estimate the curves."""
        totals = yield self.survival_counts()
        censored, events = totals["exits"]
        at_risk = count_remaining(censored + events)
        counts = np.stack([at_risk, events, censored, count_remaining(totals["last_end"])], axis=2)

        groups = ResultTable(
            title=f"Median time to the event ({self.time_label}), rounded up to its bin",
            head=_GROUPS_HEAD,
            rows=[],
        )
        survival = ResultTable(title="Survival", head=_SURVIVAL_HEAD, rows=[], is_printed=False)
        for index, group in enumerate(self.groups):
            if not at_risk[index, 0]:
                groups.notes.append(f"No row has {group}.")
                continue
            curves = _kaplan_meier(at_risk[index], events[index], self.confidence)
            sizes = [int(at_risk[index, 0]), int(events[index].sum())]
            groups.rows.append([group, *sizes, *_find_medians(self.ends, curves)])
            for step in np.flatnonzero(at_risk[index]):
                shown = counts[index, step].tolist()
                survival.rows.append(
                    [group, self.ends[step].item(), *shown, *curves[:, step].tolist()]
                )

        title = f"Time to {self.formula.label_outcome(self.codebook)}"
        methods = (
            f"{title} was estimated from the complete rows by the Kaplan-Meier method, with "
            f"{100 * self.confidence:g}% log-log intervals. {self.describe_follow_up()}"
        )
        tables = {"groups": groups, "survival": survival}
        result = AnalysisResult(title=title, methods=methods, tables=tables)
        if test := _log_rank(at_risk.astype(float), events.astype(float)):
            result.tables["log_rank_test"] = test
            result.methods += f" A log-rank test compared {'; '.join(groups.column('group'))}."
        result.warnings = self.list_caveats()
        return result

    def draw(self, result: AnalysisResult) -> dict[str, Figure]:
        """Return the curves with their intervals, above the numbers at risk."""
        from matplotlib.figure import Figure

        groups = result.tables["groups"].column("group")
        heights = [4, 0.3 * len(groups)]
        figure = Figure(figsize=(8, 1 + sum(heights)), layout="constrained")
        axes, below = figure.subplots(2, sharex=True, height_ratios=heights)
        ticks = self.ends[:: math.ceil((len(self.ends) - 1) / 8)]
        for position, group in enumerate(groups):
            rows = [row for row in result.tables["survival"].rows if row[0] == group]
            _, times, *_, at_risk, survival, low, high = zip(*rows, strict=True)
            color = f"C{position}"
            axes.step([0, *times], [1, *survival], where="post", color=color, label=group)
            axes.fill_between(times, low, high, step="post", color=color, alpha=0.15, linewidth=0)
            at_risk_by_time = dict(zip(times, at_risk, strict=True))
            for time in ticks:
                number = at_risk_by_time.get(time, 0)
                below.text(time, position, number, color=color, ha="center", va="center")

        axes.set(title=result.title, xlabel=self.time_label, xticks=ticks, ylim=(0, 1.02))
        axes.set_ylabel(f"Share without the event ({100 * self.confidence:g}% CI)")
        axes.tick_params(labelbottom=True)
        axes.legend(frameon=False)
        below.set_title("Number at risk", loc="left", fontsize="medium")
        below.set_yticks(range(len(groups)), groups)
        below.set(ylim=(len(groups) - 0.5, -0.5), frame_on=False)
        below.tick_params(length=0, labelbottom=False)
        return {"survival_curves": figure}


def _kaplan_meier(at_risk: NDArray[Any], events: NDArray[Any], confidence: float) -> Floats:
    """Return the survival and its two limits, by Greenwood's variance on the log(-log) scale."""
    survival = np.cumprod(1 - events / np.maximum(at_risk, 1))
    variance = np.cumsum(events / np.maximum(at_risk * (at_risk - events), 1))
    # Any power of 0 or 1 is the same, so another value can avoid the division by 0 there.
    hazard = -np.log(np.where((survival > 0) & (survival < 1), survival, 0.5))
    spread = np.exp(NormalDist().inv_cdf((1 + confidence) / 2) * np.sqrt(variance) / hazard)
    return np.array([survival, survival**spread, survival ** (1 / spread)])


def _find_medians(times: Floats, curves: Floats) -> Iterator[float | None]:
    """Yield when the survival and its two limits reach one half."""
    survival = curves[0]
    limits = np.where(survival > 0, curves[1:], np.nan)  # a survival of 0 has no interval
    for curve in (survival, *limits):
        reached = times[curve < 0.5 + 1e-10]
        passed = times[curve < 0.5 - 1e-10]
        # If it stays at exactly one half before it falls further, R takes the middle.
        yield float(np.mean([reached[0], *passed[:1]])) if len(reached) else None


def _log_rank(at_risk: Floats, events: Floats) -> ResultTable | None:
    """Return the test, or None if there is nothing to compare."""
    from scipy.special import chdtrc

    all_at_risk = at_risk.sum(0)
    all_events = events.sum(0)
    shares = at_risk / np.maximum(all_at_risk, 1)
    weighted = shares * all_events * (all_at_risk - all_events) / np.maximum(all_at_risk - 1, 1)
    # The differences add up to zero, so one group is redundant.
    compared = np.flatnonzero(weighted.sum(1))[1:]
    if not len(compared):
        return None
    covariance = (np.diag(weighted.sum(1)) - weighted @ shares.T)[np.ix_(compared, compared)]
    difference = (events - shares * all_events).sum(1)[compared]
    statistic = difference @ np.linalg.solve(covariance, difference)
    return ResultTable(
        title="Log-rank test",
        head=["chi_squared", "degrees_of_freedom", "p_value"],
        rows=[[statistic, len(compared), chdtrc(len(compared), statistic)]],
    )
