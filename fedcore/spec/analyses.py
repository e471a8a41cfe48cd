"""The built-in analyses.

``task.analysis`` names one, and the job's task, strategy and number of rounds follow from it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

AnalysisName: TypeAlias = Literal["statistics", "regression", "boosting"]


class BuiltInAnalysis(NamedTuple):
    """What a job would otherwise have to spell out.

    The task and the strategy are named, not imported: the operator has no libraries for tables.
    """

    task: str
    strategy: str
    methods: tuple[str, ...]
    rounds: Callable[[Mapping[str, str], Mapping[str, str]], int]
    """Returns an upper limit, given the parameters of the task and of the strategy."""


_PREPARATION_ROUNDS = 10
"""Upper limit on the rounds in which boosting finds the categories and the bins."""


def _boosting_rounds(task: Mapping[str, str], strategy: Mapping[str, str]) -> int:
    """Return the rounds for the preparation, plus one for each level of each tree."""
    try:
        trees = int(strategy.get("trees", 100))
        levels = int(task.get("maxDepth", 6))
    except ValueError:  # the analysis itself reports invalid parameters
        return 1
    return _PREPARATION_ROUNDS + max(trees * levels, 0)


BUILT_IN_ANALYSES: dict[AnalysisName, BuiltInAnalysis] = {
    "statistics": BuiltInAnalysis(
        task="fedcore.analyses.statistics.task:task",
        strategy="fedcore.analyses.statistics.strategy:PooledStatistics",
        methods=("sums",),
        rounds=lambda *_: 2,
    ),
    "regression": BuiltInAnalysis(
        task="fedcore.analyses.regression:task",
        strategy="fedcore.analyses.regression:strategy",
        methods=("categories", "column_sums", "derivatives", "survival_counts"),
        rounds=lambda *_: 50,
    ),
    "boosting": BuiltInAnalysis(
        task="fedcore.analyses.boosting:BoostingTask",
        strategy="fedcore.analyses.boosting:Boosting",
        methods=("summarize", "count_categories", "count_values", "histograms"),
        rounds=_boosting_rounds,
    ),
}
