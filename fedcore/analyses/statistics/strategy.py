"""The strategy of a statistics job, whose task is `fedcore.analyses.statistics.task`.

See docs/guides/statistics.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.analyses.statistics.description import result_files
from fedcore.analyses.statistics.question import read_grouping, read_question
from fedcore.analyses.statistics.sums import from_sums, zero_sums
from fedcore.strategy import Replies, Request, Strategy, StrategyContext, StrategyError

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

__all__ = ["PooledStatistics"]


class PooledStatistics(Strategy):
    """Adds up the summaries of all sites.

    Its state is the totals, from which the sites choose the histogram bins of the next round.

    Parameters
    ----------
    context : StrategyContext
        Its task parameter ``columns`` names the columns to describe.

    Raises
    ------
    InvalidParameterError
        That parameter is invalid.
    """

    def __init__(self, context: StrategyContext) -> None:
        super().__init__(context)
        self._question = read_question(context.task_parameters)
        self._labels = (
            list(grouping.groups) if (grouping := read_grouping(context.task_parameters)) else []
        )

    def start(self, weights: Weights) -> Weights:  # noqa: ARG002 - the signature of the method
        """Return zeros with the shapes and dtypes of `fedcore.analyses.statistics.sums.to_sums`."""
        return zero_sums(self._question, self._labels)

    def request(self, state: Weights, round: int) -> Request:  # noqa: A002, ARG002 - as above
        """Ask for the sites' sums, which have the shapes and dtypes of ``state``."""
        return Request("sums", state, reduce="sum")

    def update(self, state: Weights, replies: Replies) -> Weights:  # noqa: ARG002 - as above
        """Return the new totals, with the shapes and dtypes of ``state``, and write them
        as tables.
        """
        totals = dict(replies)
        summary = from_sums(totals)
        if summary.by and not summary.rows:
            raise StrategyError(
                "no site has two groups with enough people; check the values of the parameter by, "
                "or merge groups"
            )
        self.context.files.update(result_files(summary))
        return totals
