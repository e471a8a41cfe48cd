"""Cumulative incidence with competing risks, from summed counts in agreed time bins.

References
----------
Aalen and Johansen, An Empirical Transition Matrix for Non-Homogeneous Markov Chains Based on
Censored Observations, Scandinavian Journal of Statistics 5, 1978.
Marubini and Valsecchi, Analysing Survival Data from Clinical Trials and Observational Studies,
1995, chapter 10, for the variance.
"""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import TYPE_CHECKING

import numpy as np

from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.analyses.time_bins import BinnedFollowUp, count_remaining

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from fedcore_studies.analyses.base.analysis import Steps
    from fedcore_studies.analyses.regression.blocks import Floats

_HEAD = ["group", "event", "time", "events_so_far", "incidence", "std_error", "ci_low", "ci_high"]
_PRINTED_TIMES = 4


class CumulativeIncidence(BinnedFollowUp):
    """Estimates the probability of each kind of event, if the first event ends the follow-up.

    As in R, the first category of the status in ``Surv(time, status)`` means censored.
    """

    name = "incidence"
    has_competing_risks = True

    def run(self) -> Steps[AnalysisResult]:
        """Ask for the counts, and estimate a curve for each group and kind of event."""
        totals = yield self.survival_counts()
        exits = totals["exits"].astype(float)
        events = exits[1:]
        at_risk = count_remaining(exits.sum(axis=0))

        curves = ResultTable(title="All times", head=_HEAD, rows=[], is_printed=False)
        for index, group in enumerate(self.groups):
            all_events = events[:, index].sum(axis=0)
            for kind, counts in zip(self.kinds, events[:, index], strict=True):
                incidence, error = _aalen_johansen(at_risk[index], counts, all_events)
                limits = _log_interval(incidence, error, self.confidence)
                steps = np.column_stack([self.ends, counts.cumsum(), incidence, error, *limits])
                curves.rows += [[group, kind, *step] for step in steps[at_risk[index] > 0].tolist()]

        # Print a few evenly spaced times, up to the last one at which anybody is followed.
        times = sorted(set(curves.column("time")) - {0})
        printed = times[:: -max(1, math.ceil(len(times) / _PRINTED_TIMES))]
        summary = ResultTable(
            title=f"Cumulative incidence by {self.time_label}",
            head=_HEAD,
            rows=[row for row in curves.rows if row[2] in printed],
        )
        censored = self.formula.outcome.categories[0]
        methods = (
            f"The cumulative incidences of {', '.join(self.kinds)} were estimated as competing "
            f"risks by the Aalen-Johansen method, with {100 * self.confidence:g}% intervals on the "
            f'log scale. The status "{censored}" counted as censored. {self.describe_follow_up()}'
        )
        return AnalysisResult(
            title=f"Cumulative incidence of {self.codebook.label(self.formula.outcome.name)}",
            methods=methods,
            tables={"summary": summary, "incidence": curves},
            warnings=self.list_caveats(),
        )

    def draw(self, result: AnalysisResult) -> dict[str, Figure]:
        """Return a panel for each kind of event, with the groups' curves and their intervals."""
        from matplotlib.figure import Figure

        figure = Figure(figsize=(1 + 3.5 * len(self.kinds), 4), layout="constrained")
        [panels] = figure.subplots(1, len(self.kinds), sharey=True, squeeze=False)
        table = result.tables["incidence"]
        for axes, kind in zip(panels, self.kinds, strict=True):
            for group in dict.fromkeys(table.column("group")):
                rows = [row[2:] for row in table.rows if row[:2] == [group, kind]]
                times, _, incidence, _, low, high = zip(*rows, strict=True)
                axes.step(times, incidence, where="post", label=group)
                axes.fill_between(times, low, high, step="post", alpha=0.15, linewidth=0)
            axes.set(title=kind, xlabel=self.time_label)
        panels[0].set_ylabel(f"Cumulative incidence ({100 * self.confidence:g}% CI)")
        panels[0].legend(frameon=False)
        return {"cumulative_incidence": figure}


def _aalen_johansen(at_risk: Floats, events: Floats, all_events: Floats) -> tuple[Floats, Floats]:
    """Return the incidence of one kind of event in each bin, and its standard error."""
    at_risk = np.maximum(at_risk, 1)
    survival = np.cumprod(1 - all_events / at_risk)
    survival_before = np.append(1, survival[:-1])
    jumps = survival_before * events / at_risk
    incidence = np.cumsum(jumps)

    # By the delta method, a bin adds a + b r + c r² to the variance at a later time, where r is
    # how far the curve has risen since that bin.
    constant = jumps * survival_before * (at_risk - events) / at_risk**2
    linear = -2 * jumps / at_risk
    quadratic = all_events / np.maximum(at_risk * (at_risk - all_events), 1)
    variance = np.empty(len(incidence))
    for step, value in enumerate(incidence):
        rise = value - incidence
        variance[step] = (constant + linear * rise + quadratic * rise**2)[: step + 1].sum()
    return incidence, np.sqrt(variance.clip(min=0))


def _log_interval(incidence: Floats, error: Floats, confidence: float) -> tuple[Floats, Floats]:
    relative_error = error / np.where(incidence > 0, incidence, 1)
    factor = np.exp(NormalDist().inv_cdf((1 + confidence) / 2) * relative_error)
    return incidence / factor, np.minimum(incidence * factor, 1)
