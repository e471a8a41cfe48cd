"""Regression and survival analysis with the result of the pooled rows, from a formula.

See docs/guides/regression.md.

A job names ``fedcore.analyses.regression:task`` and ``fedcore.analyses.regression:strategy``. Both
need the extra ``tables``.

- `settings`: the job's parameters
- `formula`: the grammar of formulas
- `features`: from a table to the design matrix and to predictions
- `rows_and_disclosure_checks`: a site's complete rows, and its disclosure thresholds
- `blocks`: matrices that are computed block by block
- `leverage`: declines sums that one person dominates
- `site`: the methods that a site answers
- `site_model`: the model on a site's rows
- `likelihoods`: its arithmetic
- `sums_after_fit`: the sums that a site gives after the fit
- `evaluation`: the task of a job that only evaluates
- `analysis`: the first step of both strategies
- `newton`: linear, logistic, Poisson and Cox regression
- `results_and_diagnostics`: their standard errors, tests and files
- `kaplan_meier`: survival curves and the log-rank test
- `plots`: the forest plot and the curves
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.analyses.regression.evaluation import RegressionEvaluator
from fedcore.analyses.regression.kaplan_meier import KaplanMeier
from fedcore.analyses.regression.newton import Regression
from fedcore.analyses.regression.settings import read_settings
from fedcore.analyses.regression.site import RegressionTask, site_limits
from fedcore.analyses.tables import read_table, site_table
from fedcore.strategy import chain
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.job_disclosure_level import discloses

if TYPE_CHECKING:
    from fedcore.strategy import Strategy, StrategyContext
    from fedcore.tasks.context import Context

__all__ = ["strategy", "task"]


@discloses(lambda parameters: read_settings(parameters).disclosure)
@checked_by(lambda context: read_settings(context.parameters))
def task(context: Context) -> RegressionTask | RegressionEvaluator:
    """Create the task for this worker's table.

    Parameters
    ----------
    context : Context
        The worker, its data, and the parameters that docs/reference/analyses.md lists, such as
        ``formula``.

    Returns
    -------
    Task
        It answers the requests of `strategy` with sums over the table's rows. On a worker that only
        evaluates, it evaluates a fitted model on all complete rows.

    Raises
    ------
    InvalidParameterError
        The formula or another parameter is invalid.
    ValueError
        The table cannot be read, or the rules of the site's dataset do not allow the analysis.
    """
    settings = read_settings(context.parameters)
    person = site_limits(settings, context).person
    table = read_table(site_table(context), person=person, usecols=settings.disclosure.columns)
    if context.evaluate_only:
        return RegressionEvaluator(table, context)
    return RegressionTask(table, context)


def strategy(context: StrategyContext) -> Strategy:
    """Create the strategy that the task's parameters ask for: curves, a regression, or one after
    the other.

    Parameters
    ----------
    context : StrategyContext
        Its ``task_parameters`` have the formulas.

    Returns
    -------
    Strategy
        It writes its tables and plots to ``results/`` in the run directory.

    Raises
    ------
    InvalidParameterError
        A formula or another parameter is invalid.
    """
    formulas = read_settings(context.task_parameters).formulas
    return chain(*(stage for stage in (KaplanMeier, Regression) if stage.part in formulas))(context)
