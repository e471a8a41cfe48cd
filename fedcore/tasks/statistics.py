"""Federated statistics of the sites' tables, computed before any model exists: ``task.entrypoint: fedcore.tasks.statistics:task``.

`fedcore.tables.statistics` computes a site's summary. The job's strategy is `fedcore.models.statistics.PooledStatistics`.

The summary is computed once, before the site sends anything, and the table is not read again. So whatever a coordinator sends or
repeats, it learns nothing beyond that summary.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.tables import read_table
from fedcore.tables.statistics.question import read_question
from fedcore.tables.statistics.releases import Release, ReleaseLog
from fedcore.tables.statistics.summary import summarize
from fedcore.tables.statistics.sums import to_sums
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.methods import client_method

if TYPE_CHECKING:
    from fedcore.tables.statistics.question import Question
    from fedcore.tables.statistics.summary import Summary
    from fedcore.tasks.task import Context, Weights, Work

__all__ = ["task"]


class Statistics:
    """The statistics task of one site, which holds only the summary that the site has released."""

    def __init__(self, question: Question, summary: Summary) -> None:
        self._question = question
        self._summary = summary

    def samples(self) -> int:
        """Return the number of people, or 1 if there are too few to reveal it."""
        return max(1, self._summary.people)

    @client_method
    def sums(self, weights: Weights, work: Work) -> Weights:
        """Return the site's sums. ``weights`` are the totals of the previous round, with the same shapes and dtypes."""
        del work
        return to_sums(self._question, self._summary, weights)


@checked_by(lambda context: read_question(context.parameters))
def task(context: Context) -> Statistics:
    """Create the task for the table in `Context.data_dir`. If the release needs approval, wait for it.

    Parameters
    ----------
    context : Context
        The site's table, its policy for statistics, and the job's parameter ``columns``.

    Returns
    -------
    Statistics
        It answers the requests of `fedcore.models.statistics.PooledStatistics`.

    Raises
    ------
    InvalidParameterError
        The job's parameter ``columns`` is invalid.
    TaskSetupError
        The site has no policy for statistics, no data or no site directory, or its policy does not list a column.
    ValueError
        The table cannot be read, or does not match the policy.
    """
    question, policy = read_question(context.parameters), context.statistics
    if policy is None:
        raise TaskSetupError("the worker needs a --policy whose entry for this job has statistics; see docs/statistics.md")
    if unlisted := [name for name in question if name not in policy.columns]:
        raise TaskSetupError("the site's policy does not list all columns", ", ".join(unlisted))
    if context.data_dir is None:
        raise TaskSetupError("the worker has no data: set data.path in the policy to a .csv or .parquet file, or to a folder of them")
    if context.site_dir is None:
        raise TaskSetupError("the worker needs --site-dir, a directory that remembers the site's releases across all jobs")
    table = read_table(context.data_dir)
    if not set(policy.columns) & set(table.columns):
        raise ValueError(f"{context.data_dir} has none of the columns in the policy; its first line must have the column names")
    summary = summarize(table, policy.person, policy.min_count, question)
    release = Release.of(context.data_dir, table, policy, question, summary)
    ReleaseLog(context.site_dir).wait_for(release, context.log)
    return Statistics(question, summary)
