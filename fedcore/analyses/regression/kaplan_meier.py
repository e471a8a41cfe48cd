"""Kaplan-Meier curves and the log-rank test, from summed counts in agreed time bins."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.text import count
from fedcore.analyses.regression.analysis import PooledAnalysis, as_csv
from fedcore.analyses.regression.plots import survival_plot
from fedcore.strategy import Done

if TYPE_CHECKING:
    from fedcore.analyses.regression.blocks import Floats
    from fedcore.strategy import Replies
    from fedcore.tasks.task import Weights


class KaplanMeier(PooledAnalysis):
    """Estimates a survival curve for each group, as if all times were rounded up to the end of
    their bin.

    Its result has ``times`` of shape (bins,) and ``survival`` of shape (groups, bins). The
    confidence intervals use Greenwood's variance on the log(-log) scale. That of the median has the
    times at which they include one half.

    References
    ----------
    Kalbfleisch and Prentice, The Statistical Analysis of Failure Time Data, 2nd edition, 2002,
    sections 1.4 and 1.5.
    Brookmeyer and Crowley, A Confidence Interval for the Median Survival Time, Biometrics 38, 1982.
    """

    part = "curves"

    def ask(self, state: Any) -> tuple[str, Weights, Weights]:
        """Ask for ``counts``, as int64 of shape (2, groups, bins), and ``at_risk_at_end``, as int64
        of shape (groups, bins).
        """
        shape = (len(self._groups(state)), len(self.settings.times))
        return (
            "survival_counts",
            {},
            {
                "counts": np.zeros((2, *shape), np.int64),
                "at_risk_at_end": np.zeros(shape, np.int64),
            },
        )

    def advance(self, state: Any, replies: Replies) -> Done:
        """Write the curves and the test."""
        from scipy.special import ndtri

        groups, times, totals, files = (
            self._groups(state),
            np.array(self.settings.times),
            state["totals"],
            self.context.files,
        )
        censored, events = replies["counts"]
        at_risk = np.cumsum((censored + events)[:, ::-1], axis=1)[:, ::-1]
        survival = np.cumprod(1 - events / np.maximum(at_risk, 1), axis=1)
        variance = np.cumsum(events / np.maximum(at_risk * (at_risk - events), 1), axis=1)
        is_inside = (survival > 0) & (survival < 1)
        spread = np.exp(
            ndtri((1 + self.confidence) / 2)
            * np.sqrt(variance)
            / -np.log(np.where(is_inside, survival, 0.5))
        )
        low, high = survival**spread, survival ** (1 / spread)
        columns = {
            "at_risk": at_risk,
            "events": events,
            "censored": censored,
            "survival": survival,
            "ci_low": low,
            "ci_high": high,
            "at_risk_at_end": replies["at_risk_at_end"],
        }
        curves = {
            group: [
                [times[bin_].item(), *(values[index, bin_].item() for values in columns.values())]
                for bin_ in np.flatnonzero(at_risk[index])
            ]
            for index, group in enumerate(groups)
        }
        head = ("group", "time", *columns)
        files["survival.csv"] = as_csv(
            head, ([group, *row] for group, rows in curves.items() for row in rows)
        )
        # The interval of a survival of 0 is undefined, so it cannot bound the median.
        bands = (
            survival,
            np.where(survival > 0, low, np.nan),
            np.where(survival > 0, high, np.nan),
        )
        medians = ([_median(times, curve) for curve in band] for band in bands)
        summary = zip(groups, at_risk[:, 0].tolist(), events.sum(1).tolist(), *medians, strict=True)
        files["groups.csv"] = as_csv(
            ("group", "rows", "events", "median_survival", "median_ci_low", "median_ci_high"),
            summary,
        )
        if test := _log_rank(at_risk.astype(float), events.astype(float)):
            files["log_rank_test.csv"] = as_csv(
                ("chi_squared", "degrees_of_freedom", "p_value"), [test]
            )
        assert self.formula.time is not None
        points = {group: [(row[0], *row[-4:]) for row in rows] for group, rows in curves.items()}
        files["survival_curves.svg"] = survival_plot(
            f"Survival ({100 * self.confidence:g}% CI)", self.formula.time.name, points
        )
        message = (
            f"survival curves of {totals['rows']} rows with {count(int(events.sum()), 'event')} "
            f"at {count(totals['sites'], 'site')}"
        )
        message += f"; {totals['dropped']} with missing values dropped"
        message += f"; {totals['left_out']} more outside the subset" if self.formula.subset else ""
        return Done(
            {"times": times, "survival": survival},
            self.warn(message, state["warnings"]),
            evaluate=False,
        )

    def _groups(self, state: Any) -> list[str]:
        return (
            [f"{self.formula.predictors[0].name}[{level}]" for level in state["levels"][0]]
            if state["levels"]
            else ["all"]
        )


def _median(times: Floats, curve: Floats) -> float | None:
    """Return when a curve reaches one half.

    If it stays exactly there before it falls further, take the middle, as R does.
    """
    reached, passed = times[curve < 0.5 + 1e-10], times[curve < 0.5 - 1e-10]
    return float(np.mean([reached[0], *passed[:1]])) if len(reached) else None


def _log_rank(at_risk: Floats, events: Floats) -> tuple[float, int, float] | None:
    """Return the statistic, its degrees of freedom and the p-value, or None if there is nothing to
    compare.
    """
    from scipy.special import chdtrc

    everyone, deaths = at_risk.sum(0), events.sum(0)
    shares = at_risk / np.maximum(everyone, 1)
    weighted = shares * deaths * (everyone - deaths) / np.maximum(everyone - 1, 1)
    # The differences add up to zero, so one group is redundant.
    compared = np.flatnonzero(weighted.sum(1))[1:]
    if not len(compared):
        return None
    covariance = (np.diag(weighted.sum(1)) - weighted @ shares.T)[np.ix_(compared, compared)]
    difference = (events - shares * deaths).sum(1)[compared]
    statistic = float(difference @ np.linalg.solve(covariance, difference))
    return statistic, len(compared), float(chdtrc(len(compared), statistic))
