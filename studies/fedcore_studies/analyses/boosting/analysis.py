"""Boosting as an analysis. Its many rounds cannot be replayed, so it has its own two sides."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

from fedcore_studies.analyses.base.analysis import Analysis
from fedcore_studies.analyses.boosting.options import BoostingOptions
from fedcore_studies.analyses.boosting.task import BLURRED_TARGET, BoostingTask
from fedcore_studies.analyses.boosting.tree_growing_strategy import TreeGrowingStrategy
from fedcore_studies.analyses.holdout import NO_VALUES, refusing_unfit_data

if TYPE_CHECKING:
    from fedcore.strategy import StrategyContext
    from fedcore.tasks.context import Context
    from fedcore_studies.analyses.base.parameter_reader import ParameterReader
    from fedcore_studies.disclosure_level import Disclosure


class Boosting(Analysis):
    """Gradient-boosted trees (Chen and Guestrin, KDD 2016, arXiv:1603.02754)."""

    name = "boosting"
    leaves = (
        "Counts of the values of each feature, sums of gradients in each bin of each node of a "
        "tree, and metrics of the held-out rows."
    )

    def configure(self, parameters: ParameterReader) -> None:
        """Read the variables and the limits of the trees."""
        self.options = BoostingOptions(parameters, self.codebook)
        self.columns = list(self.options.description.categories)
        self.possible_warnings = [BLURRED_TARGET, *map(NO_VALUES.format, self.columns)]

    @property
    def disclosure(self) -> Disclosure:
        """What the job reveals about a site's records."""
        warning = (
            "boosting reveals histograms whose bins may hold a single record. No threshold applies "
            "to them, and secure aggregation hides only the site, not the record"
        )
        return replace(super().disclosure, warning=warning, has_metrics=True)

    @classmethod
    def strategy(cls, context: StrategyContext) -> TreeGrowingStrategy:
        """Create the organizer's side of a job."""
        analysis = _configured(**context.task_parameters)
        return TreeGrowingStrategy(analysis, analysis.options, context)

    def create_task(self, context: Context) -> BoostingTask:
        """Create a site's side of a job."""
        with refusing_unfit_data():
            return BoostingTask(self, self.options, context)


@lru_cache(maxsize=1)  # the strategy is created anew for each round
def _configured(**parameters: str) -> Boosting:
    return Boosting(parameters)
