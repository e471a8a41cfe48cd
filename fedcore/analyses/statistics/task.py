"""Federated statistics of the sites' tables, computed before any model exists:
``task.analysis: statistics``.

`fedcore.analyses.statistics` computes a site's summary. The job's strategy is
`fedcore.analyses.statistics.strategy.PooledStatistics`.

The summary is computed once, before the site sends anything, and the table is not read again. So
whatever a coordinator sends or repeats, it learns nothing beyond that summary.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.analyses.statistics.grouping import find_members, summarize_groups
from fedcore.analyses.statistics.question import read_grouping, read_question
from fedcore.analyses.statistics.summary import summarize
from fedcore.analyses.statistics.sums import to_sums
from fedcore.analyses.tables import read_table
from fedcore.tasks.client_methods import client_method
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.job_disclosure_level import Disclosure, discloses

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights, Work

__all__ = ["task"]


class Statistics:
    """The statistics task of one site, which holds only the summary that may leave it."""

    def __init__(self, context: Context) -> None:
        question = read_question(context.parameters)
        rules = context.dataset
        if rules is None:
            raise TaskSetupError(
                "the worker needs a --policy with a dataset; see docs/reference/site-policy.md"
            )
        _disclosure(context.parameters).enforce(rules)
        if context.data_dir is None:
            raise TaskSetupError(
                "the worker has no data: set the dataset's path to a .csv or .parquet file, or to "
                "a folder of them"
            )
        table = read_table(context.data_dir, person=rules.person)
        if not set(rules.columns or question) & set(table.columns):
            raise ValueError(
                f"{context.data_dir} has none of the columns that are expected; its first line "
                "must contain the column names"
            )
        if (grouping := read_grouping(context.parameters)) is None:
            summary = summarize(table, rules.person, rules.min_count, question)
        else:
            members = find_members(table, grouping, rules.person, rules.min_count)
            summary = summarize_groups(table, members, rules.person, rules.min_count, question)
        self.question = question
        self.summary = summary

    def samples(self) -> int:
        """Return the number of people, or 1 if there are too few to reveal it."""
        return max(1, self.summary.people)

    @client_method
    def sums(self, weights: Weights, work: Work) -> Weights:
        """Return the site's sums.

        ``weights`` are the totals of the previous round, with the same shapes and dtypes.
        """
        del work
        return to_sums(self.question, self.summary, weights)


def _disclosure(parameters: Mapping[str, str]) -> Disclosure:
    by = [grouping.column] if (grouping := read_grouping(parameters)) else []
    return Disclosure(
        "aggregate", (*read_question(parameters), *by), needs_masks=True, has_metrics=False
    )


@discloses(_disclosure)
@checked_by(lambda context: read_question(context.parameters))
def task(context: Context) -> Statistics:
    """Create the task for the table in `Context.data_dir`.

    Parameters
    ----------
    context : Context
        The site's table, the rules of its dataset, and the job's parameter ``columns``.

    Returns
    -------
    Statistics
        It answers the requests of `fedcore.analyses.statistics.strategy.PooledStatistics`.

    Raises
    ------
    InvalidParameterError
        The job's parameter ``columns`` is invalid.
    TaskSetupError
        The site has no policy or no data, or the rules of its dataset do not
        allow the question.
    ValueError
        The table cannot be read, or does not match the policy.
    """
    return Statistics(context)
